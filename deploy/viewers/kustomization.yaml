# Read-only roles for the commands of `kubectl announcer` that need no agent. See docs/guides/operations.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: announcer-system
resources:
  - role.yaml
  - migration.yaml
