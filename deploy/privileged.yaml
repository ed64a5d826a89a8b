# For runtimes that deny /dev/net/tun to unprivileged containers: runc 1.2.0 to 1.2.3, and crun 1.5
# to 1.19.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: viaduct
  namespace: viaduct
spec:
  template:
    spec:
      containers:
        - name: viaduct
          securityContext:
            privileged: true
            capabilities: null
            seccompProfile: null
            appArmorProfile: null
            seLinuxOptions: null
