apiVersion: grafana.integreatly.org/v1beta1
kind: GrafanaDashboard
metadata:
  name: announcer
spec:
  # Selects every Grafana instance.
  instanceSelector: {}
  allowCrossNamespaceImport: true
  configMapRef: {name: announcer-dashboard, key: announcer.json}
