//! Tests of restarts with the previous agent's routes and cache. Every wait is shorter than the
//! restart time.

use std::fs;

use serde_json::json;

use super::rig::{POOL, WEB, await_established, await_problem, peer, service, sessions};
use super::routers::Router;
use crate::common::{
    AgentSetup, Process, TestAgent, Testbed, TopologyBuilder, local_api_config, wait_for,
};

#[test]
fn peers_without_a_session_lose_their_routes() {
    let hosts = TopologyBuilder::<2>::new();
    let router = Router::bird(
        &hosts.bed,
        &hosts.outside,
        &["192.0.2.1 as 65001", "192.0.2.2 as 65001"],
    );
    service(&hosts.bed, "web", 7, "Cluster");
    let peer = peer("192.0.2.50", 65001, "");
    let setup = AgentSetup {
        more: &format!("{POOL}{peer}"),
        kernel_fallback: "on_exit = 'remove'",
        ..AgentSetup::default()
    };
    let mut cluster = hosts.start([], &setup);
    let [first, second] = &mut cluster.agents;
    router.await_next_hops(&WEB, &[1, 2]);
    await_established(first);

    first.kill();
    let config = fs::read_to_string(&first.file).expect("a file");
    fs::write(&first.file, config.replace(&peer, "")).expect("a file");
    first.start();
    router.await_next_hops(&WEB, &[2]);

    // An exit cannot withdraw from an unreachable router, so `cleanup` must.
    second.kill();
    second.namespace.run("ip route add unreachable 192.0.2.50");
    second.start();
    second.stop();
    second.namespace.run("ip route del unreachable 192.0.2.50");
    assert_eq!(router.next_hops(WEB[0]), [2]);
    second.cleanup();
    router.await_next_hops(&WEB, &[]);
}

/// Starts a stopped agent with an unreachable API server instead of its manifests.
fn start_without_api_server(agent: &TestAgent, bed: &Testbed) -> Process {
    let manifests = format!(
        "[kubernetes]\nmanifests = \"{}\"\n",
        bed.manifests().display()
    );
    let config = fs::read_to_string(&agent.file).expect("a file");
    let servers = local_api_config(bed.directory.path());
    fs::write(&agent.file, config.replace(&manifests, &servers)).expect("a file");
    let mut command = agent.namespace.command(env!("CARGO_BIN_EXE_viaduct"));
    command.args(["run", "--config"]).arg(&agent.file);
    Process::start(command)
}

#[test]
fn without_cache_and_api_server_the_stored_routes_resume() {
    let hosts = TopologyBuilder::<1>::new();
    let router = Router::bird(&hosts.bed, &hosts.outside, &["192.0.2.1 as 65001"]);
    service(&hosts.bed, "web", 7, "Cluster");
    let peer = peer("192.0.2.50", 65001, "graceful_restart = false");
    let keys = format!("{POOL}{peer}[[bgp.advertisements]]\ncommunities = ['1:1']\n");
    let mut cluster = hosts.start_with_keys([], &keys);
    let ([agent], bed) = (&mut cluster.agents, &cluster.bed);
    router.await_next_hops(&WEB, &[1]);
    agent.stop();
    router.await_next_hops(&WEB, &[]);
    let stored = fs::read_to_string(agent.directory.join(format!("{}.bgp", agent.name)));
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").expect("an ID");
    let fixture = include_str!("../compat/version-1-routes.bgp").replace("BOOT_ID", boot_id.trim());
    assert_eq!(stored.expect("a file"), fixture.trim());

    let _waiting = start_without_api_server(agent, bed);
    router.await_next_hops(&WEB, &[1]);
    assert!(router.paths(WEB[1]).contains("(1,1)"));
}

#[test]
fn without_the_nftables_table_only_the_pod_cidrs_resume() {
    let hosts = TopologyBuilder::<1>::new();
    let router = Router::bird(&hosts.bed, &hosts.outside, &["192.0.2.1 as 65001"]);
    service(&hosts.bed, "web", 7, "Cluster");
    let peer = peer("192.0.2.50", 65001, "graceful_restart = false");
    let keys = format!(
        "{POOL}{peer}[[bgp.advertisements]]\npod_cidrs = true\n\
         [[bgp.advertisements]]\nip_address_pools = ['routed']\n"
    );
    let mut cluster = hosts.start_with_keys([], &keys);
    let ([agent], bed) = (&mut cluster.agents, &cluster.bed);
    // The two routes have equal attributes, so one UPDATE has both.
    let prefixes = ["10.244.1.0/24", WEB[0]];
    let is_routed = |prefix: &str| router.paths(prefix).contains("192.0.2.1");
    wait_for("the routes", || prefixes.map(is_routed) == [true; 2]);
    agent.stop();
    wait_for("their removal", || prefixes.map(is_routed) == [false; 2]);
    agent.namespace.run("nft flush ruleset");
    let _waiting = start_without_api_server(agent, bed);
    wait_for("the podCIDR", || is_routed(prefixes[0]));
    assert!(!is_routed(WEB[0]));
}

#[test]
fn without_an_api_server_only_attached_backends_count() {
    let hosts = TopologyBuilder::<1>::new();
    let _router = Router::bird(&hosts.bed, &hosts.outside, &["192.0.2.1 as 65001"]);
    let keys = format!("{POOL}{}", peer("192.0.2.50", 65001, ""));
    let mut cluster = hosts.start_with_keys([(1, "one")], &keys);
    let ([agent], bed) = (&mut cluster.agents, &cluster.bed);
    agent.stop();
    let manifests = format!(
        "[kubernetes]\nmanifests = \"{}\"\n",
        bed.manifests().display()
    );
    let config = fs::read_to_string(&agent.file).expect("a file");
    // With Services or policies, the agent would not finish starting without a cache.
    let config = config.replace("services = true", "policies = false");
    let servers = local_api_config(bed.directory.path());
    fs::write(&agent.file, config.replace(&manifests, &servers)).expect("a file");
    agent.start();
    await_problem(agent, "waits for the cluster's objects");
    assert!(!sessions(agent)[0].established);
    agent.stop();

    // The backends are an attached pod, a pod that is gone, and a `hostNetwork` pod.
    let services = [(1, "10.244.1.2"), (2, "10.244.1.9"), (3, "192.0.2.1")].map(|(n, backend)| {
        format!(
            "---\napiVersion: v1\nkind: Service\nmetadata: {{name: s{n}, namespace: shop}}\n\
             spec: {{type: LoadBalancer, clusterIP: 10.96.0.{n}, externalTrafficPolicy: Local, \
             ports: [{{port: 80}}]}}\nstatus: {{loadBalancer: {{ingress: [{{ip: 203.0.113.{n}}}]}}}}\n\
             ---\napiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\naddressType: IPv4\n\
             metadata: {{name: s{n}, namespace: shop, labels: {{kubernetes.io/service-name: s{n}}}}}\n\
             ports: [{{port: 80}}]\nendpoints: [{{addresses: [{backend}], nodeName: {}}}]\n",
            agent.name
        )
    });
    let nodes = fs::read_to_string(bed.manifests().join("nodes.yaml")).expect("the Nodes");
    let objects =
        viaduct_kubernetes::decode_manifest(&(nodes + &services.concat())).expect("valid");
    let mut lines = vec![json!({"Version": 4})];
    lines.extend(objects.nodes.iter().map(|it| json!({"Node": it})));
    lines.extend(objects.services.iter().map(|it| json!({"Service": it})));
    lines.extend(objects.slices.iter().map(|it| json!({"EndpointSlice": it})));
    lines.push(json!({"At": 1}));
    let cache: String = lines.iter().map(|it| it.to_string() + "\n").collect();
    fs::write(
        bed.directory.path().join(format!("{}.cluster", agent.name)),
        cache,
    )
    .expect("a file");
    agent.start();
    await_established(agent);
    assert_eq!(
        sessions(agent)[0].announced,
        ["203.0.113.1/32", "203.0.113.3/32"]
    );
}
