# Values for kubeadm. Create the cluster with a pod CIDR, so that each Node gets a podCIDR:
#
#   kubeadm init --pod-network-cidr=10.244.0.0/16
#
# For services.enabled=true, pass a ClusterConfiguration with --config instead. With
# --skip-phases=addon/kube-proxy alone, `kubeadm upgrade` would install kube-proxy.
#
#   apiVersion: kubeadm.k8s.io/v1beta4
#   kind: ClusterConfiguration
#   networking: {podSubnet: 10.244.0.0/16}
#   proxy: {disabled: true}

kubeletKubeconfig: /etc/kubernetes/kubelet.conf
# systemd mounts bpffs at boot.
mountBpffs: false
