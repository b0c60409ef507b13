# On a new cluster, the first attempt fails because the CRDs are not ready yet. Flux succeeds when it retries 5 s later.
apiVersion: helm.toolkit.fluxcd.io/v2
kind: HelmRelease
metadata:
  name: announcer
  namespace: announcer-system
spec:
  interval: 1h
  chartRef:
    kind: OCIRepository
    name: announcer
  # Do not wait for the DaemonSet, which is not ready while a node is off.
  install:
    disableWait: true
  upgrade:
    crds: CreateReplace
    disableWait: true
  # The pool and the BGP objects are values, because Flux cannot apply them before the chart has installed their CRDs.
  values:
    # KubePrism, the API server proxy of Talos Linux. On other distributions, remove both values.
    k8sServiceHost: localhost
    k8sServicePort: 7445
    # If Cilium or another load balancer already assigns IPs, read docs/guides/migrate.md in announcer's repository first.
    pools:
      routed:
        blocks:
          - cidr: 10.77.0.0/24 # any range that is not routed elsewhere
    # docs/guides/bgp.md in announcer's repository has the matching router configuration.
    bgp:
      clusterConfigs:
        home:
          bgpInstances:
            - name: home
              localASN: 64513 # the nodes' AS
              peers:
                - name: router
                  peerASN: 64512
                  peerAddress: 192.168.1.1
      advertisements:
        all:
          advertisements:
            - advertisementType: Service
