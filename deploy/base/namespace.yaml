apiVersion: v1
kind: Namespace
metadata:
  name: announcer-system
  labels:
    # The other Pod Security levels forbid host networking and hostPath volumes.
    pod-security.kubernetes.io/enforce: privileged
    pod-security.kubernetes.io/audit: privileged
    pod-security.kubernetes.io/warn: privileged
