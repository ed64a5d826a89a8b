//! Validates the tables about the node itself: `[node]`, `[underlay]`, `[ebpf]`, `[containers]`,
//! `[workers]`, `[runtime]` and `[kernel_fallback]`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ipnet::IpNet;
use toml::Spanned;

use super::prefix;
use super::values::{
    UniqueValues, check_interface_name, check_node_name, choice, number, required, underlay_address,
};
use crate::model::{
    ContainersConfig, EbpfConfig, Hook, KernelFallbackConfig, NetworkConfig, NodeConfig, OnExit,
    PollingMode, RoutingMode, RuntimeConfig, TcAttachMode, UnderlayConfig, UnderlaySelection,
    UnknownPodPolicy, WorkersConfig, XdpMode,
};
use crate::raw::{
    Containers, Ebpf, KernelFallback, List, Node, Number, Runtime, Text, Underlay, Workers,
};
use crate::source::ErrorCollector;

/// The maximum length of a unix socket path in bytes: `sun_path` without its terminating NUL
/// (unix(7)).
const MAX_SOCKET_PATH: usize = 107;

/// The number of CPUs in a fixed-size `cpu_set_t` (`CPU_SETSIZE`, sched.h).
const MAX_CPUS: usize = 1024;

pub(super) fn node(raw: Option<&Spanned<Node>>, problems: &mut ErrorCollector<'_>) -> NodeConfig {
    let Some(raw) = raw else {
        problems.report(
            &(0..0),
            "there is no [node] table; add one with name = \"node-a\"".into(),
        );
        return NodeConfig {
            name: String::new(),
        };
    };
    let name = required(
        raw.get_ref().name.as_ref(),
        &raw.span(),
        "name = \"node-a\"",
        problems,
    );
    let name = name
        .filter(|(name, at)| check_node_name(name, at, problems))
        .map_or("", |(name, _)| name);
    NodeConfig {
        name: name.to_owned(),
    }
}

pub(super) fn underlay(
    raw: Option<&Spanned<Underlay>>,
    has_kubernetes: bool,
    problems: &mut ErrorCollector<'_>,
) -> UnderlayConfig {
    let none = UnderlayConfig {
        interface: String::new(),
        interface_is_default: true,
        select: UnderlaySelection::default(),
        node_ips: Vec::new(),
        address: None,
        address6: None,
        hook: None,
        xdp: XdpMode::Auto,
        zero_copy: true,
        queues: None,
        routing: RoutingMode::Vxlan,
        big_tcp: false,
        line: 1,
    };
    let Some(raw) = raw else {
        problems.report(
            &(0..0),
            "there is no [underlay] table; add one with interface = \"eth0\"".into(),
        );
        return none;
    };
    let at = raw.span();
    let raw = raw.get_ref();
    let modes = [
        ("auto", XdpMode::Auto),
        ("native", XdpMode::Native),
        ("generic", XdpMode::Generic),
    ];
    let routings = [("vxlan", RoutingMode::Vxlan), ("auto", RoutingMode::Auto)];
    let mut underlay = UnderlayConfig {
        address: match parse_local_address(raw.address.as_ref(), "address", true, problems) {
            Some(IpAddr::V4(address)) => Some(address),
            _ => None,
        },
        address6: match parse_local_address(raw.address6.as_ref(), "address6", false, problems) {
            Some(IpAddr::V6(address)) => Some(address),
            _ => None,
        },
        // A default from the host has no position in the file.
        interface_is_default: raw.interface.as_ref().is_none_or(|it| it.span().is_empty()),
        select: selection(raw.select.as_ref(), has_kubernetes, problems),
        node_ips: Vec::new(),
        hook: hook(raw, problems),
        xdp: choice(raw.xdp.as_ref(), "xdp", &modes, problems),
        zero_copy: raw.zero_copy.unwrap_or(none.zero_copy),
        queues: number(raw.queues.as_ref(), "queues", &(1..=1024), problems),
        routing: choice(raw.routing.as_ref(), "routing", &routings, problems),
        big_tcp: raw.big_tcp.as_ref().is_some_and(|it| *it.get_ref()),
        ..none
    };
    if raw.interface.is_none() && underlay.select == UnderlaySelection::NodeIp {
        return underlay;
    }
    if let Some((name, at)) = required(
        raw.interface.as_ref(),
        &at,
        "interface = \"eth0\"",
        problems,
    ) {
        check_interface_name(name, &at, problems);
        name.clone_into(&mut underlay.interface);
        underlay.line = problems.line(&at);
    }
    underlay
}

/// Reports the settings that conflict with `routing = "auto"`. `network` is the default network.
pub(super) fn check_routing(
    raw: Option<&Spanned<Underlay>>,
    (underlay, ebpf): (&UnderlayConfig, &EbpfConfig),
    network: Option<&NetworkConfig>,
    problems: &mut ErrorCollector<'_>,
) {
    let key = raw.and_then(|raw| raw.get_ref().routing.as_ref());
    let Some(key) = key.filter(|_| underlay.routing == RoutingMode::Auto) else {
        return;
    };
    let conflicts = [
        (
            !ebpf.fast_path,
            "needs the fast path, but ebpf.fast_path is false",
        ),
        (
            network.is_some_and(|it| it.dscp > Some(0)),
            "sends no outer header, so it cannot apply the default network's `dscp`",
        ),
    ];
    for (_, why) in conflicts.into_iter().filter(|(applies, _)| *applies) {
        let message = format!("routing = \"auto\" {why}; remove one of the two");
        problems.report(&key.span(), message);
    }
}

/// Reports the settings that conflict with `big_tcp = true`.
pub(super) fn check_big_tcp(
    raw: Option<&Spanned<Underlay>>,
    has_fast_path: bool,
    forwarding: crate::ForwardingMode,
    problems: &mut ErrorCollector<'_>,
) {
    let why = match forwarding {
        _ if !has_fast_path => "needs the fast path",
        crate::ForwardingMode::Dsr => "makes packets too large for forwarding = \"dsr\"",
        crate::ForwardingMode::Snat => return,
    };
    let key = raw.and_then(|raw| raw.get_ref().big_tcp.as_ref());
    if let Some(key) = key.filter(|it| *it.get_ref()) {
        problems.report(&key.span(), format!("big_tcp = true {why}; remove it"));
    }
}

fn selection(
    raw: Option<&Text>,
    has_kubernetes: bool,
    problems: &mut ErrorCollector<'_>,
) -> UnderlaySelection {
    let rules = [
        ("default-route", UnderlaySelection::DefaultRoute),
        ("node-ip", UnderlaySelection::NodeIp),
    ];
    let rule = choice(raw, "select", &rules, problems);
    if let Some(raw) = raw.filter(|_| rule == UnderlaySelection::NodeIp && !has_kubernetes) {
        let message = "\"node-ip\" needs a Node object; add [kubernetes], or remove this key";
        problems.report(&raw.span(), message.to_owned());
    }
    rule
}

/// Returns where the eBPF program attaches to the underlay interface. If the `[underlay]` table
/// sets the key `xdp` or `queues`, the attachment point defaults to XDP.
fn hook(raw: &Underlay, problems: &mut ErrorCollector<'_>) -> Option<Hook> {
    let hooks = [("tc", Some(Hook::Tc)), ("xdp", Some(Hook::Xdp))];
    let attach_point = choice(raw.hook.as_ref(), "hook", &hooks, problems);
    let about_xdp = [
        ("xdp", raw.xdp.as_ref().map(Spanned::span)),
        ("queues", raw.queues.as_ref().map(Spanned::span)),
    ];
    let given = about_xdp
        .into_iter()
        .filter_map(|(key, at)| Some((key, at?)));
    let mut attach_point = attach_point;
    for (key, at) in given {
        if attach_point == Some(Hook::Tc) {
            let message =
                format!("`{key}` applies only to XDP, but `hook` is \"tc\"; remove one of the two");
            problems.report(&at, message);
        } else {
            attach_point = Some(Hook::Xdp);
        }
    }
    attach_point
}

/// Parses one of this node's underlay addresses, which must be IPv4 if `v4` is set and IPv6
/// otherwise.
fn parse_local_address(
    value: Option<&Text>,
    key: &str,
    v4: bool,
    problems: &mut ErrorCollector<'_>,
) -> Option<IpAddr> {
    let text = value?;
    let address = underlay_address(text.get_ref(), &text.span(), problems)?;
    if address.is_ipv4() == v4 {
        return Some(address);
    }
    let (family, other) = if v4 {
        ("IPv4", "address6")
    } else {
        ("IPv6", "address")
    };
    let message =
        format!("`{key}` is for the node's {family} address; give {address} as `{other}`");
    problems.report(&text.span(), message);
    None
}

/// The keywords that the configuration keys `attach` and `ebpf.pods` accept, each with the
/// attachment point that it selects.
pub(super) const ATTACH: [(&str, Option<Hook>); 2] =
    [("tc", Some(Hook::Tc)), ("xsk", Some(Hook::Xdp))];

const UNKNOWN_PODS: [(&str, UnknownPodPolicy); 3] = [
    ("deny", UnknownPodPolicy::Closed),
    ("allow", UnknownPodPolicy::Open),
    ("fail", UnknownPodPolicy::Refused),
];

const TC: [(&str, TcAttachMode); 2] =
    [("tcx", TcAttachMode::Tcx), ("clsact", TcAttachMode::Clsact)];

pub(super) fn ebpf(raw: &Ebpf, problems: &mut ErrorCollector<'_>) -> EbpfConfig {
    EbpfConfig {
        pods: choice(raw.pods.as_ref(), "pods", &ATTACH, problems),
        tc: choice(raw.tc.as_ref(), "tc", &TC, problems),
        fast_path: raw.fast_path.unwrap_or(true),
        max_flows: number(
            raw.max_flows.as_ref(),
            "max_flows",
            &(1024..=8_388_608),
            problems,
        ),
    }
}

pub(super) fn containers(raw: &Containers, problems: &mut ErrorCollector<'_>) -> ContainersConfig {
    let defaults = ContainersConfig::default();
    let mut seconds = |value: &Option<Number>, key: &str, max: u64, fallback: Duration| {
        let given = number(value.as_ref(), key, &(0..=max), problems);
        given.map_or(fallback, Duration::from_secs)
    };
    ContainersConfig {
        cool_down: seconds(&raw.cool_down_s, "cool_down_s", 3600, defaults.cool_down),
        pod_timeout: seconds(
            &raw.pod_timeout_s,
            "pod_timeout_s",
            60,
            defaults.pod_timeout,
        ),
        unknown_pods: choice(
            raw.unknown_pods.as_ref(),
            "unknown_pods",
            &UNKNOWN_PODS,
            problems,
        ),
    }
}

pub(super) fn workers(raw: &Workers, problems: &mut ErrorCollector<'_>) -> WorkersConfig {
    let count = match &raw.count {
        Some(value) => number(Some(value), "count", &(1..=64), problems),
        None => Some(1),
    };
    let timeout = number(
        raw.heartbeat_timeout_ms.as_ref(),
        "heartbeat_timeout_ms",
        &(100..=60_000),
        problems,
    );
    let batch_delay = number(
        raw.batch_delay_us.as_ref(),
        "batch_delay_us",
        &(0..=1000),
        problems,
    );
    WorkersConfig {
        count: count.unwrap_or(1),
        cpus: raw.cpus.as_ref().map(|list| cpus(list, count, problems)),
        polling: choice(
            raw.polling.as_ref(),
            "polling",
            &[
                ("adaptive", PollingMode::Adaptive),
                ("busy", PollingMode::Busy),
            ],
            problems,
        ),
        batch_delay: Duration::from_micros(batch_delay.unwrap_or(25)),
        max_pods: number(raw.max_pods.as_ref(), "max_pods", &(1..=1024), problems).unwrap_or(110),
        flow_cache: number(
            raw.flow_cache.as_ref(),
            "flow_cache",
            &(0..=4_194_304),
            problems,
        )
        .unwrap_or(131_072),
        heartbeat_timeout: Duration::from_millis(timeout.unwrap_or(500)),
    }
}

/// Validates that `list` has one distinct CPU per worker. `count` is the number of workers, or
/// `None` if the configured number is invalid.
fn cpus(list: &List<i64>, count: Option<usize>, problems: &mut ErrorCollector<'_>) -> Vec<usize> {
    let given = list.get_ref().len();
    if let Some(count) = count.filter(|count| *count != given) {
        let message = format!(
            "`cpus` has {given} CPUs for {count} workers; give one for each, or change `count`"
        );
        problems.report(&list.span(), message);
    }
    let mut once = UniqueValues::default();
    let mut cpus = Vec::with_capacity(given);
    for cpu in list.get_ref() {
        if let Some(number) = number(Some(cpu), "cpus", &(0..=MAX_CPUS - 1), problems) {
            once.insert_or_report(number, &format_args!("CPU {number}"), &cpu.span(), problems);
            cpus.push(number);
        }
    }
    cpus
}

pub(super) fn runtime(
    raw: &Runtime,
    node: &str,
    problems: &mut ErrorCollector<'_>,
) -> RuntimeConfig {
    let default = RuntimeConfig::default();
    let runtime = RuntimeConfig {
        directory: absolute_path(raw.directory.as_ref(), default.directory, problems),
        bpffs: absolute_path(raw.bpffs.as_ref(), default.bpffs, problems),
    };
    let socket = runtime.socket_path(node);
    let length = socket.as_os_str().len();
    if let Some(text) = raw.directory.as_ref().filter(|_| length > MAX_SOCKET_PATH) {
        let message = format!(
            "the control socket path {} would be {length} bytes, over the limit of \
             {MAX_SOCKET_PATH}; use a shorter directory",
            socket.display()
        );
        problems.report(&text.span(), message);
    }
    runtime
}

pub(super) fn kernel_fallback(
    raw: &KernelFallback,
    vni: u32,
    problems: &mut ErrorCollector<'_>,
) -> KernelFallbackConfig {
    let mut device = |given: &Option<Text>, default: &str| match given {
        Some(name) => {
            check_interface_name(name.get_ref(), &name.span(), problems);
            name.get_ref().clone()
        }
        // An interface name has at most 15 bytes, and a VNI has up to eight digits.
        None if vni < 1_000_000 => format!("viaduct{default}.{vni}"),
        None => format!("vdt{default}.{vni}"),
    };
    let (device, device6) = (device(&raw.device, ""), device(&raw.device6, "6"));
    let choices = [
        ("kernel", OnExit::Kernel),
        ("remove", OnExit::Remove),
        ("fail-closed", OnExit::FailClosed),
    ];
    KernelFallbackConfig {
        enabled: raw.enabled.unwrap_or(true),
        device,
        device6,
        masquerade: raw.masquerade.unwrap_or(false),
        masquerade_exempt: parse_masquerade_exempt(raw, problems),
        accept_forward: raw.accept_forward.unwrap_or(true),
        on_exit: choice(raw.on_exit.as_ref(), "on_exit", &choices, problems),
    }
}

fn parse_masquerade_exempt(raw: &KernelFallback, problems: &mut ErrorCollector<'_>) -> Vec<IpNet> {
    let Some(list) = &raw.masquerade_exempt else {
        return Vec::new();
    };
    let texts = list.get_ref().iter();
    texts
        .filter_map(|text| prefix::parse_any(text.get_ref(), &text.span(), problems))
        .collect()
}

pub(super) fn absolute_path(
    value: Option<&Text>,
    default: PathBuf,
    problems: &mut ErrorCollector<'_>,
) -> PathBuf {
    let Some(value) = value else { return default };
    let given = value.get_ref();
    if !Path::new(given).is_absolute() || given.contains('\0') {
        problems.report(
            &value.span(),
            format!("{given:?} is not an absolute path; begin it with a slash"),
        );
    }
    PathBuf::from(given)
}
