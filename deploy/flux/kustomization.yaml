# Installs the released chart on Talos Linux with BGP. Needs Flux 2.6 or later.
# Copy this directory into a path that Flux reconciles, and adapt the values in helmrelease.yaml.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - namespace.yaml
  - ocirepository.yaml
  - helmrelease.yaml
