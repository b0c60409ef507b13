# All values of the chart. Unknown keys and invalid values are errors.

# Objects are named `announcer` or `announcer-…` by default. nameOverride changes that prefix to RELEASE-NAME, and
# fullnameOverride to exactly the given name. The label app.kubernetes.io/name, the container, the agents'
# ServiceAccount and the Secrets that the agents mount keep their names.
nameOverride: ""
fullnameOverride: ""

# Added to the pods and to every object except the CRDs.
commonLabels: {}
commonAnnotations: {}

image:
  repository: announcer
  # Defaults to the chart's version. May end in a digest, as it does in a released chart: 1.2.3@sha256:0123…
  tag: ""
  # Pins the image, such as sha256:0123…; the container runtime then ignores the tag.
  digest: ""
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

bgp:
  # BGPClusterConfig specs, by name.
  clusterConfigs: {}
  #  home:
  #    bgpInstances:
  #      - name: home
  #        localASN: 64513
  #        peers: [{name: router, peerASN: 64512, peerAddress: 192.168.1.1}]
  # BGPPeerConfig specs, by name.
  peerConfigs: {}
  #  router:
  #    bfd: {enabled: true}
  # BGPRouteAdvertisement specs, by name. `labels` sets the labels by which a BGPPeerConfig selects the object.
  advertisements: {}
  #  all:
  #    labels: {advertise: bgp}
  #    advertisements: [{advertisementType: Service}]
  # The Secret with the session passwords. Defaults to announcer-bgp.
  existingSecret: ""

# Agent settings, by flag name (`announcer agent --help`).
settings: {}
#  interface: [enp3s0, "bond[0-9]+"]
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
  # Creates a PodMonitor for the Prometheus operator. Requires `enabled`.
  podMonitor: false
  # Creates a PrometheusRule with the alerts.
  rules: false
  # Labels that your Prometheus uses to select PodMonitors and rules, such as {release: kube-prometheus-stack}.
  labels: {}
  # Changes to individual alerts, by name: enabled, for, severity, threshold, expr, labels and annotations.
  alerts: {}
  #  AnnouncerAgentDown: {for: 10m, severity: critical}
  #  AnnouncerPoolNearlyExhausted: {threshold: 0.25}
  #  AnnouncerProblem: {enabled: false}
  # Creates a ConfigMap with the dashboard, labelled for Grafana's sidecar.
  dashboard: false
  # Added to that ConfigMap, such as the annotation {grafana_folder: Network}.
  dashboardLabels: {}
  dashboardAnnotations: {}
  grafanaOperator:
    # Creates a GrafanaDashboard for the Grafana operator, version 5.
    enabled: false
    # Label selector for the Grafana instances. The default selects all of them.
    instanceSelector: {}
    allowCrossNamespaceImport: true
    # Defaults to a folder named after the release's namespace.
    folder: ""

crds:
  # `helm upgrade` updates the CRDs. They are never deleted.
  upgrade: true

# If true, pools, policies and BGP objects are kept when they are removed from the values or the release is uninstalled.
keepPools: false

# Maximum number of nodes without an agent during an upgrade. Their datapaths keep forwarding, but a BGP router keeps
# their routes only for the graceful restart time.
maxUnavailable: 1
priorityClassName: system-node-critical
nodeSelector:
  kubernetes.io/os: linux
tolerations:
  - operator: Exists
affinity: {}
daemonSetAnnotations: {}
podLabels: {}
podAnnotations: {}
# Your values are merged with these. Set a request to null to remove it.
resources:
  requests:
    cpu: 100m
    memory: 96Mi

# Added to the agent's container and pod, in the syntax of a pod spec.
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []
