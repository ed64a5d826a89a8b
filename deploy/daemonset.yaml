apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: viaduct
  namespace: viaduct
  labels:
    app.kubernetes.io/name: viaduct
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: viaduct
  updateStrategy:
    # Pod traffic continues while a node's agent restarts.
    rollingUpdate:
      maxUnavailable: 10%
  template:
    metadata:
      labels:
        app.kubernetes.io/name: viaduct
      annotations:
        kubectl.kubernetes.io/default-container: viaduct
    spec:
      nodeSelector:
        kubernetes.io/os: linux
      hostNetwork: true
      dnsPolicy: Default
      priorityClassName: system-node-critical
      serviceAccountName: viaduct
      tolerations:
        - operator: Exists
      terminationGracePeriodSeconds: 20
      # Mounts bpffs on hosts that lack it, such as kind nodes.
      initContainers:
        - name: mount-bpffs
          image: viaduct
          imagePullPolicy: IfNotPresent
          args: [mount-bpffs]
          securityContext:
            # Kubernetes requires this for Bidirectional mount propagation.
            privileged: true
            readOnlyRootFilesystem: true
          volumeMounts:
            - name: bpf
              mountPath: /sys/fs/bpf
              mountPropagation: Bidirectional
      containers:
        - name: viaduct
          image: viaduct
          imagePullPolicy: IfNotPresent
          args: [run, --config=/etc/viaduct/viaduct.toml, --install-cni]
          terminationMessagePolicy: FallbackToLogsOnError
          env:
            - name: NODE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            # Threads share one malloc arena, which saves a tenth of the agent's memory in a
            # cluster of 100,000 pods.
            - name: MALLOC_ARENA_MAX
              value: "1"
          securityContext:
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
              add:
                # Interfaces, routes, nftables, sysctls, attaching eBPF programs.
                - NET_ADMIN
                # AF_XDP sockets, and raw sockets for ICMP and ARP.
                - NET_RAW
                # Loading eBPF programs, and entering pods' network namespaces, for which no
                # narrower capability exists. It covers BPF and PERFMON, which some runtimes do not
                # know.
                - SYS_ADMIN
                # The workers' packet buffers are locked in memory, and exceed RLIMIT_MEMLOCK.
                - IPC_LOCK
                # Only with [dns]: port 53.
                - NET_BIND_SERVICE
                # Only if root does not own /opt/cni/bin or /etc/cni/net.d, as with Kubespray.
                - DAC_OVERRIDE
            seccompProfile:
              type: RuntimeDefault
            # The runtimes' defaults forbid writing to /sys/fs/bpf (AppArmor) and to host
            # directories (SELinux).
            appArmorProfile:
              type: Unconfined
            seLinuxOptions:
              type: spc_t
          # The probes use exec instead of HTTP, because the agent also works if [metrics] is
          # omitted or its port is in use.
          startupProbe:
            exec:
              command: [viaduct, status, --alive]
            periodSeconds: 2
            failureThreshold: 150
            timeoutSeconds: 30
          livenessProbe:
            exec:
              command: [viaduct, status, --alive]
            periodSeconds: 30
            timeoutSeconds: 30
          readinessProbe:
            exec:
              command: [viaduct, status]
            periodSeconds: 5
            timeoutSeconds: 30
          resources:
            requests:
              cpu: 100m
              memory: 300Mi
          volumeMounts:
            - name: config
              mountPath: /etc/viaduct
            - name: metrics
              mountPath: /etc/viaduct-metrics
              readOnly: true
            - name: gossip
              mountPath: /etc/viaduct-gossip
              readOnly: true
            - name: run
              mountPath: /run/viaduct
            - name: state
              mountPath: /var/lib/viaduct
            - name: bpf
              mountPath: /sys/fs/bpf
            - name: tun
              mountPath: /dev/net/tun
            # /proc/sys is read-only in containers. The agent detects this mount and uses it.
            - name: settings
              mountPath: /host/proc/sys/net
            - name: plugins
              mountPath: /opt/cni/bin
            - name: networks
              mountPath: /etc/cni/net.d
            # For `services = true`: the cgroup root and the pods' network namespaces. Encryption
            # needs the namespaces too.
            - name: groups
              mountPath: /run/cgroup
              readOnly: true
            - name: namespaces
              mountPath: /var/run/netns
              mountPropagation: HostToContainer
      volumes:
        - name: config
          configMap:
            name: viaduct-config
        # The token for which scrapers get the names of pods: docs/monitoring.md.
        - name: metrics
          secret:
            secretName: viaduct-metrics
            defaultMode: 0400
            optional: true
        # Only with [gossip].
        - name: gossip
          secret:
            secretName: viaduct-gossip
            defaultMode: 0400
            optional: true
        - name: run
          hostPath:
            path: /run/viaduct
            type: DirectoryOrCreate
        - name: state
          hostPath:
            path: /var/lib/viaduct
            type: DirectoryOrCreate
        - name: bpf
          hostPath:
            path: /sys/fs/bpf
        - name: tun
          hostPath:
            path: /dev/net/tun
            type: CharDevice
        - name: settings
          hostPath:
            path: /proc/sys/net
        - name: plugins
          hostPath:
            path: /opt/cni/bin
            type: DirectoryOrCreate
        - name: networks
          hostPath:
            path: /etc/cni/net.d
            type: DirectoryOrCreate
        - name: groups
          hostPath:
            path: /sys/fs/cgroup
        - name: namespaces
          hostPath:
            path: /var/run/netns
            type: DirectoryOrCreate
