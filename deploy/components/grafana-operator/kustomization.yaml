# A GrafanaDashboard for the Grafana operator. Use it with ../prometheus-operator, which has the dashboard's ConfigMap.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - ../../chart/manifests/grafana-operator
