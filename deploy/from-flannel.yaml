# Limits Viaduct to labelled nodes during a migration from flannel: docs/migrate.md.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: viaduct
  namespace: viaduct
spec:
  template:
    spec:
      nodeSelector:
        pod-network: viaduct
