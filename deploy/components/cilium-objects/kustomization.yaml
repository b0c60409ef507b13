# The agents use Cilium's pools and policies in addition to announcer's. Cilium must no longer serve them; see
# docs/guides/cilium.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - ../../chart/manifests/cilium-objects
patches:
  - target: {kind: DaemonSet, name: announcer}
    patch: |-
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: {name: ANNOUNCER_CILIUM_OBJECTS, value: read}
