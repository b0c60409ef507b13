# All values of the chart. values.schema.json validates them and rejects unknown keys.

image:
  repository: announcer
  # Defaults to the chart's version.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# LoadBalancerIPPool specs, by name.
pools: {}
#  lan:
#    blocks:
#      - cidr: 10.0.10.192/27

# L2AnnouncementPolicy specs, by name.
policies: {}
#  lan:
#    loadBalancerIPs: true

# Agent settings, by flag name (`announcer agent --help`).
settings: {}
#  interface: [enp3s0, "bond[0-9]+"]
#  classless: "no"
#  failure-detection-time: 500ms
#  log: info,announcer=debug

# The API server's host and port. Defaults to the Service `kubernetes`. On Talos Linux, use localhost and 7445.
k8sServiceHost: ""
k8sServicePort: ""

peerKey:
  # An existing Secret with the peer key in its field `key`. If empty, the first agent creates one.
  existingSecret: ""

metrics:
  # Serves metrics over HTTPS. Scrapers need a ServiceAccount token that the API server authorizes.
  enabled: false
  # TCP port of each node.
  port: 7963
  # The next three need the Prometheus operator or Grafana's sidecar.
  podMonitor: false
  rules: false
  dashboard: false
  # Labels that your Prometheus uses to select PodMonitors and rules, such as {release: kube-prometheus-stack}.
  labels: {}

crds:
  # `helm upgrade` updates the CRDs. They are never deleted.
  upgrade: true

# If true, pools and policies are kept when they are removed from the values or the release is uninstalled.
keepPools: false

# Maximum number of nodes without an agent during an upgrade. Their datapaths keep forwarding.
maxUnavailable: 1
priorityClassName: system-node-critical
nodeSelector:
  kubernetes.io/os: linux
tolerations:
  - operator: Exists
affinity: {}
podAnnotations: {}
# Defaults to the values in deploy/base.
resources: {}
