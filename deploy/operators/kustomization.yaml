# The minimum permissions for `kubectl announcer`: list announcer's pods and run commands in them. See
# docs/guides/operations.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: announcer-system
resources:
  - role.yaml
