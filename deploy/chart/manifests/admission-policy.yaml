# All agents share one ServiceAccount, which can write the status of every Service. This policy restricts that to tokens
# of pods, and protects the Service's metadata.
#
# Do not add a built-in `paramKind`. Once the binding has been deleted, the API server stops updating such parameters until
# it restarts (kubernetes/kubernetes#130887), so a reinstallation would be checked against stale objects.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: announcer
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        resources: [services/status]
        operations: [UPDATE]
        scope: Namespaced
  matchConditions:
    # The chart replaces the namespace, but kustomize does not.
    - name: is-agent
      expression: request.userInfo.username == 'system:serviceaccount:announcer-system:announcer'
  variables:
    # A token that is not bound to a pod has no node name, and cannot write any status.
    - name: nodes
      expression: request.userInfo.?extra[?'authentication.kubernetes.io/node-name'].orValue([])
    - name: old
      expression: dyn(oldObject)
    - name: new
      expression: dyn(object)
    - name: oldAnnotations
      expression: variables.old.metadata.?annotations.orValue({})
    - name: newAnnotations
      expression: variables.new.metadata.?annotations.orValue({})
    - name: oldFinalizers
      expression: variables.old.metadata.?finalizers.orValue([])
    - name: newFinalizers
      expression: variables.new.metadata.?finalizers.orValue([])
  validations:
    - expression: size(variables.nodes) > 0
      message: only an agent whose token names its node may write the status of Services
    # A status write can also change metadata. The allocator may only set its own annotation and remove those of a
    # previous allocator.
    - expression: >-
        variables.new.metadata.?labels == variables.old.metadata.?labels
        && variables.new.metadata.?ownerReferences == variables.old.metadata.?ownerReferences
        && variables.newAnnotations.all(key, key == 'announcer.dev/announced'
        || variables.oldAnnotations[?key] == variables.newAnnotations[?key])
        && variables.oldAnnotations.all(key, key in variables.newAnnotations || key in [
        'metallb.io/ip-allocated-from-pool', 'metallb.universe.tf/ip-allocated-from-pool', 'kube-vip.io/vipHost',
        'purelb.io/allocated-by', 'announcer.dev/announced'])
        && variables.newFinalizers.all(one, one in variables.oldFinalizers)
        && variables.oldFinalizers.all(one, one in variables.newFinalizers
        || one == 'service.kubernetes.io/load-balancer-cleanup')
      message: an agent may only remove other allocators' annotations and finalizer from a Service, and set its own annotation
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: announcer
spec:
  policyName: announcer
  validationActions: [Deny]
---
# RBAC cannot restrict `create` to a name or a type. Without this policy, an agent could create a mounted Secret of type
# kubernetes.io/service-account-token, and so obtain a token that never expires.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: announcer-secrets
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        resources: [secrets]
        operations: [CREATE]
        scope: Namespaced
  matchConditions:
    - name: is-agent
      expression: request.userInfo.username == 'system:serviceaccount:' + request.namespace + ':announcer'
  validations:
    - expression: object.metadata.name == 'announcer-peers' && object.type == 'Opaque'
      message: an agent may only create the Opaque Secret announcer-peers
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: announcer-secrets
spec:
  policyName: announcer-secrets
  matchResources:
    namespaceSelector:
      matchLabels:
        kubernetes.io/metadata.name: announcer-system
  validationActions: [Deny]
