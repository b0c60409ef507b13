# A user who can run commands in announcer's pods has all of their privileges. See docs/guides/operations.md.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: announcer-operator
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [list]
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list]
  # For `kubectl announcer report`.
  - apiGroups: [""]
    resources: [pods/log]
    verbs: [get]
  # An exec over WebSocket is a GET request. kubectl's fallback and newer API servers need `create`.
  - apiGroups: [""]
    resources: [pods/exec]
    verbs: [get, create]
---
# For `kubectl announcer report`.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: announcer-operator
rules:
  - apiGroups: [announcer.dev]
    resources: [loadbalancerippools, l2announcementpolicies, bgpclusterconfigs, bgppeerconfigs, bgprouteadvertisements]
    verbs: [list]
  - apiGroups: [""]
    resources: [events]
    verbs: [list]
  # The remaining rules are those of deploy/viewers.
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
