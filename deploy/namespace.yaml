apiVersion: v1
kind: Namespace
metadata:
  name: viaduct
  labels:
    # The agent changes the host's interfaces, routes and nftables rules.
    pod-security.kubernetes.io/enforce: privileged
