//! Golden tests that build the nftables table from a configuration and manifests, and compare it
//! with the expected text. One more test checks that the kernel gets what that text says.

#[path = "../../../../tests/golden/file.rs"]
mod file;
#[path = "../../../../tests/common/needs.rs"]
mod needs;

use std::collections::BTreeSet;
use std::fmt::Write;
use std::fs;
use std::net::IpAddr;
use std::process::Command;
use std::sync::Arc;
use std::time::Instant;

use nix::sched::{CloneFlags, unshare};
use viaduct_config::{Config, RateConfig};
use viaduct_encap::MacAddr;
use viaduct_fib::POLICY_GENERATIONS;
use viaduct_ir::{Protocol, RuleDrop};
use viaduct_model::ObjectName;
use viaduct_model::cilium::{CiliumPolicy, CiliumSpec, HostSpec};
use viaduct_nftables::{Table, TableWriter};
use viaduct_reconciler::egress::{EgressPlan, Exit, Exits};
use viaduct_reconciler::{AgentOptions, HostPort, ruleset};

use super::inputs::Inputs;
use super::tests::{read_cluster, start};
use crate::datapath::options::agent_options;
use crate::state::desired::DesiredState;

const OVERLAY_MTU: u32 = 1430;
const EVERYTHING: &str = "services = true\nexternal_ips = true\n[dns]\n";

/// Returns the ruleset of `input/node.toml`, with `more` appended to its `[kubernetes]` table.
fn table(more: &str) -> Table {
    ruleset(&options(more), OVERLAY_MTU).expect("a ruleset")
}

fn options(more: &str) -> AgentOptions {
    let text = fs::read_to_string(file::path("input/node.toml")).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let text = text.replace("/DIRECTORY", directory.path().to_str().unwrap());
    let manifests = file::path("input/manifests");
    let text = format!("{text}manifests = '{}'\n{more}", manifests.display());
    let config = Config::parse(&text, "node.toml").unwrap_or_else(|errors| panic!("{errors}"));
    let mut state = read_cluster(&config);
    if config.host_policies {
        let name = ObjectName {
            namespace: "".into(),
            name: "nodes".into(),
        };
        let all = &mut Arc::make_mut(&mut state.cluster).cilium.clusterwide;
        all.insert(name, Arc::new(host_policy()));
    }

    let mut options = agent_options(&config);
    let mut inputs = Inputs::new(DesiredState::load(&config), options.underlay.addresses);
    inputs.cluster = Some(state);
    inputs.dns = config.dns.iter().flat_map(|it| it.listen.clone()).collect();
    assert_eq!(start(inputs, &mut options).installed.merged.refused, []);
    options.interfaces[0].host_ports = host_ports();
    options
}

/// Returns a policy that isolates every node in both directions.
fn host_policy() -> CiliumPolicy {
    let mut spec = HostSpec::default();
    (spec.ingress.isolates, spec.egress.isolates) = (true, true);
    CiliumPolicy {
        specs: vec![CiliumSpec::default()],
        host_specs: vec![spec],
        ..CiliumPolicy::default()
    }
}

/// Like [`table`], with a host policy, and with each kind of egress exit in both families.
fn table_with_egress_and_hosts() -> Table {
    let keys = "cilium_policies = true\nhost_policies = true\negress_gateways = true\n";
    let mut options = options(&format!("{keys}{EVERYTHING}"));
    let ip = |text: &str| text.parse::<IpAddr>().unwrap();
    let mut plan = EgressPlan::default();
    for (pod, network) in [
        ("10.244.1.2", "203.0.113."),
        ("fd00:10:244:1::2", "fd00:113::"),
    ] {
        let host = |n: u8| ip(&format!("{network}{n}"));
        let exits = [(1, Exit::Tunnel(1)), (11, Exit::Snat(2)), (21, Exit::Drop)];
        let exits = exits.map(|(n, exit)| (host(n), host(n + 5), exit));
        plan.pods.insert(ip(pod), Exits::from(exits));
        plan.api_servers.insert(host(60));
        plan.held.insert(host(200));
    }
    let addresses = plan.held.iter().copied().collect();
    plan.served
        .insert(2, (MacAddr([3, 0, 0, 0, 0, 2]), addresses));
    options.fallback.as_mut().unwrap().egress = Some(Arc::new(plan));
    ruleset(&options, OVERLAY_MTU).expect("a ruleset")
}

/// Returns the test's `hostPort` mappings. They are built here because only a CNI request can
/// specify them.
fn host_ports() -> Vec<HostPort> {
    let mappings = [
        (Protocol::Tcp, None, 8000),
        (Protocol::Udp, Some("192.0.2.1"), 8001),
        (Protocol::Sctp, Some("fd00:99::1"), 8002),
    ];
    let host_port = |(protocol, host, port): (_, Option<&str>, _)| HostPort {
        protocol,
        host: host.map(|it| it.parse().unwrap()),
        port,
        to: 8080,
    };
    mappings.map(host_port).into()
}

/// Makes a ruleset comparable between runs. Sorts the elements of each set and puts them one per
/// line. Also zeroes the policy generation number, which is seeded from the clock.
fn normalize(script: &str) -> String {
    let mut text = String::new();
    for line in script.lines() {
        let elements = line.split_once(" { ");
        let Some((head, elements)) = elements.filter(|_| line.starts_with("add element")) else {
            writeln!(text, "{line}").unwrap();
            continue;
        };
        writeln!(text, "{head} {{").unwrap();
        let mut elements: Vec<_> = elements.trim_end_matches(", }").split(", ").collect();
        elements.sort_unstable();
        for element in elements {
            if head.ends_with(" permitted") {
                let (protocol, mark) = element.split_once(" : 0x").unwrap();
                let mark = u32::from_str_radix(mark, 16).unwrap() & !(POLICY_GENERATIONS - 1);
                writeln!(text, "  {protocol} : {mark:#010x},").unwrap();
            } else {
                writeln!(text, "  {element},").unwrap();
            }
        }
        text += "}\n";
    }
    text
}

#[test]
fn nftables_with_services_and_policies() {
    let ruleset = normalize(&table(EVERYTHING).script());
    file::assert_golden(&[("cluster.nft", ruleset)]);
}

#[test]
fn nftables_beside_kube_proxy() {
    file::assert_golden(&[("kube-proxy.nft", normalize(&table("").script()))]);
}

/// Like [`table`], with the features that the input files leave out: encryption, a source grant, a
/// failed bandwidth limit, a pod on the SNAT address, a routed pool, and the DNS proxy.
fn table_with_rare_rules(more: &str) -> Table {
    let mut options = options(&format!("cilium_policies = true\n{more}[encryption]\n"));
    for pod in options.interfaces.iter_mut().filter(|it| it.network == 0) {
        pod.granted_sources.push("203.0.113.0/24".parse().unwrap());
        pod.endpoint.addresses.push([10, 244, 1, 1].into());
        pod.endpoint.egress = Some(RateConfig {
            bits_per_second: 1 << 20,
            burst_bits: 1 << 20,
        });
    }
    let fallback = options.fallback.as_mut().unwrap();
    fallback.routed_prefixes = vec!["198.51.100.0/24".parse().unwrap()];
    let rules = fallback.policies.as_mut();
    let policies = Arc::make_mut(&mut Arc::make_mut(rules.unwrap()).policies);
    let proxy = Arc::make_mut(policies.dns_proxy.get_or_insert_default());
    proxy.listen = vec!["10.244.1.0:18053".parse().unwrap()];
    ruleset(&options, OVERLAY_MTU).expect("a ruleset")
}

/// `viaduct drops` finds a policy's denials by their chain, and all other drops by their comment.
#[test]
fn every_drop_rule_has_a_counter_and_a_reason() {
    let tables = [
        table(""),
        table(&format!("fast_node_ports = true\n{EVERYTHING}")),
        table_with_rare_rules("policies = true\n"),
        table_with_rare_rules(EVERYTHING),
        table_with_egress_and_hosts(),
    ];
    let mut unused: BTreeSet<_> = RuleDrop::ALL.iter().copied().collect();
    let mut is_policy_chain = false;
    for line in tables.map(|it| it.script()).concat().lines() {
        if let Some(name) = line.trim().strip_prefix("chain ") {
            is_policy_chain = name.starts_with("policy_") || name.starts_with("reply_");
        }
        let (rule, comment) = line.split_once(" comment ").unwrap_or((line, ""));
        let has = |word| rule.split([' ', ',', ';']).any(|it| it == word);
        if has("drop") || has("reject") {
            assert!(has("counter"), "no counter: {line}");
            let reason = RuleDrop::from_label(comment.trim_matches('"'));
            // A policy chain's counters are denials, except this one.
            assert_ne!(
                reason.is_some(),
                is_policy_chain && reason != Some(RuleDrop::RulesLoading),
                "needs one reason: {line}"
            );
            unused.retain(|it| Some(*it) != reason);
        }
    }
    assert!(unused.is_empty(), "no table has rules for {unused:?}");
}

/// Runs `load` in a new network namespace, and returns `nft`'s listing of the resulting ruleset.
/// The listing omits counters and expiry times.
fn listing_after(load: impl FnOnce() + Send) -> String {
    needs::root();
    let thread = || {
        unshare(CloneFlags::CLONE_NEWNET).expect("a network namespace");
        load();
        // This element expires after a second.
        nft(&["flush set inet viaduct dns_alive"]);
        with_decimal_ports(&nft(&["-s", "list", "ruleset"]))
    };
    std::thread::scope(|scope| scope.spawn(thread).join().unwrap())
}

/// Repairs the ports that `nft` 1.0.6 lists as `0x50 [invalid type]` in rules that it loaded itself.
fn with_decimal_ports(listing: &str) -> String {
    let repair = |part: &str| {
        let (before, digits) = part.strip_suffix(" [invalid type]")?.rsplit_once("0x")?;
        Some(format!("{before}{}", u16::from_str_radix(digits, 16).ok()?))
    };
    let parts = listing.split_inclusive("[invalid type]");
    parts.map(|it| repair(it).unwrap_or(it.into())).collect()
}

fn nft(arguments: &[&str]) -> String {
    let output = Command::new("nft").args(arguments).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && errors.is_empty(), "{errors}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn nft_lists_the_same_rules_from_netlink_as_from_the_text() {
    assert_same_listing(&table(EVERYTHING));
    assert_same_listing(&table(&format!("fast_node_ports = true\n{EVERYTHING}")));
}

#[test]
fn nft_lists_and_reloads_the_egress_and_host_chains() {
    let table = table_with_egress_and_hosts();
    let script = table.script();
    for chain in ["egress_out", "policy_host_in", "to_nodes_mark"] {
        assert!(script.contains(chain), "no chain {chain}");
    }
    assert_same_listing(&table);
}

fn assert_same_listing(table: &Table) {
    let from_netlink = listing_after(|| {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().build().unwrap().block_on(async {
            let mut writer = TableWriter::open(viaduct_nftables::LiveSets::default());
            writer.set_desired(table.clone(), Instant::now());
            let event = writer.next().await;
            writer.handle_event(event);
            assert_eq!(writer.write_error(), None);
        });
    });
    // The listing itself must load too, because operators save and restore it.
    for script in [table.script(), from_netlink.clone()] {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, script).unwrap();
        let from_text = listing_after(|| drop(nft(&["-f", file.path().to_str().unwrap()])));
        let mut lines = from_netlink.lines().zip(from_text.lines());
        assert_eq!(lines.find(|(one, other)| one != other), None);
        assert_eq!(from_netlink.len(), from_text.len());
    }
}
