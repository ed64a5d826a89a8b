//! Computes the sysctls that the kernel fallback needs on each interface, and detects host sysctls
//! that would break the fallback (Linux `Documentation/networking/ip-sysctl.rst`).

use std::net::IpAddr;

use ipnet::IpNet;

use super::store::DesiredSysctls;
use crate::options::{InterfaceOptions, NetworkOptions};

/// The sysctls that the agent must set, and messages about the host sysctls that the agent leaves
/// for the operator to change.
#[derive(Debug, Default)]
pub(crate) struct SysctlPlan {
    pub(crate) set: DesiredSysctls,
    pub(crate) host_problems: Vec<String>,
    /// Whether the host has IPv6.
    pub(crate) v6: bool,
}

/// The interfaces and features that determine the required sysctls.
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
#[derive(Default)]
pub(crate) struct SysctlInputs<'a> {
    pub(crate) underlay: &'a str,
    pub(crate) devices: &'a [&'a str],
    /// The names of the pod interfaces in the default network. Each name is paired with a flag that
    /// is `true` if the pod has IPv6.
    pub(crate) pods: Vec<(&'a str, bool)>,
    /// The interfaces of default-network pods that have a `hostPort`.
    pub(crate) host_ports: Vec<&'a str>,
    /// The interfaces of pods in other networks.
    pub(crate) other_network_pods: Vec<&'a str>,
    /// The host's interfaces that are neither a pod's nor Viaduct's.
    pub(crate) host_interfaces: Vec<&'a str>,
    /// Those of them that hold an egress IP.
    pub(crate) uplinks: Vec<&'a str>,
    /// Whether the network has IPv6 addresses.
    pub(crate) v6: bool,
    /// Whether the kernel DNATs connections to Services.
    pub(crate) services: bool,
    /// Whether the kernel enforces network policies.
    pub(crate) policies: bool,
    /// Whether encryption is required, which locks all pods' packets.
    pub(crate) requires_encryption: bool,
    /// The source prefixes whose traffic is masqueraded when it leaves the cluster.
    pub(crate) masqueraded: &'a [IpNet],
}

/// The minimum conntrack timeout for TCP connections in `CLOSE_WAIT`, in seconds. A server might
/// keep sending long after its client has sent its last byte. kube-proxy sets the same value.
const CLOSE_WAIT_TIMEOUT: u32 = 3600;

impl<'a> SysctlInputs<'a> {
    /// Collects the inputs that determine which sysctls are required: the underlay interface, the
    /// VXLAN devices and the pods. `network` is the default network.
    pub(crate) fn new(
        underlay: &'a str,
        network: &NetworkOptions,
        devices: &'a [&'a str],
        pods: impl Iterator<Item = &'a InterfaceOptions>,
    ) -> Self {
        let mut inputs = Self {
            underlay,
            devices,
            v6: network.overlay_v6().is_some(),
            ..Self::default()
        };
        for pod in pods {
            let name = pod.interface.as_str();
            if pod.network == 0 {
                let has_v6 = pod.addresses.iter().any(IpAddr::is_ipv6);
                inputs.pods.push((name, has_v6));
                if !pod.host_ports.is_empty() {
                    inputs.host_ports.push(name);
                }
            } else {
                inputs.other_network_pods.push(name);
            }
        }
        inputs
    }

    /// Returns whether the kernel NATs any connections, whether for Services, for `hostPort`
    /// mappings or for masquerading.
    fn uses_nat(&self) -> bool {
        self.services || !self.host_ports.is_empty() || !self.masqueraded.is_empty()
    }

    fn pods(&self) -> impl Iterator<Item = &str> {
        self.pods.iter().map(|(name, _)| *name)
    }

    fn forwarding_interfaces(&self) -> impl Iterator<Item = &str> {
        let devices = self.devices.iter().copied();
        self.pods().chain(devices).chain(self.external())
    }

    fn external(&self) -> impl Iterator<Item = &str> {
        self.uplinks.iter().copied().chain([self.underlay])
    }
}

/// Computes the required sysctls. The function `read` must return the value that a sysctl had
/// before Viaduct changed it.
pub(crate) fn plan_sysctls(
    inputs: &SysctlInputs<'_>,
    read: impl Fn(&str) -> Option<String>,
) -> SysctlPlan {
    let mut needs = SysctlPlan::default();
    let wanted = &mut needs.set;
    for interface in inputs.forwarding_interfaces() {
        wanted.insert(format!("ipv4/conf/{interface}/forwarding"), "1".into());
        wanted.insert(format!("ipv6/conf/{interface}/forwarding"), "1".into());
    }
    // The interlock sets a locked packet's type to broadcast. IPv4 checks the type after nftables
    // has reset it, so this drops an isolated pod's packets to the host while the table is missing.
    for pod in inputs.pods().filter(|_| inputs.policies) {
        let strict = format!("ipv4/conf/{pod}/drop_unicast_in_l2_multicast");
        wanted.insert(strict, "1".into());
    }
    // IPv6 checks the type before that.
    let pods = inputs
        .pods()
        .filter(|_| inputs.policies || inputs.requires_encryption);
    let devices = inputs.devices.iter().filter(|_| inputs.requires_encryption);
    for interface in pods.chain(devices.copied()) {
        let strict = format!("ipv6/conf/{interface}/drop_unicast_in_l2_multicast");
        if read(&strict).is_some_and(|it| it != "0") {
            wanted.insert(strict, "0".into());
        }
    }
    for pod in inputs.pods() {
        // Pods with a /24 treat each other as on-link. The routes decide which addresses get proxy
        // replies.
        wanted.insert(format!("ipv4/conf/{pod}/proxy_arp"), "1".into());
        wanted.insert(format!("ipv6/conf/{pod}/proxy_ndp"), "1".into());
        // Proxy replies are otherwise delayed by up to 0.8 s.
        wanted.insert(format!("ipv4/neigh/{pod}/proxy_delay"), "0".into());
        wanted.insert(format!("ipv6/neigh/{pod}/proxy_delay"), "0".into());
        // A pod must not change the host's routes with router advertisements (compare
        // CVE-2020-13401).
        wanted.insert(format!("ipv6/conf/{pod}/accept_ra"), "0".into());
    }
    for pod in &inputs.host_ports {
        // Lets the host reach a `hostPort` through 127.0.0.1. The `guard` chain drops pods' packets
        // to the host's loopback addresses.
        wanted.insert(format!("ipv4/conf/{pod}/route_localnet"), "1".into());
    }
    for device in inputs.devices {
        wanted.insert(format!("ipv6/conf/{device}/accept_ra"), "0".into());
    }
    let name = |timeout: &str| format!("netfilter/nf_conntrack_tcp_timeout_{timeout}");
    let seconds = |timeout: &str| read(&name(timeout))?.parse::<u32>().ok();
    let mut at_least = |timeout: &str, least: u32| {
        if seconds(timeout).is_some_and(|now| now < least) {
            wanted.insert(name(timeout), least.to_string().into());
        }
    };
    if inputs.services {
        at_least("close_wait", CLOSE_WAIT_TIMEOUT);
    }
    if let Some(idle) = seconds("established").filter(|_| inputs.policies || inputs.services) {
        // Conntrack may see data or several probes whose ACKs then take the fast path. It ignores
        // the later ACKs, which are outside its window, so a correction per entry would not last.
        at_least("unacknowledged", idle);
        at_least("max_retrans", idle);
    }
    // Conntrack misses packets, because the fast path forwards most of each policy-allowed or
    // Service connection. Sequence numbers, including a reset's, may therefore be far outside the
    // tracked window. Conntrack may also first see a connection mid-stream (`loose`).
    //
    // NAT needs `be_liberal` without the fast path too. An out-of-window segment is otherwise
    // invalid and skips NAT, and its receiver resets the connection (kubernetes#74839).
    for (liberal, needed) in [
        ("netfilter/nf_conntrack_tcp_loose", inputs.policies),
        (
            "netfilter/nf_conntrack_tcp_be_liberal",
            inputs.policies || inputs.uses_nat(),
        ),
        (
            "netfilter/nf_conntrack_tcp_ignore_invalid_rst",
            inputs.policies || inputs.services,
        ),
    ] {
        if needed && number(&read, liberal) == Some(0) {
            wanted.insert(liberal.into(), "1".into());
        }
    }
    loosen_rp_filter(wanted, inputs, &read);
    plan_other_networks(wanted, inputs, &read);
    plan_arp_ignore(&mut needs, inputs, &read);
    enable_v6(&mut needs, inputs, &read);
    forward_v6(&mut needs.set, inputs, &read);
    needs
}

fn number(read: &impl Fn(&str) -> Option<String>, name: &str) -> Option<u8> {
    read(name)?.parse().ok()
}

/// Changes a strict `rp_filter` to loose. A pod's packets to a node leave through the underlay, but
/// the replies arrive over VXLAN, so strict mode would drop the replies. The kernel uses the higher
/// of the `all` value and the interface's value, so setting loose mode (2) on the interface is
/// enough.
fn loosen_rp_filter(
    wanted: &mut DesiredSysctls,
    inputs: &SysctlInputs<'_>,
    read: &impl Fn(&str) -> Option<String>,
) {
    let value = |name: &str| number(read, &format!("ipv4/conf/{name}/rp_filter"));
    for interface in inputs.devices.iter().copied().chain(inputs.external()) {
        let own = value(interface).or_else(|| value("default"));
        if own.into_iter().chain(value("all")).max() == Some(1) {
            wanted.insert(format!("ipv4/conf/{interface}/rp_filter"), "2".into());
        }
    }
}

/// Adds to `wanted` the sysctls for the interfaces of pods outside the default network. These
/// sysctls disable forwarding on the interfaces. They also relax `rp_filter`, because the host's
/// route back to such a pod's address might belong to another network. Strict filtering would then
/// stop the host from replying as the pod's gateway.
fn plan_other_networks(
    wanted: &mut DesiredSysctls,
    inputs: &SysctlInputs<'_>,
    read: &impl Fn(&str) -> Option<String>,
) {
    let strict = number(read, "ipv4/conf/all/rp_filter") == Some(1);
    for pod in &inputs.other_network_pods {
        for (name, value) in [
            ("ipv4/conf/{}/rp_filter", if strict { "2" } else { "0" }),
            ("ipv4/conf/{}/forwarding", "0"),
            ("ipv6/conf/{}/forwarding", "0"),
            ("ipv6/conf/{}/accept_ra", "0"),
        ] {
            wanted.insert(name.replace("{}", pod), value.into());
        }
    }
}

/// Plans the `arp_ignore` sysctls so that the host replies to pods' ARP requests for their gateway.
/// The gateway is a link-scope address outside the pods' subnet.
///
/// The kernel uses the maximum of `all` and the interface's `arp_ignore`. 2 requires both addresses
/// in one subnet, 3 ignores host-scope addresses, and 8 never replies (`arp_ignore()`, Linux
/// `net/ipv4/arp.c`).
fn plan_arp_ignore(
    needs: &mut SysctlPlan,
    inputs: &SysctlInputs<'_>,
    read: &impl Fn(&str) -> Option<String>,
) {
    let value = |name: &str| number(read, &format!("ipv4/conf/{name}/arp_ignore")).unwrap_or(0);
    let answers = |value: u8| value != 2 && value != 8;
    let all = value("all");
    if !answers(all) && !answers(all.max(3)) {
        needs.host_problems.push(format!(
            "net.ipv4.conf.all.arp_ignore is {all}: the host ignores ARP requests, both from pods \
             for their gateway and from other nodes (sysctl -w net.ipv4.conf.all.arp_ignore=1)"
        ));
        return;
    }
    for pod in inputs
        .pods()
        .chain(inputs.other_network_pods.iter().copied())
    {
        if !answers(all.max(value(pod))) {
            let set = if answers(all) { "0" } else { "3" };
            needs
                .set
                .insert(format!("ipv4/conf/{pod}/arp_ignore"), set.into());
        }
    }
    let underlay = inputs.underlay;
    if value(underlay) == 8 {
        needs.host_problems.push(format!(
            "net.ipv4.conf.{underlay}.arp_ignore is 8: this node ignores ARP requests from other \
             nodes (sysctl -w net.ipv4.conf.{underlay}.arp_ignore=1)"
        ));
    }
}

/// Plans the sysctls that enable IPv6 on Viaduct's interfaces. If IPv6 is needed but is disabled
/// for the whole host, reports a problem instead.
fn enable_v6(
    needs: &mut SysctlPlan,
    inputs: &SysctlInputs<'_>,
    read: &impl Fn(&str) -> Option<String>,
) {
    let off = |name: &str| {
        let setting = read(&format!("ipv6/conf/{name}/disable_ipv6"));
        setting.as_deref() == Some("1")
    };
    let none = read("ipv6/conf/all/disable_ipv6").is_none();
    needs.v6 = !none && !off("all");
    let wants = inputs.v6 || inputs.pods.iter().any(|(_, v6)| *v6);
    if !needs.v6 {
        if wants {
            let mend = if none {
                "the kernel has no IPv6 (ipv6.disable=1)"
            } else {
                "net.ipv6.conf.all.disable_ipv6 is 1; sysctl -w net.ipv6.conf.all.disable_ipv6=0"
            };
            needs.host_problems.push(format!(
                "IPv6 is disabled on this host, so the kernel forwards no IPv6 between pods: \
                 {mend}"
            ));
        }
        return;
    }
    let pods = inputs
        .pods
        .iter()
        .filter(|(_, v6)| *v6)
        .map(|(name, _)| *name);
    let devices = inputs.devices.iter().copied().filter(|_| inputs.v6);
    for interface in pods.chain(devices) {
        // A new interface inherits the value of `default`.
        if off(interface) || off("default") {
            let name = format!("ipv6/conf/{interface}/disable_ipv6");
            needs.set.insert(name, "0".into());
        }
    }
}

/// Plans the sysctls that enable IPv6 forwarding. Forwarding is enabled per interface if the kernel
/// has the `force_forwarding` sysctl (Linux 6.17), and for the whole host otherwise.
fn forward_v6(
    wanted: &mut DesiredSysctls,
    inputs: &SysctlInputs<'_>,
    read: &impl Fn(&str) -> Option<String>,
) {
    let underlay = inputs.underlay;
    // An interface that forwards ignores router advertisements unless `accept_ra` is 2.
    let keep_accepting_ra = |wanted: &mut DesiredSysctls, interface: &str| {
        let name = format!("ipv6/conf/{interface}/accept_ra");
        if read(&name).as_deref() == Some("1") {
            wanted.insert(name, "2".into());
        }
    };
    for interface in inputs.external() {
        keep_accepting_ra(wanted, interface);
    }
    if read("ipv6/conf/all/forwarding").as_deref() != Some("0") {
        return;
    }
    if read(&format!("ipv6/conf/{underlay}/force_forwarding")).is_none() {
        wanted.insert("ipv6/conf/all/forwarding".into(), "1".into());
        for interface in &inputs.host_interfaces {
            keep_accepting_ra(wanted, interface);
        }
        return;
    }
    for interface in inputs.forwarding_interfaces() {
        wanted.insert(
            format!("ipv6/conf/{interface}/force_forwarding"),
            "1".into(),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(values: &[(&str, &str)]) -> SysctlPlan {
        let interfaces = SysctlInputs {
            underlay: "eth0",
            devices: &["viaduct.1"],
            pods: vec![("veth-a", true)],
            host_ports: Vec::new(),
            other_network_pods: vec!["veth-x"],
            host_interfaces: vec!["eth1"],
            uplinks: Vec::new(),
            v6: true,
            services: true,
            policies: true,
            requires_encryption: false,
            masqueraded: &[],
        };
        plan_sysctls(&interfaces, |name| {
            let found = values.iter().find(|(n, _)| *n == name);
            found.map(|(_, value)| (*value).to_owned())
        })
    }

    fn wanted_with(values: &[(&str, &str)]) -> DesiredSysctls {
        with(values).set
    }

    #[test]
    fn arp_ignore_is_overridden_where_possible() {
        let name = "ipv4/conf/veth-a/arp_ignore";
        for (all, own, set) in [
            ("0", "0", None),
            ("1", "0", None),
            ("2", "0", Some(&"3".into())),
            ("2", "3", None),
            ("0", "8", Some(&"0".into())),
            ("1", "2", Some(&"0".into())),
            ("3", "0", None),
        ] {
            let needs = with(&[("ipv4/conf/all/arp_ignore", all), (name, own)]);
            assert_eq!(needs.set.get(name), set, "{all} {own}");
            assert!(
                !needs
                    .host_problems
                    .iter()
                    .any(|said| said.contains("arp_ignore"))
            );
        }
        let needs = with(&[("ipv4/conf/all/arp_ignore", "8")]);
        assert!(needs.host_problems[0].contains("sysctl -w net.ipv4.conf.all.arp_ignore=1"));
        let needs = with(&[("ipv4/conf/eth0/arp_ignore", "8")]);
        assert!(needs.host_problems[0].contains("conf.eth0.arp_ignore"));
    }

    #[test]
    fn services_raise_the_close_wait_timeout() {
        let name = "netfilter/nf_conntrack_tcp_timeout_close_wait";
        assert_eq!(wanted_with(&[(name, "60")]).get(name), Some(&"3600".into()));
        assert_eq!(wanted_with(&[(name, "7200")]).get(name), None);
        assert_eq!(wanted_with(&[]).get(name), None, "nothing is tracked yet");
    }

    /// Checks that conntrack is configured to tolerate seeing only a few packets of a connection.
    /// This is necessary because the eBPF fast path forwards most packets of a connection once a
    /// network policy has allowed it.
    #[test]
    fn conntrack_tolerates_offloaded_connections() {
        let unacknowledged = "netfilter/nf_conntrack_tcp_timeout_unacknowledged";
        let liberal = "netfilter/nf_conntrack_tcp_be_liberal";
        let established = ("netfilter/nf_conntrack_tcp_timeout_established", "86400");
        let usual = wanted_with(&[(unacknowledged, "300"), established, (liberal, "0")]);
        assert_eq!(usual.get(unacknowledged), Some(&"86400".into()));
        assert_eq!(usual.get(liberal), Some(&"1".into()));
        assert_eq!(
            wanted_with(&[]).get(liberal),
            None,
            "nothing is tracked yet"
        );
    }

    #[test]
    fn nat_tolerates_out_of_window_segments_without_policies() {
        let options = crate::testing::options();
        let network = &options.networks[0];
        let liberal = "netfilter/nf_conntrack_tcp_be_liberal";
        let is_liberal = |inputs: &SysctlInputs<'_>| {
            let plan = plan_sysctls(inputs, |name| (name == liberal).then(|| "0".to_owned()));
            plan.set.contains_key(liberal)
        };
        let plain = || SysctlInputs::new("eth0", network, &[], std::iter::empty());
        assert!(!is_liberal(&plain()));
        assert!(is_liberal(&SysctlInputs {
            services: true,
            ..plain()
        }));
        assert!(is_liberal(&SysctlInputs {
            host_ports: vec!["veth-a"],
            ..plain()
        }));
        assert!(is_liberal(&SysctlInputs {
            masqueraded: &network.pod_prefixes,
            ..plain()
        }));
    }

    #[test]
    fn ipv6_is_enabled_on_own_interfaces() {
        let ours = "ipv6/conf/veth-a/disable_ipv6";
        let on = ("ipv6/conf/all/disable_ipv6", "0");
        let needs = with(&[on, (ours, "1")]);
        assert!(needs.v6 && needs.host_problems.is_empty());
        assert_eq!(needs.set.get(ours), Some(&"0".into()));
        assert_eq!(with(&[on]).set.get(ours), None);
        let needs = with(&[("ipv6/conf/all/disable_ipv6", "1"), (ours, "1")]);
        assert!(!needs.v6);
        assert_eq!(needs.host_problems.len(), 1, "{:?}", needs.host_problems);
        assert_eq!(needs.set.get(ours), None);
    }

    #[test]
    fn pods_of_other_networks_are_not_checked_strictly() {
        let name = "ipv4/conf/veth-x/rp_filter";
        assert_eq!(wanted_with(&[]).get(name), Some(&"0".into()));
        let strict = wanted_with(&[("ipv4/conf/all/rp_filter", "1")]);
        assert_eq!(strict.get(name), Some(&"2".into()));
    }
    #[test]
    fn strict_reverse_path_checks_are_loosened_and_others_left() {
        let strict = wanted_with(&[("ipv4/conf/all/rp_filter", "1")]);
        assert_eq!(strict.get("ipv4/conf/eth0/rp_filter"), Some(&"2".into()));
        let loose = [
            ("ipv4/conf/all/rp_filter", "1"),
            ("ipv4/conf/eth0/rp_filter", "2"),
        ];
        assert_eq!(wanted_with(&loose).get("ipv4/conf/eth0/rp_filter"), None);
        assert_eq!(wanted_with(&[]).get("ipv4/conf/eth0/rp_filter"), None);
    }

    #[test]
    fn ipv6_forwarding_is_per_interface_where_supported() {
        let old = wanted_with(&[("ipv6/conf/all/forwarding", "0")]);
        assert_eq!(old.get("ipv6/conf/all/forwarding"), Some(&"1".into()));
        let new = [
            ("ipv6/conf/all/forwarding", "0"),
            ("ipv6/conf/eth0/force_forwarding", "0"),
        ];
        let new = wanted_with(&new);
        assert_eq!(new.get("ipv6/conf/all/forwarding"), None);
        assert_eq!(
            new.get("ipv6/conf/veth-a/force_forwarding"),
            Some(&"1".into())
        );
        let set = wanted_with(&[("ipv6/conf/all/forwarding", "1")]);
        assert_eq!(set.get("ipv6/conf/veth-a/force_forwarding"), None);
    }

    #[test]
    fn host_wide_forwarding_leaves_other_interfaces_their_router_advertisements() {
        let name = "ipv6/conf/eth1/accept_ra";
        let old = [("ipv6/conf/all/forwarding", "0"), (name, "1")];
        assert_eq!(wanted_with(&old).get(name), Some(&"2".into()));
        let new = [old[0], old[1], ("ipv6/conf/eth0/force_forwarding", "0")];
        assert_eq!(wanted_with(&new).get(name), None);
    }

    #[test]
    fn underlay_keeps_accepting_router_advertisements() {
        let learns = wanted_with(&[("ipv6/conf/eth0/accept_ra", "1")]);
        assert_eq!(learns.get("ipv6/conf/eth0/accept_ra"), Some(&"2".into()));
        assert_eq!(wanted_with(&[]).get("ipv6/conf/eth0/accept_ra"), None);
    }
}
