apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: announcer
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: announcer
  jobLabel: app.kubernetes.io/name
  podMetricsEndpoints:
    - port: metrics
      scheme: https
      authorization:
        credentials: {name: announcer-metrics, key: token}
      # Each agent generates a self-signed certificate, as kubelets do.
      tlsConfig:
        insecureSkipVerify: true
      relabelings:
        - sourceLabels: [__meta_kubernetes_pod_node_name]
          targetLabel: node
