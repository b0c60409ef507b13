# The agent's cluster-wide permissions. The lab runs its agents with these roles.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: announcer
rules:
  - apiGroups: [""]
    resources: [services, nodes]
    verbs: [list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
  - apiGroups: [announcer.dev]
    resources: [loadbalancerippools, l2announcementpolicies, bgpclusterconfigs, bgppeerconfigs, bgprouteadvertisements]
    verbs: [list, watch]
  # `announcer explain` reports network policies that block a client.
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [list]
  - apiGroups: [cilium.io]
    resources: [ciliumnetworkpolicies, ciliumclusterwidenetworkpolicies]
    verbs: [list]
  # A node's pod CIDRs in Cilium's IPAM mode cluster-pool, for the advertisement type PodCIDR.
  - apiGroups: [cilium.io]
    resources: [ciliumnodes]
    verbs: [list, watch]
  # All nodes derive the flow hash key from the UID of this namespace.
  - apiGroups: [""]
    resources: [namespaces]
    resourceNames: [kube-system]
    verbs: [get]
  # Shows whether Cilium needs XDP; an interface takes only one XDP program. Cilium may be in any namespace.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [cilium-config]
    verbs: [list, watch]
  # The allocator writes IPs and conditions to the status, never the spec. It also uses this subresource to remove a
  # previous allocator's annotations and finalizer.
  - apiGroups: [""]
    resources: [services/status]
    verbs: [patch]
  - apiGroups: [announcer.dev]
    resources:
      - loadbalancerippools/status
      - l2announcementpolicies/status
      - bgpclusterconfigs/status
      - bgppeerconfigs/status
      - bgprouteadvertisements/status
    verbs: [patch]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: announcer
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: announcer
subjects:
  - kind: ServiceAccount
    name: announcer
    namespace: announcer-system
