apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: bgprouteadvertisements.announcer.dev
spec:
  group: announcer.dev
  names:
    categories:
    - announcer
    kind: BGPRouteAdvertisement
    plural: bgprouteadvertisements
    shortNames:
    - anbgpadvert
    singular: bgprouteadvertisement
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
          BGPRouteAdvertisement specifies which Service IPs and pod CIDRs announcer
          advertises over BGP.
        properties:
          spec:
            description: >-
              Specifies which Service IPs and pod CIDRs are advertised to BGP peers. A
              BGPPeerConfig selects this resource by its labels.
            properties:
              advertisements:
                description: |-
                  The advertisement rules. A Service that matches several entries is advertised with the communities of all of
                  them.
                items:
                  description: Selects Services or the pod CIDRs, and specifies how they are advertised.
                  properties:
                    advertisementType:
                      description: |-
                        Service advertises the IPs of Services. PodCIDR makes each node advertise its own pod CIDRs, and takes only
                        `attributes`.
                      maxLength: 32
                      type: string
                    attributes:
                      description: BGP path attributes to attach to the routes.
                      nullable: true
                      properties:
                        communities:
                          description: BGP communities to attach to the routes.
                          nullable: true
                          properties:
                            large:
                              description: Large communities (RFC 8092), such as `65000:1:2`.
                              items:
                                maxLength: 32
                                pattern: ^[0-9]+:[0-9]+:[0-9]+$
                                type: string
                              maxItems: 32
                              type: array
                            standard:
                              description: Standard communities (RFC 1997), such as `65000:100`.
                              items:
                                maxLength: 11
                                pattern: ^[0-9]+(:[0-9]+)?$
                                type: string
                              maxItems: 32
                              type: array
                            wellKnown:
                              description: Well-known communities by name, such as `no-export`.
                              items:
                                description: A well-known BGP community, as registered with IANA.
                                enum:
                                - internet
                                - planned-shut
                                - accept-own
                                - route-filter-translated-v4
                                - route-filter-v4
                                - route-filter-translated-v6
                                - route-filter-v6
                                - llgr-stale
                                - no-llgr
                                - blackhole
                                - no-export
                                - no-advertise
                                - no-export-subconfed
                                - no-peer
                                type: string
                              maxItems: 14
                              type: array
                          type: object
                        localPreference:
                          description: The LOCAL_PREF attribute. Sent only to iBGP peers.
                          format: int64
                          maximum: 4294967295.0
                          minimum: 0.0
                          nullable: true
                          type: integer
                      type: object
                    poolSelector:
                      description: Selects LoadBalancerIPPools by label, in addition to those in `pools`.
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
                    pools:
                      description: |-
                        Names of the LoadBalancerIPPools whose IPs are advertised. If both `pools` and `poolSelector` are omitted, the
                        IPs of all pools are advertised.
                      items:
                        maxLength: 263
                        minLength: 1
                        type: string
                      maxItems: 256
                      type: array
                    selector:
                      description: |-
                        Selects the Services to advertise. If omitted or empty, all Services are selected. In addition to a Service's
                        labels, the selector can match `io.kubernetes.service.namespace` and `io.kubernetes.service.name`.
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
                    service:
                      description: >-
                        Which IPs to advertise, and from which nodes. Defaults to the IPs in
                        `status.loadBalancer`.
                      nullable: true
                      properties:
                        addresses:
                          description: The types of Service IP to advertise.
                          items:
                            description: A type of Service IP.
                            enum:
                            - LoadBalancerIP
                            - ExternalIP
                            - ClusterIP
                            type: string
                          maxItems: 3
                          minItems: 1
                          type: array
                        aggregationLengthIPv4:
                          description: Prefix length to which IPv4 addresses are aggregated.
                          format: int32
                          maximum: 31.0
                          minimum: 0.0
                          nullable: true
                          type: integer
                        aggregationLengthIPv6:
                          description: Prefix length to which IPv6 addresses are aggregated.
                          format: int32
                          maximum: 127.0
                          minimum: 0.0
                          nullable: true
                          type: integer
                        maxNodes:
                          description: |-
                            Maximum number of nodes that advertise each IP. Routers limit the number of ECMP next hops, often to 8 or 16.
                            Defaults to all nodes.
                          format: int32
                          maximum: 1000.0
                          minimum: 1.0
                          nullable: true
                          type: integer
                        onlyNodesWithEndpoints:
                          description: |-
                            If true, only nodes with a ready endpoint of the Service advertise its IP. This saves a hop, but more
                            connections are rehashed when pods are added or removed.
                          type: boolean
                      required:
                      - addresses
                      type: object
                      x-kubernetes-validations:
                      - fieldPath: .addresses
                        message: "addresses must not include ClusterIP: announcer does not advertise cluster IPs"
                        rule: "!('ClusterIP' in self.addresses)"
                  required:
                  - advertisementType
                  type: object
                  x-kubernetes-validations:
                  - fieldPath: .advertisementType
                    message: >-
                      advertisementType must be Service or PodCIDR; configure other advertisement
                      types in your CNI
                    rule: self.advertisementType in ['Service', 'PodCIDR']
                  - fieldPath: .advertisementType
                    message: >-
                      advertisementType PodCIDR takes only attributes; remove service, selector,
                      pools and poolSelector
                    rule: >-
                      self.advertisementType != 'PodCIDR' || !(has(self.service) ||
                      has(self.selector) || has(self.pools) || has(self.poolSelector))
                maxItems: 64
                minItems: 1
                type: array
            required:
            - advertisements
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
        title: BGPRouteAdvertisement
        type: object
    served: true
    storage: true
    subresources:
      status: {}
