apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: announcer-system
labels:
  - includeSelectors: false
    includeTemplates: true
    pairs:
      app.kubernetes.io/name: announcer
      app.kubernetes.io/part-of: announcer
      app.kubernetes.io/version: "0.3.0"
resources:
  - ../crds
  - namespace.yaml
  - ../chart/manifests
# Set the image in your overlay: images: [{name: announcer, newName: …, digest: …}]
images:
  - name: announcer
    newTag: "0.3.0"
