# Install Viaduct with `kubectl apply -k deploy/`. docs/install.md has the steps.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - namespace.yaml
  - rbac.yaml
  # Needs Kubernetes 1.30 or newer.
  - admission.yaml
  - daemonset.yaml
  # Only with [load_balancer].
  #- rbac-load-balancer.yaml
  # Only with [ingress].
  #- ingress.yaml
  # Only if the cluster has the Gateway API CRDs.
  #- gateway.yaml
configMapGenerator:
  # Editing viaduct.toml renames the ConfigMap, which starts a rolling restart of the agents.
  # Kustomize also rewrites this name in `resourceNames`, so it must differ from the IngressClass's.
  - name: viaduct-config
    namespace: viaduct
    files:
      - viaduct.toml
# Only with [gossip]. docs/standalone.md has the commands that create the key files.
#secretGenerator:
#  - name: viaduct-gossip
#    namespace: viaduct
#    files: [cluster.key, authority.key]
#patches:
#  - path: from-flannel.yaml
#  - path: privileged.yaml
#  - path: ingress-namespaces.yaml
images:
  - name: viaduct
    newName: localhost/viaduct
    newTag: 0.4.0
