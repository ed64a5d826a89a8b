//! A golden test that renders the nftables ruleset from a configuration and manifests, and compares
//! it with the expected text. It does not use the kernel.

#[path = "../../../tests/golden/file.rs"]
mod file;

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;
use std::sync::Arc;

use viaduct_agent::{HostPort, ruleset};
use viaduct_config::Config;
use viaduct_fib::{POLICY_GENERATIONS, Protocol};

use super::compiled::ClusterCompiler;
use crate::datapath::options::agent_options;
use crate::kubernetes::cluster;
use crate::state::desired::DesiredState;
use crate::state::merge::{MergeResult, RemoteSources};

const OVERLAY_MTU: u32 = 1430;

/// Returns the ruleset of `input/node.toml`, with `more` appended to its `[kubernetes]` table.
fn render(more: &str) -> String {
    let text = fs::read_to_string(file::path("input/node.toml")).unwrap();
    let manifests = file::path("input/manifests");
    let text = format!("{text}manifests = '{}'\n{more}", manifests.display());
    let config = Config::parse(&text, "node.toml").unwrap_or_else(|errors| panic!("{errors}"));
    let cluster = cluster::start(&config).unwrap().expect("a cluster");
    let state = cluster.states.borrow().clone();
    assert_eq!(state.problems, [""; 0]);

    let desired = DesiredState::load(&config);
    let mut options = agent_options(&config);
    let heard = RemoteSources::new(None, Some(&state));
    let merged = MergeResult::new(&desired, options.underlay.addresses, heard);
    assert_eq!(merged.refused, []);
    options.ports = merged.wanted.ports;
    options.routes = Arc::new(merged.wanted.routes);
    options.ports[0].host_ports = host_ports();

    let dns = config.dns.as_ref().map_or(&[][..], |dns| &dns.listen);
    let mut compiled = ClusterCompiler::default();
    let fallback = options.fallback.as_mut().expect("the kernel fallback");
    let services = compiled.services(&config, Some(&state), dns);
    fallback.services = services.map(|it| compiled.service_ruleset(&config, &it));
    let policies = compiled.policies(&desired, Some(&state));
    fallback.policies = policies.map(|it| compiled.policy_ruleset(&config, &it));
    normalize(&ruleset(&options, OVERLAY_MTU).expect("a ruleset"))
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

/// Replaces the session affinity marks in `script` with sequential numbers, in backend order. The
/// real marks come from a hash function that varies with the Rust release.
fn renumber_marks(script: &str) -> String {
    let marks = script.split(", ").filter_map(|element| {
        let (key, backend) = element.split_once(" : ")?;
        let (_, mark) = key.rsplit_once(" . ")?;
        mark.starts_with("0x").then_some((backend, mark))
    });
    let marks: BTreeMap<_, _> = marks.collect();
    let numbered = marks.values().zip(0x8000_0001_u32..);
    numbered.fold(script.to_owned(), |script, (mark, number)| {
        script.replace(mark, &format!("{number:#x}"))
    })
}

/// Makes a ruleset comparable between runs. Sorts the elements of each set and puts them one per
/// line. Also zeroes the policy generation number, which is seeded from the clock.
fn normalize(script: &str) -> String {
    let mut text = String::new();
    for line in renumber_marks(script).lines() {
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
    let ruleset = render("services = true\nexternal_ips = true\n[dns]\n");
    file::assert_golden(&[("cluster.nft", ruleset)]);
}

#[test]
fn nftables_beside_kube_proxy() {
    file::assert_golden(&[("kube-proxy.nft", render(""))]);
}
