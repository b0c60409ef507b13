apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: announcer-system
# Runs `announcer cleanup` on every node. See docs/guides/uninstall.md for the order of the steps.
resources:
  - access.yaml
  - daemonset.yaml
images:
  - {name: announcer, newTag: "0.3.0"}
