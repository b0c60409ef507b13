apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
# The agent's manifests. They are here because a chart can read only its own files; deploy/base includes them.
resources:
  - service-account.yaml
  - cluster-role.yaml
  - role.yaml
  - admission-policy.yaml
  - daemonset.yaml
