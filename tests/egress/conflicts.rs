//! Two objects that claim one IP: the first holder keeps it.

use serde_json::{Value, json};

use super::rig::{
    FLOATING, KEYS, NAME, NODES, OUTSIDE, POOL, SPARE, await_gateways, await_no_gateway,
    await_problem, await_source, ensure, eventually, label, on_nodes, policy, setup, start,
    with_ip, write_policy,
};
use crate::common::{TestAgent, TopologyBuilder, local_api_config, pod_prefixes, wait_for};

/// Returns a `LoadBalancer` Service that requests `ip`.
fn service(name: &str, host: u8, ip: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service", "metadata": { "name": name, "namespace": "shop" },
        "spec": {
            "type": "LoadBalancer", "clusterIP": format!("10.96.0.{host}"), "loadBalancerIP": ip,
            "ports": [{ "port": 80 }],
        },
    })
}

/// Returns the Services that the agent serves at `ip`.
fn served_at(agent: &TestAgent, ip: &str) -> Vec<String> {
    let all = agent.services().services.into_iter();
    let at = all.filter(|it| it.address == format!("{ip}:80"));
    at.map(|it| it.service).collect()
}

#[test]
fn first_holder_keeps_its_ip_through_edits_and_restarts() {
    let mut cluster = start(TopologyBuilder::<2>::new(), [(1, "app")]);
    let (bed, app) = (&cluster.bed, &cluster.pods[0].namespace);
    let (of_policy, of_service) = (FLOATING[0], SPARE[0]);
    let dated = |mut object: Value, name: &str, year: u16| {
        object["metadata"]["name"] = name.into();
        object["metadata"]["creationTimestamp"] = format!("{year}-01-01T00:00:00Z").into();
        bed.manifest(&format!("{name}.yaml"), &object.to_string());
    };
    label(bed, 1, "other");
    dated(policy(&[with_ip(of_policy)]), NAME, 2002);
    await_source("the policy", app, OUTSIDE[0], of_policy);
    dated(service("", 10, of_service), "web", 2002);
    for agent in &cluster.agents {
        eventually("the Service's IP", || {
            let found = served_at(agent, of_service);
            ensure(found == ["shop/web"], format!("{found:?}"))
        });
    }

    // The latecomers sort first by name and by age, as older objects do after an edit.
    dated(service("", 11, of_policy), "a-service", 2001);
    dated(service("", 12, of_service), "b-service", 2001);
    let rival = |gateway: Value| {
        let mut rival = policy(&[gateway]);
        rival["spec"]["selectors"][0]["podSelector"]["matchLabels"]["app"] = "none".into();
        rival
    };
    dated(rival(with_ip(of_service)), "a-policy", 2001);
    let mut elsewhere = on_nodes("other");
    elsewhere["egressIP"] = of_policy.into();
    dated(rival(elsewhere), "b-policy", 2001);
    for restarts in [false, true] {
        if restarts {
            cluster.agents.iter_mut().for_each(TestAgent::stop);
            cluster.agents.iter_mut().for_each(TestAgent::start);
        }
        for agent in &cluster.agents {
            await_problem(agent, &["a-service", "which is an egress IP"]);
            await_problem(agent, &["b-service", "another Service uses"]);
            await_problem(agent, &["a-policy", "IP of Service shop/web"]);
            await_problem(agent, &["b-policy", "selects other nodes"]);
            assert_eq!(served_at(agent, of_service), ["shop/web"]);
            assert_eq!(served_at(agent, of_policy), [""; 0]);
            await_gateways(bed, agent, &[2, 2]);
        }
        await_source("beside its rivals", app, OUTSIDE[0], of_policy);
    }

    // A refused policy fails closed, until the Service is gone.
    for name in ["a-service", "b-service", "a-policy", "b-policy", NAME] {
        bed.remove_manifest(&format!("{name}.yaml"));
    }
    write_policy(bed, &[with_ip(of_service)]);
    await_problem(&cluster.agents[0], &[NAME, "IP of Service shop/web"]);
    await_no_gateway(&cluster.agents[0], app);
    assert_eq!(served_at(&cluster.agents[0], of_service), ["shop/web"]);
    bed.remove_manifest("web.yaml");
    await_source("the released IP", app, OUTSIDE[0], of_service);
}

#[test]
fn a_status_keeps_its_ip_unless_a_gateway_holds_it() {
    let hosts = TopologyBuilder::<1>::new();
    let (bed, node) = (&hosts.bed, &hosts.nodes[0]);
    let with_status = |name: &str, host: u8, ip: &str| {
        let mut object = service(name, host, ip);
        object["status"] = json!({ "loadBalancer": { "ingress": [{ "ip": ip }] } });
        object
    };
    let ips = NODES[0].map(|it| json!({ "type": "InternalIP", "address": it }));
    let mut api = node.namespace.api_server(&json!({
        "nodes": [{
            "metadata": { "name": bed.node_name(1), "labels": { "role": "gateway" } },
            "spec": { "podCIDRs": pod_prefixes(1) }, "status": { "addresses": ips },
        }],
        "services": [with_status("web", 10, SPARE[0])],
        "ciliumegressgatewaypolicies": [policy(&[with_ip(SPARE[0]), with_ip(FLOATING[0])])],
    }));
    let more = local_api_config(bed.directory.path()) + KEYS + "policies = true\n" + POOL;
    let mut agent = bed.agent_with(node, &[], &[], &setup(&more));
    api.await_event(|it| it["regarding"]["name"] == NAME);
    await_gateways(bed, &agent, &[1]);
    let mut thief = with_status("thief", 11, FLOATING[0]);
    thief["spec"]["loadBalancerClass"] = "example.com/other".into();
    api.apply(&json!({ "services": [thief] }));
    for restarts in [false, true] {
        if restarts {
            agent.stop();
            agent.start();
        }
        await_problem(&agent, &[NAME, "IP of Service shop/web"]);
        await_problem(&agent, &["shop/thief", "egress IP of policy"]);
        assert_eq!(served_at(&agent, SPARE[0]), ["shop/web"]);
        assert_eq!(served_at(&agent, FLOATING[0]), [""; 0]);
    }
}

#[test]
fn an_external_ip_and_an_egress_ip_stay_with_their_first_holder() {
    let hosts = TopologyBuilder::<1>::new();
    let more = format!("{KEYS}external_ips = true\n{POOL}");
    let mut cluster = hosts.start([(1, "app")], &setup(&more));
    let (bed, agent) = (&cluster.bed, &mut cluster.agents[0]);
    let add_service = |name: &str, host: u8, ip: &str| {
        let mut object = service(name, host, ip);
        object["spec"] = json!({
            "clusterIP": format!("10.96.0.{host}"), "externalIPs": [ip], "ports": [{ "port": 80 }],
        });
        bed.manifest(&format!("{name}.yaml"), &object.to_string());
    };
    label(bed, 1, "gateway");
    add_service("web", 10, SPARE[0]);
    wait_for("the external IP", || {
        served_at(agent, SPARE[0]) == ["shop/web"]
    });
    write_policy(bed, &[with_ip(SPARE[0]), with_ip(FLOATING[0])]);
    await_problem(agent, &[NAME, "IP of Service shop/web"]);
    add_service("late", 11, FLOATING[0]);
    for restarts in [false, true] {
        if restarts {
            agent.stop();
            agent.start();
        }
        await_problem(agent, &[NAME, "IP of Service shop/web"]);
        await_problem(agent, &["shop/late", "egress IP of policy"]);
        await_gateways(bed, agent, &[1]);
        assert_eq!(served_at(agent, SPARE[0]), ["shop/web"]);
        assert_eq!(served_at(agent, FLOATING[0]), [""; 0]);
    }
}
