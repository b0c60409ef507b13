# The agents authenticate and authorize scrapers with TokenReviews and SubjectAccessReviews.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: announcer-auth-delegator
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: system:auth-delegator
subjects:
  - kind: ServiceAccount
    name: announcer
    namespace: announcer-system
---
# Grants access to the metrics. Bind it to your Prometheus ServiceAccount, or use the one below.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: announcer-metrics-reader
rules:
  - nonResourceURLs: [/metrics]
    verbs: [get]
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: announcer-metrics
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: announcer-metrics-reader
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: announcer-metrics-reader
subjects:
  - kind: ServiceAccount
    name: announcer-metrics
    namespace: announcer-system
---
# Kubernetes fills in the token. A PodMonitor can read a token only from a Secret.
apiVersion: v1
kind: Secret
metadata:
  name: announcer-metrics
  annotations:
    kubernetes.io/service-account.name: announcer-metrics
type: kubernetes.io/service-account-token
