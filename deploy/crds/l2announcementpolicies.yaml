apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: l2announcementpolicies.announcer.dev
spec:
  group: announcer.dev
  names:
    categories:
    - announcer
    kind: L2AnnouncementPolicy
    plural: l2announcementpolicies
    shortNames:
    - anpolicy
    singular: l2announcementpolicy
  scope: Cluster
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.conditions[?(@.type=='Ready')].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=='Ready')].reason
      name: Reason
      type: string
    - jsonPath: .status.services
      name: Services
      type: integer
    - jsonPath: .status.nodes
      name: Nodes
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: >-
          L2AnnouncementPolicy specifies which Services are announced with ARP and NDP,
          by which nodes, and on which interfaces.
        properties:
          spec:
            description: |-
              Specifies which Services are announced with ARP and NDP, by which nodes, and on which interfaces. If several
              policies select a Service, any node selected by one of them can announce it.
            properties:
              externalIPs:
                default: false
                description: Whether to announce the addresses in `spec.externalIPs` of the Services.
                type: boolean
              failback:
                default: Never
                description: |-
                  Whether an IP moves back to a more preferred node when that node recovers. `Auto` also spreads the IPs
                  again among nodes of equal weight.
                enum:
                - Auto
                - Never
                type: string
              interfaces:
                default: []
                description: |-
                  Regular expressions for the interfaces on which IPs are announced. Each must match the whole interface name. If
                  omitted or empty, all interfaces that the agent uses are selected.
                items:
                  maxLength: 128
                  minLength: 1
                  type: string
                maxItems: 32
                type: array
                x-kubernetes-validations:
                - message: >-
                    interfaces must be valid RE2 regular expressions or plain interface names, such
                    as eth0
                  rule: self.all(expression, 'eth0'.matches(expression) in [true, false])
              loadBalancerIPs:
                default: true
                description: Whether to announce the addresses in `status.loadBalancer` of the Services.
                type: boolean
              nodeSelector:
                description: >-
                  Selects the nodes that can announce the Services. If omitted or empty, all
                  nodes are selected.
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
              poolSelector:
                description: Selects LoadBalancerIPPools by label, in addition to those in `pools`.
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
              pools:
                description: |-
                  Names of the LoadBalancerIPPools whose IPs are announced. If both `pools` and `poolSelector` are omitted, the
                  IPs of all pools are announced.
                items:
                  maxLength: 263
                  minLength: 1
                  type: string
                maxItems: 256
                type: array
              preferredNodes:
                description: |-
                  Weighted node preferences. A node's weight is the sum of all matching entries, across all policies that select
                  the Service. An IP is announced by an eligible node with the highest weight. A hash of the IP chooses among nodes
                  of equal weight.
                items:
                  description: A weighted preference for a set of nodes.
                  properties:
                    selector:
                      description: Selects the preferred nodes among those that `nodeSelector` selects.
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
                    weight:
                      description: Weight from 1 to 100. Nodes with higher weights are preferred.
                      format: int32
                      type: integer
                  required:
                  - selector
                  - weight
                  type: object
                  x-kubernetes-validations:
                  - fieldPath: .weight
                    message: weight must be between 1 and 100
                    rule: self.weight >= 1 && self.weight <= 100
                  - fieldPath: .selector
                    message: selector must not be empty; specify labels that only the preferred nodes have
                    rule: >-
                      (has(self.selector.matchLabels) && size(self.selector.matchLabels) > 0) ||
                      (has(self.selector.matchExpressions) && size(self.selector.matchExpressions) > 0)
                maxItems: 32
                type: array
              serviceSelector:
                description: |-
                  Selects the Services to announce. If omitted or empty, all Services are selected. In addition to a Service's
                  labels, the selector can match `io.kubernetes.service.namespace` and `io.kubernetes.service.name`.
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
          status:
            description: The observed state of the policy.
            nullable: true
            properties:
              conditions:
                default: []
                description: >-
                  Ready indicates that the policy is valid. Stalled indicates that the spec must
                  be corrected.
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
              nodes:
                description: Number of selected nodes that can announce an address now.
                format: int64
                nullable: true
                type: integer
              services:
                description: Number of selected Services of type LoadBalancer.
                format: int64
                nullable: true
                type: integer
            type: object
        required:
        - spec
        title: L2AnnouncementPolicy
        type: object
    served: true
    storage: true
    subresources:
      status: {}
