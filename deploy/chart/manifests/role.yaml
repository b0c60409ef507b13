# Permissions in the agent's namespace: its Leases, one Secret and its DaemonSet.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: announcer
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [list, watch, create, patch, delete]
  # An agent creates the peer key if it is missing. Agents read it only through the volume.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  # On exit, an agent checks whether it will be replaced or must give up its VIPs first.
  - apiGroups: [apps]
    resources: [daemonsets]
    resourceNames: [announcer]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: announcer
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: announcer
subjects:
  - kind: ServiceAccount
    name: announcer
    namespace: announcer-system
