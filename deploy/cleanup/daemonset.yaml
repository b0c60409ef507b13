apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: announcer-cleanup
  labels:
    app.kubernetes.io/name: announcer-cleanup
    app.kubernetes.io/part-of: announcer
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: announcer-cleanup
  template:
    metadata:
      labels:
        app.kubernetes.io/name: announcer-cleanup
        app.kubernetes.io/part-of: announcer
    spec:
      serviceAccountName: announcer-cleanup
      hostNetwork: true
      priorityClassName: system-node-critical
      # Cleanup is complete once the pod is ready.
      terminationGracePeriodSeconds: 1
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
        - operator: Exists
      # The pod becomes ready when the node is clean. `kubectl announcer cleanup` runs this container too.
      initContainers:
        - name: cleanup
          image: announcer
          imagePullPolicy: IfNotPresent
          args: [cleanup]
          env: &env
            - name: NODE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: ANNOUNCER_BPFFS
              value: /bpf/announcer
          securityContext: &security
            privileged: false
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            runAsUser: 0
            seccompProfile:
              type: RuntimeDefault
            seLinuxOptions:
              type: spc_t
              level: s0
            capabilities:
              drop: [ALL]
              # Needed to open pinned objects and detach from interfaces.
              add: [BPF, NET_ADMIN, PERFMON]
          resources: &resources
            requests:
              cpu: 10m
              memory: 16Mi
          volumeMounts: &mounts
            - name: bpffs
              mountPath: /bpf
            - name: run
              mountPath: /run/announcer
      containers:
        # Also retries deleting the Lease while the API server is unreachable.
        - name: wait
          image: announcer
          imagePullPolicy: IfNotPresent
          args: [cleanup, --wait]
          env: *env
          securityContext: *security
          resources: *resources
          volumeMounts: *mounts
      volumes:
        - name: bpffs
          hostPath:
            path: /sys/fs/bpf
            type: Directory
        - name: run
          hostPath:
            path: /run/announcer
            type: DirectoryOrCreate
