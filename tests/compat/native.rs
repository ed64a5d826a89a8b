//! A node that discovered the cluster CIDRs and routes natively restarts without an API server.

use super::agent::CompatAgent;
use super::fixtures::Release;
use super::restart::{assert_cleanup_restores, install_sysctls};
use crate::common::{PYTHON, run_ok, script, wait_for};

pub(super) fn node(release: &Release) {
    let mut agent = CompatAgent::prepare(release, "node-e");
    agent.install("cidrs", release.text("node-e/node-e.cidrs"));
    let originals = install_sysctls(release, &agent);
    let peer = agent.bed.node(6, 1).namespace;
    agent.host.run("ip link set eth0 address 02:00:00:00:00:05");
    peer.run("ip link set eth0 address 02:00:00:00:00:06");
    agent.start();
    agent.assert_reports("routes", &release.json("node-e/reports.json")["routes"]);
    for (family, prefix) in [("-4", "10.244.0.0/16"), ("-6", "fd00:10:244::/48")] {
        let routes = agent.host.run(&format!("ip {family} route"));
        assert!(
            routes.contains(&format!("unreachable {prefix} ")),
            "{routes}"
        );
    }

    let mut replay = peer.command(PYTHON);
    run_ok(
        replay
            .arg(script("old_probes.py"))
            .arg(release.path("node-e/probes.json")),
    );
    wait_for("native routes", || {
        agent.query("status")["native_routes"] == 2
    });

    let annotations = release.json("node-e/annotations.json");
    let node = format!(
        "{{apiVersion: v1, kind: Node, metadata: {{name: e, annotations: {annotations}}}}}"
    );
    let decoded = viaduct_kubernetes::decode_manifest(&node).expect("a Node");
    let cached = viaduct_kubernetes::read_cluster_cache(&release.path("node-e/node-e.cluster"));
    let vtep = &cached.expect("a cache").0.nodes["node-e"].vtep;
    assert!(
        vtep.is_some() && decoded.nodes["e"].vtep == *vtep,
        "{vtep:?}"
    );
    assert_cleanup_restores(&mut agent, &originals);
}
