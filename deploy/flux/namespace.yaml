apiVersion: v1
kind: Namespace
metadata:
  name: announcer-system
  labels:
    # The agents need the host network and hostPath volumes.
    pod-security.kubernetes.io/enforce: privileged
    pod-security.kubernetes.io/warn: privileged
