apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: announcer
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: announcer
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      # The datapath keeps forwarding while its agent is replaced. One node at a time leaves time to stop a bad rollout.
      maxUnavailable: 1
  template:
    metadata:
      labels:
        app.kubernetes.io/name: announcer
        app.kubernetes.io/part-of: announcer
    spec:
      serviceAccountName: announcer
      hostNetwork: true
      priorityClassName: system-node-critical
      terminationGracePeriodSeconds: 10
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
        - operator: Exists
      containers:
        - name: announcer
          image: announcer
          imagePullPolicy: IfNotPresent
          args: [agent]
          env:
            - name: NODE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: ANNOUNCER_PEER_KEY_FILE
              value: /etc/announcer/peers/key
            - name: ANNOUNCER_PEER_KEY_SECRET
              value: announcer-peers
            - name: ANNOUNCER_DAEMONSET
              value: announcer
            - name: ANNOUNCER_BPFFS
              value: /bpf/announcer
          securityContext:
            privileged: false
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            # Added capabilities take effect only for a root process.
            runAsUser: 0
            seccompProfile:
              type: RuntimeDefault
            # With SELinux enforcing, an ordinary container cannot write to host directories.
            seLinuxOptions:
              type: spc_t
              level: s0
            capabilities:
              drop: [ALL]
              # Needed to load and attach the datapath, send gratuitous ARP, and use pointer arithmetic in BPF.
              add: [BPF, NET_ADMIN, NET_RAW, PERFMON]
          # Probes use the control socket, because another process may own the TCP port on the node.
          startupProbe:
            exec: {command: [announcer, health]}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 60
          livenessProbe:
            exec: {command: [announcer, health]}
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 3
          readinessProbe:
            exec: {command: [announcer, health, --ready]}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests:
              cpu: 100m
              memory: 96Mi
          volumeMounts:
            # Not mounted under /sys, where the default AppArmor profile forbids writes.
            - name: bpffs
              mountPath: /bpf
            - name: run
              mountPath: /run/announcer
            - name: peers
              mountPath: /etc/announcer/peers
              readOnly: true
            - name: bgp
              mountPath: /etc/announcer/bgp
              readOnly: true
      volumes:
        # The datapath is pinned here, so that it outlives the pod.
        - name: bpffs
          hostPath:
            path: /sys/fs/bpf
            type: Directory
        # The lock file, the index journal and the control socket.
        - name: run
          hostPath:
            path: /run/announcer
            type: DirectoryOrCreate
        # The key that authenticates peers. The first agent creates the Secret; the kubelet mounts it within two
        # minutes.
        - name: peers
          secret:
            secretName: announcer-peers
            optional: true
        # Optional passwords for BGP sessions.
        - name: bgp
          secret:
            secretName: announcer-bgp
            optional: true
