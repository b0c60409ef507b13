apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: announcer-viewer
rules:
  # The agents' reports, and the leader of each VIP.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [list]
  # An agent that cannot start writes no report.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: announcer-viewer
rules:
  - apiGroups: [announcer.dev]
    resources: [loadbalancerippools, l2announcementpolicies, bgpclusterconfigs, bgppeerconfigs, bgprouteadvertisements]
    verbs: [list]
  - apiGroups: [""]
    resources: [services, nodes]
    verbs: [list]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list]
  # For the failover timeline of the dashboard.
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [list]
  # The UID of this namespace identifies the cluster.
  - apiGroups: [""]
    resources: [namespaces]
    resourceNames: [kube-system]
    verbs: [get]
  # Cilium's settings affect the forwarding mode.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [cilium-config]
    verbs: [list]
  # For `migrate --from cilium`, and for agents that run with --cilium-objects.
  - apiGroups: [cilium.io]
    resources:
      - ciliumloadbalancerippools
      - ciliuml2announcementpolicies
      - ciliumbgpclusterconfigs
      - ciliumbgppeerconfigs
      - ciliumbgpadvertisements
      - ciliumbgppeeringpolicies
      - ciliumnodes
    verbs: [list]
  # `migrate --from cilium` finds the node that announces each Gateway.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [list]
