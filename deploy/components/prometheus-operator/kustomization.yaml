# A PodMonitor, alert rules and a Grafana dashboard for the Prometheus operator. Use it with ../metrics.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - ../../chart/manifests/prometheus-operator
