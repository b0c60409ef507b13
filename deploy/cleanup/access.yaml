# Lets each pod delete its node's heartbeat Lease. The agents' ServiceAccount may already have been uninstalled.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: announcer-cleanup
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: announcer-cleanup
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: announcer-cleanup
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: announcer-cleanup
subjects:
  - kind: ServiceAccount
    name: announcer-cleanup
