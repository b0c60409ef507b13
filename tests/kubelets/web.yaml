# A typical user setup: a pool, a policy, a Deployment and its Service.
apiVersion: announcer.dev/v1alpha1
kind: LoadBalancerIPPool
metadata:
  name: lan
spec:
  blocks:
    - cidr: 10.25.150.192/27
---
apiVersion: announcer.dev/v1alpha1
kind: L2AnnouncementPolicy
metadata:
  name: lan
spec:
  loadBalancerIPs: true
---
apiVersion: v1
kind: Service
metadata:
  name: web
spec:
  type: LoadBalancer
  loadBalancerClass: announcer.dev/lb
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
spec:
  replicas: 3
  selector:
    matchLabels: {app: web}
  template:
    metadata:
      labels: {app: web}
    spec:
      # The pod keeps serving for this long after SIGTERM, like a server that drains its connections.
      terminationGracePeriodSeconds: 5
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          # Ignore terminating pods of the previous revision.
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels: {app: web}
      containers:
        - name: web
          image: IMAGE
          args: [serve, "8080"]
          ports: [{containerPort: 8080}]
          # Without a CPU request, other work on the node, such as pod startup, starves this pod.
          resources: {requests: {cpu: 200m}}
          readinessProbe:
            httpGet: {port: 8080, path: /}
            periodSeconds: 1
