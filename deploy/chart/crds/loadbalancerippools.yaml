apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
    meta.helm.sh/release-name: announcer
    meta.helm.sh/release-namespace: announcer-system
  labels:
    app.kubernetes.io/managed-by: Helm
  name: loadbalancerippools.announcer.dev
spec:
  group: announcer.dev
  names:
    categories:
    - announcer
    kind: LoadBalancerIPPool
    plural: loadbalancerippools
    shortNames:
    - anpool
    singular: loadbalancerippool
  scope: Cluster
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.conditions[?(@.type=='Ready')].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=='Ready')].reason
      name: Reason
      type: string
    - jsonPath: .status.ipv4.total
      name: Total
      type: integer
    - jsonPath: .status.ipv4.used
      name: Used
      type: integer
    - jsonPath: .status.ipv4.available
      name: Available
      type: integer
    - jsonPath: .status.ipv6.total
      name: Total6
      priority: 1
      type: integer
    - jsonPath: .status.ipv6.used
      name: Used6
      priority: 1
      type: integer
    - jsonPath: .status.ipv6.available
      name: Available6
      priority: 1
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: >-
          LoadBalancerIPPool defines the IP addresses that announcer allocates to
          Services of type LoadBalancer.
        properties:
          spec:
            description: A pool of IP addresses for Services of type LoadBalancer.
            properties:
              allowEgress:
                default: false
                description: |-
                  Whether Services with the annotation `announcer.dev/egress` may use the pool's addresses as the source of their
                  pods' outgoing connections. If firewalls trust these addresses, restrict the pool with `serviceSelector`.
                type: boolean
              allowFirstLastIPs:
                default: "Yes"
                description: |-
                  Whether the first and last address of a `cidr` block can be allocated. Blocks of one or two addresses are always
                  fully allocatable. Changing this to No keeps existing assignments.
                enum:
                - "Yes"
                - "No"
                type: string
              autoAssign:
                default: true
                description: >-
                  Whether this pool is used for Services that do not request a specific address
                  or pool.
                type: boolean
              avoidBuggyIPs:
                default: false
                description: |-
                  If true, IPv4 addresses that end in .0 or .255 are not allocated. Some old devices treat them as broadcast
                  addresses.
                type: boolean
              blocks:
                default: []
                description: The pool's addresses. IPv4 and IPv6 blocks may be mixed.
                items:
                  description: |-
                    A range of addresses: either `cidr`, or `start` with an optional `stop`. IPv6 addresses whose upper 64 bits are
                    zero, such as `::1:10`, are suffixes, which are combined with the prefix from router advertisements.
                  properties:
                    cidr:
                      description: A network in CIDR notation. The host bits must be zero.
                      maxLength: 43
                      nullable: true
                      type: string
                    interface:
                      description: |-
                        For suffixes only: regular expression for the interfaces whose advertised prefixes are used. It must match the
                        whole interface name. Defaults to all interfaces that the agent uses.
                      maxLength: 64
                      nullable: true
                      type: string
                    start:
                      description: First address of the range.
                      maxLength: 39
                      nullable: true
                      type: string
                    stop:
                      description: >-
                        Last address of the range, inclusive. If omitted, the block contains only
                        `start`.
                      maxLength: 39
                      nullable: true
                      type: string
                  type: object
                  x-kubernetes-validations:
                  - message: exactly one of cidr or start must be set in each block
                    rule: has(self.cidr) != has(self.start)
                  - fieldPath: .stop
                    message: stop may only be set with start; add start, or use cidr instead
                    rule: "!has(self.stop) || has(self.start)"
                  - fieldPath: .cidr
                    message: cidr must be in CIDR notation, such as 10.0.10.0/24 or fd00::/112
                    rule: "!has(self.cidr) || isCIDR(self.cidr)"
                  - fieldPath: .start
                    message: start must be an IP address, such as 10.0.10.20 or fd00::20
                    rule: "!has(self.start) || isIP(self.start)"
                  - fieldPath: .stop
                    message: stop must be an IP address, such as 10.0.10.30 or fd00::30
                    rule: "!has(self.stop) || isIP(self.stop)"
                  - message: start and stop must be in the same IP family
                    rule: "!has(self.start) || !has(self.stop) || !isIP(self.start) || !isIP(self.stop) || ip(self.start).family() == ip(self.stop).family()"
                  - fieldPath: .start
                    message: start must not be greater than stop
                    rule: "!has(self.start) || !has(self.stop) || !isIP(self.start) || !isIP(self.stop) || ip(self.start).family() != 4 || ip(self.stop).family() != 4 || [self.start, self.stop].map(a, int(a.split('.')[0]) * 16777216 + int(a.split('.')[1]) * 65536 + int(a.split('.')[2]) * 256 + int(a.split('.')[3])).isSorted()"
                  - fieldPath: .start
                    message: start must not be greater than stop
                    rule: "!has(self.start) || !has(self.stop) || !isIP(self.start) || !isIP(self.stop) || ip(self.start).family() != 6 || ip(self.stop).family() != 6 || self.start.contains('.') || self.stop.contains('.') || [[self.start, self.stop].map(a, a.lowerAscii().split('::').map(half, half.split(':').map(g, '0123456789abcdef'.indexOf(('0000' + g).charAt(size(g))) * 4096 + '0123456789abcdef'.indexOf(('0000' + g).charAt(size(g) + 1)) * 256 + '0123456789abcdef'.indexOf(('0000' + g).charAt(size(g) + 2)) * 16 + '0123456789abcdef'.indexOf(('0000' + g).charAt(size(g) + 3))))).map(h, [0, 1, 2, 3, 4, 5, 6, 7].map(i, i < size(h[0]) ? h[0][i] : size(h) == 2 && i >= 8 - size(h[1]) ? h[1][i + size(h[1]) - 8] : 0))].all(x, [0, 1, 2, 3, 4, 5, 6, 7].all(i, x[0][i] <= x[1][i] || [0, 1, 2, 3, 4, 5, 6, 7].exists(j, j < i && x[0][j] != x[1][j])))"
                  - fieldPath: .cidr
                    message: >-
                      cidr must be a unicast range; unspecified, loopback, multicast and IPv6
                      link-local addresses are not allowed
                    rule: "!has(self.cidr) || !isCIDR(self.cidr) || cidr(self.cidr).ip().isGlobalUnicast() || (cidr(self.cidr).ip().family() == 4 && cidr(self.cidr).ip().isLinkLocalUnicast())"
                  - fieldPath: .start
                    message: >-
                      start must be a unicast address; unspecified, loopback, multicast and IPv6
                      link-local addresses are not allowed
                    rule: "!has(self.start) || !isIP(self.start) || ip(self.start).isGlobalUnicast() || (ip(self.start).family() == 4 && ip(self.start).isLinkLocalUnicast())"
                  - fieldPath: .stop
                    message: >-
                      stop must be a unicast address; unspecified, loopback, multicast and IPv6
                      link-local addresses are not allowed
                    rule: "!has(self.stop) || !isIP(self.stop) || ip(self.stop).isGlobalUnicast() || (ip(self.stop).family() == 4 && ip(self.stop).isLinkLocalUnicast())"
                maxItems: 256
                type: array
              cooldownSeconds:
                default: 60
                description: |-
                  How long an address stays reserved after its Service is deleted, in seconds. A re-created Service with the same
                  namespace and name gets the address back, even after the cooldown if it is still free.
                format: int32
                maximum: 86400.0
                minimum: 0.0
                type: integer
              dhcp:
                description: |-
                  Obtains IPv4 addresses from the LAN's DHCP server instead of from blocks. Set to `{}` for the defaults. Each
                  Service has a separate lease, so the server's reservations and DNS registration work.
                properties:
                  allowedMACs:
                    description: |-
                      The MAC addresses that Services may set in the annotation `announcer.dev/dhcp-mac`. Defaults to none. Do not
                      list the MAC address of a host, because a Service would take its lease. Removing an entry keeps existing leases.
                    items:
                      maxLength: 17
                      type: string
                    maxItems: 256
                    type: array
                  interface:
                    description: |-
                      Regular expression for the interface that reaches the DHCP server. It must match the whole interface name.
                      Defaults to the interface of the default route.
                    maxLength: 64
                    nullable: true
                    type: string
                  ranges:
                    description: |-
                      The networks, in CIDR notation, that must contain a leased address. Defaults to the subnets of the interface. If
                      the interface has no IPv4 subnet either, any unicast address except a ClusterIP or a pod's IP is accepted.
                    items:
                      maxLength: 18
                      type: string
                    maxItems: 16
                    type: array
                  servers:
                    description: |-
                      The DHCP servers whose leases are accepted, by server identifier (option 54). Behind a relay agent, this is
                      usually the server's own address. Defaults to all servers.
                    items:
                      maxLength: 15
                      type: string
                    maxItems: 16
                    type: array
                type: object
                x-kubernetes-map-type: atomic
                x-kubernetes-validations:
                - fieldPath: .servers
                  message: each server must be an IPv4 address, such as 192.168.1.1
                  rule: "!has(self.servers) || self.servers.all(s, isIP(s) && ip(s).family() == 4)"
                - fieldPath: .ranges
                  message: each range must be an IPv4 network in CIDR notation, such as 192.168.1.0/24
                  rule: "!has(self.ranges) || self.ranges.all(r, isCIDR(r) && cidr(r).ip().family() == 4)"
                - fieldPath: .allowedMACs
                  message: each entry must be a unicast MAC address, such as 02:00:00:00:00:01
                  rule: "!has(self.allowedMACs) || self.allowedMACs.all(m, m.matches('^[0-9a-fA-F][02468aceACE](:[0-9a-fA-F]{2}){5}$'))"
              disabled:
                default: false
                description: If true, the pool allocates no new addresses. Existing assignments are kept.
                type: boolean
              maxAddressesPerService:
                default: 1
                description: |-
                  Maximum number of addresses per IP family for one Service, including `spec.externalIPs`. Lowering it keeps
                  existing assignments.
                format: uint8
                maximum: 32.0
                minimum: 1.0
                type: integer
              priority:
                default: 100
                description: >-
                  Allocation priority. Pools with a lower value are used first; ties go to the
                  oldest pool.
                format: int32
                type: integer
              routerAdvertisements:
                description: |-
                  Restricts the advertised prefixes that IPv6 suffix blocks are combined with. By default, every global /64 prefix
                  from every router on the LAN is used.
                properties:
                  ranges:
                    description: |-
                      The networks, in CIDR notation, that must contain an advertised prefix, such as your ISP's allocation. Defaults
                      to all global unicast addresses.
                    items:
                      maxLength: 43
                      type: string
                    maxItems: 16
                    type: array
                  routers:
                    description: >-
                      The link-local addresses of the routers whose prefixes are used. Defaults to
                      all routers.
                    items:
                      maxLength: 39
                      type: string
                    maxItems: 16
                    type: array
                type: object
                x-kubernetes-map-type: atomic
                x-kubernetes-validations:
                - fieldPath: .routers
                  message: each router must be a link-local IPv6 address, such as fe80::1
                  rule: "!has(self.routers) || self.routers.all(r, isIP(r) && ip(r).family() == 6 && ip(r).isLinkLocalUnicast())"
                - fieldPath: .ranges
                  message: each range must be an IPv6 network of /64 or larger, such as 2001:db8::/32
                  rule: "!has(self.ranges) || self.ranges.all(r, isCIDR(r) && cidr(r).ip().family() == 6 && cidr(r).prefixLength() <= 64)"
              serviceSelector:
                description: |-
                  Selects the Services that can use this pool. If omitted or empty, all Services are selected. In addition to a
                  Service's labels, the selector can match `io.kubernetes.service.namespace` and `io.kubernetes.service.name`.
                properties:
                  matchExpressions:
                    description: Rules that an object's labels must satisfy.
                    items:
                      description: A selector requirement that relates a label key to a set of values.
                      properties:
                        key:
                          description: The label's key.
                          maxLength: 317
                          minLength: 1
                          type: string
                        operator:
                          description: >-
                            How the label is compared with `values`. NotIn and DoesNotExist also match
                            objects without the label.
                          enum:
                          - In
                          - NotIn
                          - Exists
                          - DoesNotExist
                          type: string
                        values:
                          description: The values that the label may have (In) or must not have (NotIn).
                          items:
                            maxLength: 63
                            type: string
                          maxItems: 64
                          type: array
                      required:
                      - key
                      - operator
                      type: object
                      x-kubernetes-validations:
                      - message: values must not be empty when operator is In or NotIn
                        rule: "!(self.operator in ['In', 'NotIn']) || (has(self.values) && size(self.values) > 0)"
                      - message: values must be empty when operator is Exists or DoesNotExist
                        rule: "!(self.operator in ['Exists', 'DoesNotExist']) || !has(self.values) || size(self.values) == 0"
                    maxItems: 64
                    type: array
                  matchLabels:
                    additionalProperties:
                      maxLength: 63
                      pattern: ^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$
                      type: string
                    description: Labels that an object must have, with exactly these values.
                    maxProperties: 64
                    type: object
                type: object
                x-kubernetes-map-type: atomic
            type: object
            x-kubernetes-validations:
            - fieldPath: .dhcp
              message: dhcp and blocks are mutually exclusive; remove one, or create two pools
              rule: "!has(self.dhcp) || !has(self.blocks) || size(self.blocks) == 0"
          status:
            description: The observed state of the pool.
            nullable: true
            properties:
              conditions:
                default: []
                description: |-
                  Ready indicates that the pool is usable. Stalled indicates that the spec must be corrected. PoolConflict
                  indicates an overlap with an older pool.
                items:
                  description: >-
                    Condition contains details for one aspect of the current state of this API
                    Resource.
                  properties:
                    lastTransitionTime:
                      description: >-
                        lastTransitionTime is the last time the condition transitioned from one status
                        to another. This should be when the underlying condition changed.  If that is not
                        known, then using the time when the API field changed is acceptable.
                      format: date-time
                      type: string
                    message:
                      description: >-
                        message is a human readable message indicating details about the transition.
                        This may be an empty string.
                      type: string
                    observedGeneration:
                      description: >-
                        observedGeneration represents the .metadata.generation that the condition was
                        set based upon. For instance, if .metadata.generation is currently 12, but the
                        .status.conditions[x].observedGeneration is 9, the condition is out of date with
                        respect to the current state of the instance.
                      format: int64
                      type: integer
                    reason:
                      description: >-
                        reason contains a programmatic identifier indicating the reason for the
                        condition's last transition. Producers of specific condition types may define expected
                        values and meanings for this field, and whether the values are considered a
                        guaranteed API. The value should be a CamelCase string. This field may not be empty.
                      type: string
                    status:
                      description: status of the condition, one of True, False, Unknown.
                      type: string
                    type:
                      description: type of condition in CamelCase or in foo.example.com/CamelCase.
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              ipv4:
                description: IPv4 address counts.
                nullable: true
                properties:
                  available:
                    description: Number of free addresses.
                    format: int64
                    type: integer
                  total:
                    description: Number of allocatable addresses.
                    format: int64
                    type: integer
                  used:
                    description: Number of addresses assigned to Services.
                    format: int64
                    type: integer
                required:
                - available
                - total
                - used
                type: object
              ipv6:
                description: IPv6 address counts.
                nullable: true
                properties:
                  available:
                    description: Number of free addresses.
                    format: int64
                    type: integer
                  total:
                    description: Number of allocatable addresses.
                    format: int64
                    type: integer
                  used:
                    description: Number of addresses assigned to Services.
                    format: int64
                    type: integer
                required:
                - available
                - total
                - used
                type: object
            type: object
        required:
        - spec
        title: LoadBalancerIPPool
        type: object
    served: true
    storage: true
    subresources:
      status: {}
