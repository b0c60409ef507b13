# Everything that `kubectl announcer migrate` reads. This file can be applied before announcer is installed.
#
# The role is separate from announcer-viewer because BGPPeers, ConfigMaps and the environment variables of workloads can
# contain passwords.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: announcer-migration
rules:
  - apiGroups: [announcer.dev]
    resources: [loadbalancerippools, l2announcementpolicies, bgpclusterconfigs, bgppeerconfigs, bgprouteadvertisements]
    verbs: [list]
  - apiGroups: [""]
    resources: [services, nodes, namespaces]
    verbs: [list]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [cilium-config, config, bgpextras, kubevip]
    verbs: [list]
  - apiGroups: [cilium.io]
    resources:
      - ciliumloadbalancerippools
      - ciliuml2announcementpolicies
      - ciliumbgpclusterconfigs
      - ciliumbgppeerconfigs
      - ciliumbgpadvertisements
      - ciliumbgppeeringpolicies
      - ciliumnodes
    verbs: [list]
  # The node that announces each Cilium Gateway.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [list]
  - apiGroups: [metallb.io]
    resources: [ipaddresspools, addresspools, l2advertisements, bgppeers, bgpadvertisements, bfdprofiles]
    verbs: [list]
  # Other users of the FRR-K8s that MetalLB runs.
  - apiGroups: [frrk8s.metallb.io]
    resources: [frrconfigurations]
    verbs: [list]
  # The workloads of MetalLB and kube-vip, which are found by their image.
  - apiGroups: [apps]
    resources: [deployments, daemonsets]
    verbs: [list]
  # kube-vip's static pods, and pods with Multus or a VPN sidecar.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list]
  # The policies that will see the clients' source IPs.
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [list]
  - apiGroups: [cilium.io]
    resources: [ciliumnetworkpolicies, ciliumclusterwidenetworkpolicies]
    verbs: [list]
