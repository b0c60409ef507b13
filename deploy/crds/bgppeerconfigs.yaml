apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: bgppeerconfigs.announcer.dev
spec:
  group: announcer.dev
  names:
    categories:
    - announcer
    kind: BGPPeerConfig
    plural: bgppeerconfigs
    shortNames:
    - anbgppeer
    singular: bgppeerconfig
  scope: Cluster
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.conditions[?(@.type=='Ready')].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=='Ready')].reason
      name: Reason
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: >-
          BGPPeerConfig specifies the session settings for a BGP peer and which
          advertisements are sent to that peer.
        properties:
          spec:
            description: >-
              Specifies the session settings and advertisements for a BGP peer. Every field
              has a default.
            properties:
              authSecretRef:
                description: >-
                  The key in the Secret `announcer-bgp` that holds the session's TCP MD5 password
                  (RFC 2385).
                maxLength: 253
                minLength: 1
                nullable: true
                type: string
              bfd:
                description: BFD settings. BFD must also be enabled on the peer. Disabled by default.
                properties:
                  enabled:
                    description: Whether nodes respond to the peer's BFD session.
                    type: boolean
                required:
                - enabled
                type: object
                x-kubernetes-map-type: atomic
              ebgpMultihop:
                description: >-
                  IP TTL of the session's packets. Defaults to 255, which allows a peer any
                  number of hops away.
                format: int32
                maximum: 255.0
                minimum: 1.0
                nullable: true
                type: integer
              families:
                description: >-
                  The address families to advertise to the peer. Defaults to IPv4 and IPv6, with
                  all advertisements.
                items:
                  description: An address family and the advertisements sent for it.
                  properties:
                    advertisements:
                      description: Selects BGPRouteAdvertisements by label. If omitted or empty, all are selected.
                      nullable: true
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
                    afi:
                      description: The address family identifier (AFI).
                      enum:
                      - ipv4
                      - ipv6
                      type: string
                    safi:
                      description: The subsequent address family identifier (SAFI). Must be unicast.
                      enum:
                      - unicast
                      type: string
                  required:
                  - afi
                  - safi
                  type: object
                maxItems: 16
                type: array
              gracefulRestart:
                description: >-
                  Graceful restart (RFC 4724), which makes the peer retain routes while an agent
                  restarts. Enabled by default.
                properties:
                  enabled:
                    description: Whether graceful restart is enabled.
                    type: boolean
                  restartTimeSeconds:
                    description: |-
                      How long the peer retains routes, in seconds. Defaults to 15, or to 120 if the session carries a pod CIDR,
                      or if an IP is advertised by only one node when the session starts.
                    format: int32
                    maximum: 4095.0
                    minimum: 1.0
                    nullable: true
                    type: integer
                required:
                - enabled
                type: object
                x-kubernetes-map-type: atomic
              sendMED:
                description: |-
                  Whether routes in `dsr` mode carry a MULTI_EXIT_DISC (MED). The nodes lower it to steer the peer away from a
                  failed node, and toward the endpoints of a `Local` Service. Such a route stays while no endpoint is ready, so
                  disable this if another cluster advertises the same IPs. Defaults to true.
                nullable: true
                type: boolean
              timers:
                description: BGP timers. Defaults to a hold time of 9 s and a keepalive interval of 3 s.
                properties:
                  connectRetryTimeSeconds:
                    description: Maximum interval between connection attempts, in seconds. Defaults to 10.
                    format: int32
                    minimum: 1.0
                    nullable: true
                    type: integer
                  holdTimeSeconds:
                    description: >-
                      Proposed hold time in seconds. The session uses the lower of the two peers'
                      values. Defaults to 9.
                    format: int32
                    maximum: 65535.0
                    minimum: 3.0
                    nullable: true
                    type: integer
                  keepAliveTimeSeconds:
                    description: KEEPALIVE interval in seconds. Defaults to one third of the hold time.
                    format: int32
                    maximum: 65535.0
                    minimum: 1.0
                    nullable: true
                    type: integer
                type: object
                x-kubernetes-map-type: atomic
                x-kubernetes-validations:
                - fieldPath: .keepAliveTimeSeconds
                  message: >-
                    keepAliveTimeSeconds must not exceed holdTimeSeconds; one third of the hold
                    time is typical
                  rule: "!has(self.keepAliveTimeSeconds) || !has(self.holdTimeSeconds) || self.keepAliveTimeSeconds <= self.holdTimeSeconds"
              transport:
                description: TCP transport settings for the session.
                properties:
                  peerPort:
                    description: TCP port of the peer. Defaults to 179.
                    format: int32
                    maximum: 65535.0
                    minimum: 1.0
                    nullable: true
                    type: integer
                  sourceInterface:
                    description: |-
                      The node interface whose address is the session's source address. Defaults to the interface of the route to the
                      peer.
                    maxLength: 15
                    minLength: 1
                    nullable: true
                    type: string
                type: object
                x-kubernetes-map-type: atomic
            type: object
          status:
            description: The observed state of the resource.
            nullable: true
            properties:
              conditions:
                default: []
                description: >-
                  Ready indicates that the resource is valid. Stalled indicates that the spec
                  must be corrected.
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
            type: object
        required:
        - spec
        title: BGPPeerConfig
        type: object
    served: true
    storage: true
    subresources:
      status: {}
