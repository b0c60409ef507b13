apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  # KubePrism, the API server proxy on each Talos node, needs neither kube-proxy nor a VIP.
  - target:
      kind: DaemonSet
      name: announcer
    patch: |-
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: {name: KUBERNETES_SERVICE_HOST, value: localhost}
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: {name: KUBERNETES_SERVICE_PORT, value: "7445"}
