# Serves metrics over HTTPS on port 7963 of each node. Scrapers need a token that the API server authorizes.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - ../../chart/manifests/metrics
patches:
  - target: {kind: DaemonSet, name: announcer}
    patch: |-
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: {name: ANNOUNCER_METRICS_PORT, value: "7963"}
      - op: add
        path: /spec/template/spec/containers/0/ports
        value: [{name: metrics, containerPort: 7963}]
