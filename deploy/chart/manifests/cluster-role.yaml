# What the agent reads and writes across the cluster. Every verb is used: the lab's agents run with these roles.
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
    resources: [loadbalancerippools, l2announcementpolicies, bgpclusterconfigs, bgppeerconfigs, bgpserviceadvertisements]
    verbs: [list, watch]
  # `announcer explain` names those that keep a client out.
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [list]
  # Its UID is the source of the key by which flows are hashed: the same on all nodes.
  - apiGroups: [""]
    resources: [namespaces]
    resourceNames: [kube-system]
    verbs: [get]
  # Whether Cilium uses XDP, of which a link has room for one program. Cilium may be in any namespace.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [cilium-config]
    verbs: [list, watch]
  # The allocator gives addresses and says why it did not. Only status: nothing that a user declares. By the same way it
  # takes off what another allocator has left on a Service that it takes over.
  - apiGroups: [""]
    resources: [services/status]
    verbs: [patch]
  - apiGroups: [announcer.dev]
    resources:
      - loadbalancerippools/status
      - l2announcementpolicies/status
      - bgpclusterconfigs/status
      - bgppeerconfigs/status
      - bgpserviceadvertisements/status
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
