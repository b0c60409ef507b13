apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
    meta.helm.sh/release-name: announcer
    meta.helm.sh/release-namespace: announcer-system
  labels:
    app.kubernetes.io/managed-by: Helm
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
          Says how announcer speaks BGP to a router, and which advertisements the router
          gets.
        properties:
          spec:
            description: How agents speak to a router, and what they tell it. Every field has a default.
            properties:
              authSecretRef:
                description: "The name of a password for the session (TCP MD5, RFC 2385): a key of the Secret `announcer-bgp`."
                maxLength: 253
                minLength: 1
                nullable: true
                type: string
              bfd:
                description: "Whether nodes answer the router's BFD, which must be on there as well. Absent: they do not."
                nullable: true
                properties:
                  enabled:
                    description: Whether the router watches the nodes.
                    type: boolean
                required:
                - enabled
                type: object
              ebgpMultihop:
                description: "Time to live of the session's packets. Absent: 255, which reaches a router at any distance."
                format: int32
                maximum: 255.0
                minimum: 1.0
                nullable: true
                type: integer
              families:
                description: "The IP families that the router is told about. Absent: both, with all advertisements."
                items:
                  description: An IP family, and what the router is told of it.
                  properties:
                    advertisements:
                      description: "Selects BGPServiceAdvertisements by their labels. Absent or empty: all."
                      nullable: true
                      properties:
                        matchExpressions:
                          description: Rules that an object's labels must satisfy.
                          items:
                            description: A rule for one label.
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
                            - message: "values: operators In and NotIn need at least one value"
                              rule: "!(self.operator in ['In', 'NotIn']) || (has(self.values) && size(self.values) > 0)"
                            - message: "values: operators Exists and DoesNotExist take no values; leave them out"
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
                      description: The IP family.
                      enum:
                      - ipv4
                      - ipv6
                      type: string
                    safi:
                      description: Always unicast.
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
                description: "Whether the router keeps the routes while an agent restarts (RFC 4724). Absent: it does."
                nullable: true
                properties:
                  enabled:
                    description: Whether the router keeps the routes.
                    type: boolean
                  restartTimeSeconds:
                    description: "For how long. Absent: 15, or 120 where a single node advertises an address when the session begins."
                    format: int32
                    maximum: 4095.0
                    minimum: 1.0
                    nullable: true
                    type: integer
                required:
                - enabled
                type: object
              timers:
                description: "Absent: hold time 9 s, keepalive 3 s."
                nullable: true
                properties:
                  connectRetryTimeSeconds:
                    description: "The longest time between two attempts to reach the router. Absent: 10."
                    format: int32
                    minimum: 1.0
                    nullable: true
                    type: integer
                  holdTimeSeconds:
                    description: "After this silence either side takes the other for dead. Absent: 9. The lower one of both sides counts."
                    format: int32
                    maximum: 65535.0
                    minimum: 3.0
                    nullable: true
                    type: integer
                  keepAliveTimeSeconds:
                    description: "Absent: a third of the hold time."
                    format: int32
                    maximum: 65535.0
                    minimum: 1.0
                    nullable: true
                    type: integer
                type: object
                x-kubernetes-validations:
                - fieldPath: .keepAliveTimeSeconds
                  message: "keepAliveTimeSeconds: longer than holdTimeSeconds; a third of it is usual"
                  rule: "!has(self.keepAliveTimeSeconds) || !has(self.holdTimeSeconds) || self.keepAliveTimeSeconds <= self.holdTimeSeconds"
              transport:
                description: The way to the router.
                nullable: true
                properties:
                  peerPort:
                    description: "The router's TCP port. Absent: 179."
                    format: int32
                    maximum: 65535.0
                    minimum: 1.0
                    nullable: true
                    type: integer
                  sourceInterface:
                    description: "The node's link whose address the session comes from. Absent: the one that leads to the router."
                    maxLength: 15
                    minLength: 1
                    nullable: true
                    type: string
                type: object
            type: object
          status:
            description: Whether the object has effect.
            nullable: true
            properties:
              conditions:
                default: []
                description: Ready says whether the object has effect, Stalled that it must be corrected.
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
