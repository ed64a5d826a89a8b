# A minimal CRD, for a cluster that never had Cilium. The agent validates the objects.
# Without Helm, use `kubectl create -f`, which leaves an existing CRD alone.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: ciliumcidrgroups.cilium.io
  annotations:
    helm.sh/resource-policy: keep
spec:
  group: cilium.io
  scope: Cluster
  names:
    kind: CiliumCIDRGroup
    plural: ciliumcidrgroups
    singular: ciliumcidrgroup
    shortNames: [ccg]
  versions:
    - name: v2
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          x-kubernetes-preserve-unknown-fields: true
    - name: v2alpha1
      served: true
      storage: false
      schema:
        openAPIV3Schema:
          type: object
          x-kubernetes-preserve-unknown-fields: true
