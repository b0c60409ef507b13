apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
# For clusters where Cilium keeps allocating IPs. See docs/guides/cilium.md for Cilium's own settings.
patches:
  # Cilium's LB IPAM claims every Service without a class as soon as it has a pool. announcer serves only its own class,
  # so that no Service changes allocators when a pool is added or removed.
  - target:
      kind: DaemonSet
      name: announcer
    patch: |-
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: {name: ANNOUNCER_CLASSLESS, value: "no"}
