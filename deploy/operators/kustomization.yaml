# The rights of people who run `kubectl announcer`, and no others: to find announcer's pods and run commands in them.
# "The commands for others than administrators" in deploy/README.md says how to give them.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: announcer-system
resources:
  - role.yaml
