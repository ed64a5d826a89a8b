# Limits an agent's token to its own Node, and to the annotations and the condition that the agent
# writes. RBAC cannot express either. Needs Kubernetes 1.30 or newer.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: viaduct-own-node
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [nodes, nodes/status]
  matchConditions:
    # Change this if you rename the namespace or the ServiceAccount.
    - name: agent
      expression: request.userInfo.username == 'system:serviceaccount:viaduct:viaduct'
  variables:
    # The API server takes the node's name from a token that is bound to a pod.
    - name: node
      expression: >-
        has(request.userInfo.extra) && 'authentication.kubernetes.io/node-name' in request.userInfo.extra
        ? request.userInfo.extra['authentication.kubernetes.io/node-name'][0] : ''
    # Comparing in both orders finds added, changed and removed keys.
    - name: pairs
      expression: "[[dyn(object), dyn(oldObject)], [dyn(oldObject), dyn(object)]]"
    # flannel's annotations are written with `flannel = true`, and removed without it.
    - name: annotations
      expression: >-
        ['viaduct/vtep',
        'viaduct/refusals',
        'flannel.alpha.coreos.com/backend-data',
        'flannel.alpha.coreos.com/backend-type',
        'flannel.alpha.coreos.com/backend-v6-data',
        'flannel.alpha.coreos.com/kube-subnet-manager',
        'flannel.alpha.coreos.com/public-ip',
        'flannel.alpha.coreos.com/public-ipv6']
  validations:
    - expression: object.metadata.name == variables.node
      message: an agent may only change the Node that its pod runs on
      reason: Forbidden
    - expression: object.spec == oldObject.spec
      message: an agent may not change the spec of its Node
      reason: Forbidden
    - expression: >-
        variables.pairs.all(p, p[0].metadata.all(key,
        key in ['annotations', 'managedFields', 'resourceVersion'] ||
        (key in p[1].metadata && p[0].metadata[key] == p[1].metadata[key])))
      message: an agent may not change the labels, owners or finalizers of its Node
      reason: Forbidden
    - expression: >-
        variables.pairs.all(p, !has(p[0].metadata.annotations) || p[0].metadata.annotations.all(key,
        key in variables.annotations ||
        (has(p[1].metadata.annotations) && key in p[1].metadata.annotations &&
        p[0].metadata.annotations[key] == p[1].metadata.annotations[key])))
      message: an agent may only change Viaduct's annotations of its Node
      reason: Forbidden
    - expression: >-
        variables.pairs.all(p, p[0].status.all(key,
        key == 'conditions' || (key in p[1].status && p[0].status[key] == p[1].status[key])))
      message: an agent may only change the conditions in the status of its Node
      reason: Forbidden
    - expression: >-
        variables.pairs.all(p, !has(p[0].status.conditions) || p[0].status.conditions.all(condition,
        condition.type == 'NetworkUnavailable' ||
        (has(p[1].status.conditions) && p[1].status.conditions.exists(other, other == condition))))
      message: an agent may only change the condition NetworkUnavailable of its Node
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: viaduct-own-node
spec:
  policyName: viaduct-own-node
  validationActions: [Deny]
