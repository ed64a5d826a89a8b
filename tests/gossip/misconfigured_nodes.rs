//! Checks that a misconfigured node is not ready, and that the other nodes stay ready.

use std::fs;
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use serde_json::json;
use viaduct_api::encryption::SessionState;
use viaduct_gossip::{
    DatagramCipher, GossipMessage, KeyRing, NodeRecord, RecordContent, RecordVersion, SignedRecord,
    load_or_create_node_key, random, unix_seconds,
};

use crate::common::{
    AgentSetup, CLUSTER, Container, LONG_HEARTBEAT, Node, Runtime, TestAgent, TestAttachMode,
    TestCa, Testbed, VtepAnnotation, run_ok, vtep_mac, wait_for,
};

/// Starts an agent that reads the manifests, and whose readiness does not depend on the CPU load.
fn start(bed: &Testbed, node: &Node, name: u8, gossip: &str) -> TestAgent {
    let manifests = bed.manifests();
    let setup = AgentSetup {
        full_name: Some(&bed.node_name(name)),
        workers: LONG_HEARTBEAT,
        more: &format!(
            "{gossip}[kubernetes]\nmanifests = '{}'\n",
            manifests.display()
        ),
        ..AgentSetup::default()
    };
    bed.agent_with(node, &[], &[], &setup)
}

/// Returns a stopped agent on `node` with the configuration of `original`, in directories of its own.
/// `state` names its gossip state directory.
fn twin_of(bed: &Testbed, node: &Node, original: &TestAgent, state: &str) -> TestAgent {
    let root = bed.directory.path();
    // The agent only provides a `TestAgent` for the node.
    let mut twin = bed.agent_with(node, &[], &[], &AgentSetup::default());
    twin.stop();
    twin.cleanup();
    twin.name.clone_from(&original.name);
    twin.directory = root.join("twin");
    fs::create_dir(&twin.directory).expect("a directory");
    let quoted = |path: &Path| format!("\"{}\"", path.display());
    let text = (fs::read_to_string(&original.file).expect("a configuration"))
        .replace(&quoted(root), &quoted(&twin.directory))
        .replace(&quoted(&bed.state()), &quoted(&root.join(state)))
        .replace(
            &format!("/{}\"\n[[networks]]", bed.id),
            &format!("/{}/twin\"\n[[networks]]", bed.id),
        );
    fs::write(&twin.file, text).expect("written");
    twin
}

/// Starts a twin whose state does not show that it is a copy.
fn start_twin(bed: &Testbed, node: &Node, original: &TestAgent, state: &str) -> TestAgent {
    let mut twin = twin_of(bed, node, original, state);
    let file = format!("{state}/{}.machine", original.name);
    let erase = || fs::remove_file(bed.directory.path().join(&file)).ok();
    erase();
    twin.start();
    // The original may share the directory.
    erase();
    twin
}

fn write_nodes(bed: &Testbed, numbers: &[u8]) {
    let objects = numbers
        .iter()
        .map(|n| bed.dual_stack_node(*n, VtepAnnotation::Viaduct));
    bed.manifest("nodes.yaml", &objects.collect::<Vec<_>>().join("---\n"));
}

/// Waits for a problem that contains `text`, and asserts whether the node is ready with it.
pub(super) fn await_problem(agent: &TestAgent, text: &str, is_ready: bool) {
    wait_for(&format!("{} to report {text:?}", agent.name), || {
        let status = agent.status();
        let problem = status.problems.iter().find(|it| it.text.contains(text));
        if is_ready {
            assert!(problem.is_none_or(|it| !it.not_ready), "{problem:?}");
        }
        problem.is_some_and(|it| it.not_ready != is_ready) && status.ready == is_ready
    });
}

fn restart(agent: &mut TestAgent) {
    agent.stop();
    agent.start();
}

/// Waits until a node that starts next is younger. The age of a node counts whole seconds.
pub(super) fn let_a_second_pass() {
    sleep(Duration::from_millis(1100));
}

#[test]
fn only_the_node_with_the_wrong_ca_is_not_ready() {
    const REJECTS: &str = "rejects this node's record";
    const REJECTED: &str = "this node's record is rejected by";
    let mut bed = Testbed::new();
    let nodes = [1, 2, 3].map(|n| bed.node(n, 1));
    write_nodes(&bed, &[1, 2, 3]);
    let [right, wrong] = ["right", "wrong"].map(|it| TestCa::new(&bed, it));
    let mut first = start(&bed, &nodes[0], 1, &right.self_signing_table(&bed));
    let_a_second_pass();
    let newcomer = start(&bed, &nodes[2], 3, &wrong.self_signing_table(&bed));
    await_problem(&newcomer, REJECTED, false);
    await_problem(&first, REJECTS, true);
    // A cluster of one node stays ready across a restart.
    first.stop();
    first.start();
    await_problem(&first, REJECTS, true);
    // A healthy node that is younger than the misconfigured one has a peer on its side.
    let second = start(&bed, &nodes[1], 2, &right.self_signing_table(&bed));
    wait_for("the youngest node to be ready", || {
        second.problems_text().contains(REJECTS) && second.status().ready
    });
    await_problem(&first, REJECTS, true);
    await_problem(&newcomer, REJECTED, false);
}

#[test]
fn the_younger_node_stays_ready_if_the_older_one_gets_the_wrong_ca() {
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    write_nodes(&bed, &[1, 2]);
    let [right, _] = ["right", "wrong"].map(|it| TestCa::new(&bed, it));
    let mut older = start(&bed, &nodes[0], 1, &right.self_signing_table(&bed));
    let_a_second_pass();
    let younger = start(&bed, &nodes[1], 2, &right.self_signing_table(&bed));
    wait_for("the nodes to trust each other", || {
        younger.peer_state(&older.name) == "answers"
    });
    older.edit_config("/right\"", "/wrong\"");
    for _ in 0..2 {
        restart(&mut older);
        await_problem(&older, "this node's record is rejected by", false);
        await_problem(&younger, "rejects this node's record", true);
    }
}

/// The nodes have only seeds. The first node founds the cluster. Its seed is then itself, or the
/// second node.
#[test]
fn only_the_node_with_the_wrong_cluster_key_is_not_ready() {
    for (first, second, seed) in [(1, 2, 1), (2, 1, 1)] {
        let mut bed = Testbed::new();
        let nodes = [first, second].map(|n| bed.node(n, 1));
        let container = Container::new(&bed.namespace("web"));
        let start = |node, gossip: String| {
            let setup = AgentSetup {
                workers: LONG_HEARTBEAT,
                more: &gossip,
                ..AgentSetup::default()
            };
            bed.agent_with(node, &[], &[], &setup)
        };
        let mut healthy = start(&nodes[0], bed.gossip(first, CLUSTER));
        let_a_second_pass();
        if seed != first {
            healthy.edit_config(&format!(".{first}:7950"), &format!(".{seed}:7950"));
            restart(&mut healthy);
        }
        let mut wrong = start(&nodes[1], bed.gossip(first, (CLUSTER.0, "2e")));
        for restarts in [false, true] {
            if restarts {
                restart(&mut wrong);
                restart(&mut healthy);
            }
            await_problem(&wrong, "uses another cluster key", false);
            wait_for("the first node to drop a datagram", || {
                !healthy.peers().rejected_datagrams.is_empty()
            });
            wait_for("the first node to be ready", || healthy.status().ready);
        }
        Runtime::new(&healthy).add(&container);
    }
}

/// The only seed is down at first, and then has the wrong cluster key.
#[test]
fn a_host_is_not_ready_until_its_first_peer_responds() {
    const WAITS: &str = "until a gossip peer responds";
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let container = Container::new(&bed.namespace("web"));
    let start = |node, key| {
        let setup = AgentSetup {
            workers: LONG_HEARTBEAT,
            more: &bed.gossip(1, (CLUSTER.0, key)),
            ..AgentSetup::default()
        };
        bed.agent_with(node, &[], &[], &setup)
    };
    let host = start(&nodes[1], CLUSTER.1);
    await_problem(&host, WAITS, false);
    let_a_second_pass();
    let mut seed = start(&nodes[0], "2e");
    wait_for("the seed to drop a datagram", || {
        !seed.peers().rejected_datagrams.is_empty()
    });
    await_problem(&host, WAITS, false);
    assert!(!host.problems_text().contains("uses another cluster key"));
    seed.stop();
    let _seed = start(&nodes[0], CLUSTER.1);
    wait_for("the host to be ready", || host.status().ready);
    assert!(!host.routes().routes.is_empty());
    Runtime::new(&host).add(&container);
}

/// The peer's record of the first run is far ahead of the second run's clock.
#[test]
fn a_node_whose_clock_is_behind_announces_its_changes() {
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let first = bed.gossiping_agent(&nodes[0], &[], 1);
    // A record for an unknown name may have any incarnation, so a past run can be simulated.
    let name = bed.node_name(2);
    let key = load_or_create_node_key(&bed.state(), &name).expect("a key");
    let address = SocketAddr::from(([192, 0, 2, 2], 7950));
    let incarnation = unix_seconds() + 90 * 24 * 3600;
    let record = NodeRecord {
        name: name.clone(),
        part: 0,
        version: RecordVersion {
            incarnation,
            change: 1,
        },
        instance: 1,
        started: incarnation,
        certificate: None,
        content: RecordContent::Here {
            gossip: address,
            vteps: vec![address.ip()],
            parts: 1,
            networks: Vec::new(),
        },
    };
    let signed = SignedRecord::new(&record, CLUSTER.0, &key).expect("a record");
    let keys = KeyRing::new(CLUSTER.0, &[[0x1f; 32]]);
    let mut cipher = DatagramCipher::new(keys, random().expect("random bytes"));
    let message = GossipMessage::Records(vec![signed]).to_bytes();
    let socket = (nodes[1].namespace).enter(|| UdpSocket::bind("192.0.2.2:0").expect("a socket"));
    wait_for("the earlier run to be known", || {
        let sent = socket.send_to(&cipher.encrypt(&message), "192.0.2.1:7950");
        sent.is_ok() && !first.peer_state(&name).is_empty()
    });
    let second = bed.gossiping_agent(&nodes[1], &[], 1);
    first.await_routes(&[2]);
    second.await_routes(&[1]);
    wait_for("the node to be a live member", || {
        first.peer_state(&name) == "answers" && second.status().ready
    });
}

/// Every node has the CA key, so only the Node object tells the real node from the impostor.
#[test]
fn a_machine_with_another_nodes_name_gets_none_of_its_routes() {
    let mut bed = Testbed::new();
    let nodes = [1, 2, 3].map(|n| bed.node(n, 1));
    write_nodes(&bed, &[1, 2]);
    let ca = TestCa::new(&bed, "ca");
    let mut observer = start(&bed, &nodes[0], 1, &ca.self_signing_table(&bed));
    let mut owner = start(&bed, &nodes[1], 2, &ca.self_signing_table(&bed));
    let_a_second_pass();
    let impostor = start_twin(&bed, &nodes[2], &owner, "other-state");
    await_problem(
        &impostor,
        "its Node object does not list the address",
        false,
    );
    let check = |observer: &TestAgent, owner: &TestAgent| {
        wait_for("the real node to be a member", || {
            observer.peer_state(&owner.name) == "answers" && owner.status().ready
        });
        wait_for("the impostor to be rejected", || {
            (observer.peers().rejected_records).contains_key("other-address")
        });
        observer.await_routes(&[2]);
        let routes = observer.routes().routes;
        assert!(routes.iter().all(|it| it.vtep == "192.0.2.2"), "{routes:?}");
    };
    check(&observer, &owner);
    // After these restarts, the impostor is there first.
    owner.stop();
    observer.stop();
    observer.start();
    wait_for("the impostor to return", || {
        !observer.peers().rejected_records.is_empty()
    });
    owner.start();
    check(&observer, &owner);
}

#[test]
fn a_host_that_has_lost_its_prefix_assigns_no_addresses() {
    const LOST: &str = "first, so other nodes route it to";
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    // The later claimant's name sorts first.
    let mut holder = bed.gossiping_agent(&nodes[1], &[], 1);
    let_a_second_pass();
    let mut loser = bed.gossiping_agent(&nodes[0], &[], 2);
    let set_prefix = |agent: &mut TestAgent, from: u8, to: u8| {
        agent.stop();
        agent.edit_config(&format!("10.244.{from}.0/24"), &format!("10.244.{to}.0/24"));
        agent.start();
    };
    set_prefix(&mut loser, 1, 2);
    let container = Container::new(&bed.namespace("late"));
    for restarts in [false, true] {
        if restarts {
            restart(&mut holder);
            restart(&mut loser);
        }
        await_problem(&loser, LOST, false);
        let runtime = Runtime::new(&loser);
        let asking = runtime.with(json!({ "runtimeConfig": { "ips": ["10.244.2.9/24"] } }));
        for (runtime, verb) in [(&runtime, "ADD"), (&asking, "ADD"), (&runtime, "STATUS")] {
            let (_, why) = runtime.call(verb, &container).failed();
            assert!(why.contains(LOST), "{verb}: {why}");
        }
    }
    wait_for("the holder to be ready", || holder.status().ready);
    Runtime::new(&holder).add(&Container::new(&bed.namespace("first")));
    set_prefix(&mut loser, 2, 1);
    Runtime::new(&loser).add(&container);
}

/// The first host is one of the seeds, and the other seed is down. The new host is behind a firewall.
#[test]
fn a_new_host_assigns_no_address_until_it_has_heard_its_peers() {
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let [early, late, alone] =
        ["early", "late", "alone"].map(|it| Container::new(&bed.namespace(it)));
    let gossip = bed
        .gossip(9, CLUSTER)
        .replace(":7950\"]", ":7950\", \"192.0.2.2:7950\"]");
    let setup = AgentSetup {
        more: &gossip,
        ..AgentSetup::default()
    };
    let host = &nodes[0].namespace;
    run_ok(host.command("nft").arg(
        "add table inet cut; add chain inet cut in { type filter hook input priority 0; }; \
         add rule inet cut in udp dport 7950 drop",
    ));
    let [mut holder, mut newcomer] = [1, 0].map(|n| bed.agent_with(&nodes[n], &[], &[], &setup));
    let_a_second_pass();
    newcomer.edit_config("10.244.1.0/24", "10.244.2.0/24");
    // The second restart finds the prefix in `NODE.claims`.
    for _ in 0..2 {
        restart(&mut newcomer);
    }
    Runtime::new(&holder).add(&early);
    let (_, why) = Runtime::new(&newcomer).call("ADD", &late).failed();
    assert!(why.contains("no gossip peer responds"), "{why}");
    let (_, status) = newcomer.command("status");
    assert!(status.contains("assigns no addresses"), "{status}");
    host.run("nft delete table inet cut");
    let (_, why) = Runtime::new(&newcomer).call("ADD", &late).failed();
    assert!(why.contains("first, so other nodes route it to"), "{why}");

    // With a prefix that it has checked, the host needs no peer.
    newcomer.edit_config("10.244.2.0/24", "10.244.1.0/24");
    restart(&mut newcomer);
    Runtime::new(&newcomer).add(&late);
    holder.stop();
    restart(&mut newcomer);
    Runtime::new(&newcomer).add(&alone);
}

/// The second machine has a copy of the first one's key, or a key of its own, which it may certify
/// itself.
#[test]
fn the_first_machine_keeps_its_name() {
    const OTHER_KEY: &str = "a different key for the name";
    for (state, has_ca, problem, [first, later]) in [
        ("state", false, "has the same name as this one", [2, 3]),
        ("other-state", false, OTHER_KEY, [3, 2]),
        ("other-state", true, OTHER_KEY, [2, 3]),
    ] {
        let mut bed = Testbed::new();
        let nodes = [1, first, later].map(|n| bed.node(n, 1));
        let gossip = if has_ca {
            TestCa::new(&bed, "ca").self_signing_table(&bed) + "peers = ['192.0.2.1']\n"
        } else {
            bed.gossip(1, CLUSTER)
        };
        let setup = AgentSetup {
            more: &gossip,
            ..AgentSetup::default()
        };
        let [observer, mut owner] = [0, 1].map(|n| bed.agent_with(&nodes[n], &[], &[], &setup));
        observer.await_routes(&[first]);
        let_a_second_pass();
        let twin = start_twin(&bed, &nodes[2], &owner, state);
        if state == "state" {
            let container = Container::new(&bed.namespace("cloned"));
            let (_, why) = Runtime::new(&twin).call("ADD", &container).failed();
            assert!(why.contains(problem), "{why}");
        }
        let vtep = format!("192.0.2.{first}");
        for restarts in [false, true] {
            if restarts {
                restart(&mut owner);
            }
            await_problem(&twin, problem, false);
            wait_for("the name to stay with the first machine", || {
                let routes = observer.routes().routes;
                routes.len() == 2
                    && routes.iter().all(|it| it.vtep == vtep)
                    && observer.peer_state(&owner.name) == "answers"
                    && owner.status().ready
            });
        }
    }
}

#[test]
fn a_copied_disk_takes_no_routes_from_a_stopped_agent() {
    let mut bed = Testbed::new();
    let nodes = [1, 2, 3].map(|n| bed.node(n, 1));
    let [observer, mut owner] = [0, 1].map(|n| bed.gossiping_agent(&nodes[n], &[], 1));
    observer.await_routes(&[2]);
    owner.stop();
    let twin = twin_of(&bed, &nodes[2], &owner, "state");
    let mut run = nodes[2].namespace.command("timeout");
    run.args(["30", env!("CARGO_BIN_EXE_viaduct"), "run", "--config"]);
    let output = run.arg(&twin.file).output().expect("it runs");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("copied from the machine"), "{error}");
    assert_eq!(output.status.code(), Some(1));

    // The original itself can get another address.
    let host = &nodes[1].namespace;
    host.run("ip address flush dev eth0 scope global");
    host.run("ip address add 192.0.2.9/24 dev eth0");
    owner.start();
    wait_for("routes to the new address", || {
        let routes = observer.routes().routes;
        assert!(routes.iter().all(|it| it.vtep != "192.0.2.3"));
        routes.iter().any(|it| it.vtep == "192.0.2.9")
    });
}

#[test]
fn a_late_underlay_shows_whether_a_disk_is_a_copy() {
    let mut bed = Testbed::new();
    let nodes = [1, 2, 3].map(|n| bed.node(n, 1));
    let [observer, mut owner] = [0, 1].map(|n| bed.gossiping_agent(&nodes[n], &[], 1));
    observer.await_routes(&[2]);
    owner.stop();
    let mut twin = twin_of(&bed, &nodes[2], &owner, "state");
    nodes[2].namespace.run("ip link delete eth0");
    twin.start();
    nodes[2].plug();
    wait_for("the copy's exit", || {
        twin.log().contains("copied from the machine")
    });
    let routes = observer.routes().routes;
    assert!(routes.iter().all(|it| it.vtep == "192.0.2.2"), "{routes:?}");

    nodes[1].namespace.run("ip link delete eth0");
    owner.start();
    nodes[1].plug();
    wait_for("the original", || owner.status().ready);
}

#[test]
fn the_original_gets_its_routes_back_from_a_clone() {
    let mut bed = Testbed::new();
    let nodes = [1, 2, 3].map(|n| bed.node(n, 1));
    let [observer, mut owner] = [0, 1].map(|n| bed.gossiping_agent(&nodes[n], &[], 1));
    let await_vtep = |vtep: &str| {
        wait_for(&format!("routes via {vtep}"), || {
            let routes = observer.routes().routes;
            routes.len() == 2 && routes.iter().all(|it| it.vtep == vtep)
        });
    };
    await_vtep("192.0.2.2");
    let records = bed.state().join(format!("{}.records", owner.name));
    wait_for("the record cache", || records.exists());
    owner.stop();
    let mut copy = std::process::Command::new("cp");
    run_ok(
        copy.arg("-a")
            .arg(bed.state())
            .arg(bed.directory.path().join("copy")),
    );
    let twin = start_twin(&bed, &nodes[2], &owner, "copy");
    await_vtep("192.0.2.3");
    let_a_second_pass();
    owner.start();
    await_problem(&twin, "has the same name as this one", false);
    await_vtep("192.0.2.2");
    wait_for("the original to be ready", || owner.status().ready);
}

/// The clone has the original's WireGuard key, so its sessions would replace the original's.
#[test]
fn a_clone_stops_its_wireguard_handshakes() {
    let mut bed = Testbed::new();
    let nodes = [1, 2, 3].map(|n| bed.node(n, 1));
    let pod = bed.pod(&nodes[0], "web", 2);
    let keys = bed.directory.path().display();
    let setup = AgentSetup {
        attach_mode: Some(TestAttachMode::FastPath),
        more: &format!("{}[encryption]\nstate = '{keys}'\n", bed.gossip(1, CLUSTER)),
        ..AgentSetup::default()
    };
    let observer = bed.agent_with(&nodes[0], &[&pod], &[], &setup);
    let owner = bed.agent_with(&nodes[1], &[], &[], &setup);
    observer.await_routes(&[2]);
    let_a_second_pass();
    let twin = start_twin(&bed, &nodes[2], &owner, "state");
    await_problem(&twin, "has the same name as this one", false);
    twin.await_routes(&[1]);
    // With a WireGuard peer, these packets would start a handshake that stays unanswered.
    let mut ping = nodes[2].namespace.command("ping");
    let sent = ping.args(["-c3", "-W1", &pod.v4()]).output();
    assert!(!sent.expect("ping runs").status.success());
    wait_for("the clone to attempt no handshake", || {
        let mut sessions = twin
            .peers()
            .peers
            .into_iter()
            .filter_map(|it| it.encryption);
        sessions.any(|it| it.state == SessionState::Idle)
    });
    nodes[1].namespace.await_ping(&pod.v4());
}

#[test]
fn an_older_node_takes_no_vtep_mac() {
    let mut bed = Testbed::new();
    let nodes = [1, 2, 3].map(|n| bed.node(n, 1));
    let [observer, mut older] = [0, 1].map(|n| bed.gossiping_agent(&nodes[n], &[], 1));
    let_a_second_pass();
    let mut holder = bed.gossiping_agent(&nodes[2], &[], 1);
    let await_mac = |node: u8, mac: u8| {
        wait_for(&format!("node {node} to have MAC {mac}"), || {
            let mut routes = observer.routes().routes.into_iter();
            routes.any(|it| it.vtep == format!("192.0.2.{node}") && it.vtep_mac == vtep_mac(mac))
        });
    };
    await_mac(3, 3);
    older.edit_config(&vtep_mac(2), &vtep_mac(3));
    for holder_restarts in [false, true] {
        restart(&mut older);
        if holder_restarts {
            restart(&mut holder);
        }
        await_problem(&older, "had it first", false);
        await_mac(3, 3);
        assert!(!holder.problems_text().contains("had it first"));
    }
    // The nodes complete a swap.
    holder.edit_config(&vtep_mac(3), &vtep_mac(2));
    restart(&mut holder);
    await_mac(3, 2);
    await_mac(2, 3);
}

#[test]
fn the_later_node_with_a_vtep_mac_is_not_ready() {
    for (early, late) in [(1, 2), (2, 1)] {
        let mut bed = Testbed::new();
        let nodes = [early, late].map(|n| bed.node(n, 1));
        let mut holder = bed.gossiping_agent(&nodes[0], &[], late);
        let_a_second_pass();
        let mut loser = bed.gossiping_agent(&nodes[1], &[], early);
        loser.edit_config(&vtep_mac(late), &vtep_mac(early));
        // The node starts like one that has always had this MAC.
        loser.stop();
        fs::remove_file(bed.state().join(format!("{}.macs", loser.name))).expect("removed");
        loser.start();
        for holder_restarts in [false, true] {
            restart(&mut loser);
            if holder_restarts {
                restart(&mut holder);
            }
            await_problem(&loser, "had it first", false);
            wait_for("the holder to report the conflict", || {
                holder.problems_text().contains("it is this node's own")
            });
            assert!(!holder.problems_text().contains("had it first"));
        }
    }
}
