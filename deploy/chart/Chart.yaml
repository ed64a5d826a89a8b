apiVersion: v2
name: viaduct
description: A Kubernetes network with an eBPF fast path, Services, policies, DNS and ingress
type: application
version: 0.4.0
appVersion: 0.4.0
keywords: [cni, ebpf, network-policy, vxlan]
