//! The feature matrix: clusters in which every pair of the values in `axes` meets.
//!
//! `scenario` sends traffic on every path of a `cluster`, and compares the result with the `model`.
//! A new feature adds its axis or its value.
//!
//! | Variable | Effect |
//! |---|---|
//! | `VIADUCT_MATRIX` | The combinations that `matrix::subset` runs, separated by spaces |
//! | `VIADUCT_MATRIX_AGENT` | The path of another `viaduct` binary to test |

mod arrival;
mod axes;
mod cluster;
mod diagnostics;
mod dns;
mod findings;
mod kube_proxy;
mod memif;
mod model;
mod packets;
mod policies;
mod probe;
mod scenario;
mod workers;

use std::collections::BTreeSet;
use std::sync::Mutex;

use self::axes::{Combination, REJECTED, Tunnel};
use self::findings::Findings;
use self::probe::concurrently;
use crate::common::Testbed;

/// The combinations of `./dev test`. Each value occurs at least once.
const SUBSET: [&str; 6] = [
    "tc,encrypted,socket-lb,both-policies,host-port,second-nic,restart,bgp,dns-cache,egress-ip",
    "af-xdp,vxlan4,dsr,ingress-policy,plain-pod,rp-filter-1,backend-replaced,memif,viaduct-dns",
    "tc,native,fast-node-ports,added-policy,big-tcp,forward-drop,kill",
    "af-xdp,vxlan6,dsr,no-policy,one-way-bandwidth,rp-filter-2,kill,bgp",
    "af-xdp,vxlan4,dnat,cilium-policy,wide-ports,no-masquerade,no-event,renamed-dns,host-policy",
    "no-fast-path,vxlan6,kube-proxy,domain-policy,bandwidth,plain-host,restart,dns-cache-on-cluster-ip",
];
const CLUSTERS_AT_ONCE: usize = 2;
const FAILURES_SHOWN: usize = 8;

fn report(combination: Combination, findings: &Findings) {
    let (checks, failures) = (findings.checks, &findings.failures);
    let mut lines = vec![format!(
        "{combination}: {checks} checks, {} failed",
        failures.len()
    )];
    for fault in failures.iter().map(|it| it.fault).collect::<BTreeSet<_>>() {
        let alike: Vec<_> = failures.iter().filter(|it| it.fault == fault).collect();
        let shown = alike.iter().step_by(alike.len().div_ceil(FAILURES_SHOWN));
        lines.extend(shown.map(|it| format!("    {it}")));
    }
    println!("{}", lines.join("\n"));
}

/// Runs the combinations. Panics on a failure, with the smallest combination that shows it if
/// `shrinks` is set.
fn run_all(combinations: &[Combination], shrinks: bool) {
    let waiting = Mutex::new(combinations.iter());
    let next = || waiting.lock().expect("no panic").next();
    let results = concurrently(0..CLUSTERS_AT_ONCE, |_| {
        let results = std::iter::from_fn(next).map(|it| (*it, scenario::run(*it)));
        results
            .inspect(|it| report(it.0, &it.1))
            .collect::<Vec<_>>()
    });
    let results = || results.iter().flatten();
    let checks: usize = results().map(|it| it.1.checks).sum();
    println!(
        "{} combinations, {checks} checks; skipped as rejected: {REJECTED:?}",
        combinations.len()
    );
    if let Some((found, failure)) = results().find_map(|it| Some((it.0, it.1.failures.first()?))) {
        let recurs = |it| (scenario::run(it).failures.iter()).any(|it| it.fault == failure.fault);
        let smallest = found.shrink(|it| shrinks && recurs(it));
        panic!(
            "{found}: {failure}\nthe smallest failing combination that was tried is {smallest}\n\
             rerun it: VIADUCT_MATRIX={smallest} ./dev test matrix::subset"
        );
    }
}

#[test]
fn subset() {
    if let Ok(given) = std::env::var("VIADUCT_MATRIX") {
        let given: Vec<_> = given.split_whitespace().map(Combination::parse).collect();
        run_all(&given, false);
        return;
    }
    let subset = SUBSET.map(Combination::parse);
    assert_eq!(Combination::missing_values(&subset), [""; 0]);
    run_all(&subset, true);
}

#[test]
fn remaining_pairs() {
    run_all(
        &Combination::completing(&SUBSET.map(Combination::parse)),
        true,
    );
}

/// Checks the list of rejected pairs, on the axes that make up the agent's configuration.
#[test]
fn only_the_listed_pairs_are_rejected() {
    let mut bed = Testbed::new();
    let (host, file) = (
        bed.node(1, 1).namespace,
        bed.directory.path().join("node.toml"),
    );
    let with_big_tcp = |it| [it, Combination::parse(&format!("{it},big-tcp"))];
    for combination in Combination::product(3).into_iter().flat_map(with_big_tcp) {
        let setup = combination.agent_setup();
        let mode = setup.attach_mode.expect("a mode").config_lines();
        let encryption = if combination.tunnel() == Tunnel::Encrypted {
            "[encryption]"
        } else {
            ""
        };
        let config = format!(
            "[node]\nname = 'a'\n[underlay]\ninterface = 'eth0'\n{}\n[ebpf]\n{mode}\n\
             [[networks]]\nname = 'default'\nvni = 1\npod_prefixes = ['10.244.1.0/24']\n\
             cluster_prefixes = ['10.244.0.0/16']\n{encryption}\n\
             [kubernetes]\nmanifests = '{}'\n{}\n",
            setup.underlay,
            bed.manifests().display(),
            setup.more
        );
        std::fs::write(&file, config).expect("a file");
        let mut check = host.command(&cluster::program());
        let output = check.args(["check", "--config"]).arg(&file).output();
        let output = output.expect("viaduct runs");
        assert_eq!(
            !output.status.success(),
            combination.is_rejected(),
            "{combination}: {output:?}"
        );
    }
}
