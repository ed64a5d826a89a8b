# Chart values for two peers, one of which also receives the podCIDRs.
loadBalancer: {enabled: true, pools: [{name: public, addresses: [203.0.113.0/24]}]}
bgp:
  peers:
    - {name: tor-a, myASN: 65001, peerAddress: 192.0.2.254, peerASN: 65000, nodeSelectors: [rack=a]}
    - {name: core, myASN: 65001, peerAddress: "2001:db8::1", peerASN: 65001, passwordSecret: core}
  advertisements:
    - {ipAddressPools: [public], communities: ["65000:100"]}
    - {podCIDRs: true, peers: [core], localPref: 200}
