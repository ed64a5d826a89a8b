//! Checks that a delegated address, a load-balancer lease, a WireGuard key and a VTEP MAC stay with
//! their first holder.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use super::misconfigured_nodes::{await_problem, let_a_second_pass};
use crate::common::{AgentSetup, CLUSTER, TestAgent, TestAttachMode, Testbed, vtep_mac, wait_for};

/// Both nodes configure a moved pod with the address that node 1 delegates to one of them.
#[test]
fn a_delegated_address_stays_with_its_node_across_restarts() {
    for (holder, rival) in [(1, 2), (2, 1)] {
        let mut bed = Testbed::new();
        let nodes = [1, 2, 3, 4].map(|n| bed.node(n, 1));
        let mut agents = nodes.each_ref().map(|it| bed.gossiping_agent(it, &[], 1));
        let delegation = format!(
            "[[delegations]]\nprefix = '10.244.1.9/32'\nnode = '{}'\n",
            agents[holder].name
        );
        agents[0].reload(|text| text + &delegation);
        let pod = "[[pods]]\ninterface = 'veth-mov'\nmoved = true\naddresses = ['10.244.1.9']\n";
        // Node 2 claims first, whether or not it is the holder.
        for claimant in [1, 2] {
            agents[claimant].reload(|text| text + pod);
        }
        let vtep = format!("192.0.2.{}", nodes[holder].n);
        let is_refused = |agent: &TestAgent| agent.problems_text().contains("10.244.1.9 of pod");
        for restarted in [None, Some(rival), Some(holder), Some(0), Some(3)] {
            if let Some(n) = restarted {
                agents[n].kill();
                agents[n].start();
            }
            for n in [0, rival, 3] {
                wait_for(&format!("agent {n} to route via {vtep}"), || {
                    let mut routes = agents[n].routes().routes.into_iter();
                    routes.any(|it| it.prefix == "10.244.1.9/32" && it.vtep == vtep)
                });
            }
            wait_for("only the rival's pod to be refused", || {
                is_refused(&agents[rival]) && !is_refused(&agents[holder])
            });
        }
    }
}

/// Returns the Services that `agent` serves at the pool's only IP.
fn served(agent: &TestAgent) -> Vec<String> {
    let frontends = agent.services().services.into_iter();
    let at_ip = frontends.filter(|it| it.address.starts_with("192.0.2.100:"));
    at_ip.map(|it| it.service).collect()
}

/// A node that starts with both Services, and without leases, must learn the holder by gossip.
#[test]
fn a_lease_stays_with_its_service_on_later_and_restarted_nodes() {
    for (holder, rival, [first, later]) in
        [('a', 'z', [1, 2]), ('z', 'a', [1, 2]), ('z', 'a', [2, 1])]
    {
        let mut bed = Testbed::new();
        let nodes = [first, later].map(|n| bed.node(n, 1));
        let more = format!(
            "{}[kubernetes]\nmanifests = '{}'\nservices = true\n[load_balancer]\n\
             [[load_balancer.pools]]\nname = 'one'\naddresses = ['192.0.2.100/32']\n",
            bed.gossip(first, CLUSTER),
            bed.manifests().display()
        );
        let setup = AgentSetup {
            more: &more,
            ..AgentSetup::default()
        };
        let add = |name: char| {
            let service = format!(
                "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}, namespace: shop}}\n\
                 spec: {{type: LoadBalancer, clusterIP: 10.96.1.{}, loadBalancerIP: 192.0.2.100, \
                 ports: [{{port: 80}}]}}\n",
                u32::from(name)
            );
            bed.manifest(&format!("{name}.yaml"), &service);
        };
        let expected = [format!("shop/{holder}")];
        add(holder);
        let old = bed.agent_with(&nodes[0], &[], &[], &setup);
        wait_for("the first lease", || served(&old) == expected);
        add(rival);
        wait_for("the rival to lack an IP", || {
            old.problems_text()
                .contains("1 of 2 LoadBalancer Services lack")
        });
        let new = bed.agent_with(&nodes[1], &[], &[], &setup);
        let mut agents = [old, new];
        let check = |agents: &[TestAgent; 2], stayed: usize| {
            agents[stayed].await_routes(&[nodes[1 - stayed].n]);
            wait_for("both nodes to serve the holder", || {
                assert_eq!(served(&agents[stayed]), expected);
                served(&agents[1 - stayed]) == expected
            });
        };
        check(&agents, 0);
        for (restarted, loses_leases) in [(0, false), (1, false), (0, true), (1, true)] {
            agents[restarted].kill();
            if loses_leases {
                let file = format!("{}.leases", agents[restarted].name);
                fs::remove_file(bed.state().join(file)).expect("removed");
            }
            agents[restarted].start();
            check(&agents, 1 - restarted);
        }
    }
}

/// Node 1 copies the key of node 3, and node 2 its MAC. Both are older, and hold nothing back. Each
/// is the witness against the other.
#[test]
fn a_late_observer_leaves_a_key_and_a_mac_with_their_holder() {
    let mut bed = Testbed::new();
    let nodes = [1, 2, 3, 4].map(|n| bed.node(n, 1));
    let keys = bed.directory.path();
    let encryption = format!("[encryption]\nstate = '{}'\n", keys.display());
    let setup = AgentSetup {
        attach_mode: Some(TestAttachMode::FastPath),
        more: &(bed.gossip(1, CLUSTER) + &encryption),
        ..AgentSetup::default()
    };
    let start = |n: usize| bed.agent_with(&nodes[n], &[], &[], &setup);
    let mut copiers = [0, 1].map(start);
    let_a_second_pass();
    let holder = start(2);
    holder.await_routes(&[1, 2]);
    // A node's own claims count as seen after 8 seconds.
    sleep(Duration::from_secs(10));
    let key_file = |agent: &TestAgent| keys.join(format!("{}.wireguard", agent.name));
    fs::copy(key_file(&holder), key_file(&copiers[0])).expect("copied");
    copiers[1].edit_config(&vtep_mac(2), &vtep_mac(3));
    for copier in &mut copiers {
        copier.stop();
        fs::remove_file(bed.state().join(format!("{}.macs", copier.name))).expect("removed");
        copier.start();
    }
    wait_for("the holder to see both copies", || {
        let problems = holder.problems_text();
        problems.contains("same key as this node") && problems.contains("this node's own")
    });
    let mut observer = start(3);
    for loses_records in [false, true] {
        if loses_records {
            observer.stop();
            // The observer may not have written its cache yet.
            let _ = fs::remove_file(bed.state().join(format!("{}.records", observer.name)));
            observer.start();
        }
        observer.await_routes(&[1, 3]);
        wait_for("the copied key to be refused", || {
            (observer.problems_text()).contains(&format!("the same key as {}", holder.name))
        });
    }
    await_problem(&copiers[1], "had it first", false);
    assert!(!holder.problems_text().contains("had it first"));
}
