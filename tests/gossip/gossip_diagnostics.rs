//! Checks that gossip failures are reported, each with its fix.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use crate::common::{TestAgent, Testbed, wait_for};

/// Returns the text and the fix of each problem that `peers` reports, joined by newlines.
pub(crate) fn problems(agent: &TestAgent) -> String {
    let problems = agent.peers().problems.into_iter();
    let lines = problems.flat_map(|it| [Some(it.text), it.fix]);
    lines.flatten().collect::<Vec<_>>().join("\n")
}

/// Waits until the problems in the agent's JSON reply to `peers` contain all of `words`. Then
/// asserts that the text output of `viaduct peers` contains them too.
fn await_problem(agent: &TestAgent, words: &[&str]) {
    let mut reported = String::new();
    let what = format!("{} to report {words:?}", agent.name);
    wait_for(&what, || {
        reported = problems(agent);
        words.iter().all(|word| reported.contains(word))
    });
    let (_, text) = agent.command("peers");
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(words.iter().all(|word| text.contains(word)), "{text}");
}

#[test]
fn one_way_connectivity_is_reported_on_both_nodes() {
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let b = &nodes[1].namespace;
    for words in [
        "add table inet cut",
        "add chain inet cut in { type filter hook input priority 0; }",
        "add rule inet cut in ip saddr 192.0.2.1 udp dport 7950 drop",
    ] {
        let done = b.command("nft").arg(words).status().expect("nft runs");
        assert!(done.success(), "{words}");
    }
    let first = bed.gossiping_agent(&nodes[0], &[], 2);
    let second = bed.gossiping_agent(&nodes[1], &[], 1);
    await_problem(
        &first,
        &[
            &second.name,
            "does not receive this node's",
            "allow UDP port 7950",
        ],
    );
    await_problem(&second, &["peer 192.0.2.1:7950 has not responded"]);
    b.run("nft delete table inet cut");
    first.await_routes(&[2]);
    second.await_routes(&[1]);
    for agent in [&first, &second] {
        wait_for("the problems to clear", || {
            agent.peers().problems.is_empty()
        });
    }
}

#[test]
fn another_vni_or_vxlan_port_makes_both_nodes_unhealthy() {
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let first = bed.gossiping_agent(&nodes[0], &[], 2);
    let mut second = bed.gossiping_agent(&nodes[1], &[], 1);
    let mut current = "vni = 1\n";
    for (keys, cause) in [
        ("vni = 2\n", Some("network default has VNI")),
        (
            "vni = 1\nport = 4789\n",
            Some("network default has UDP port"),
        ),
        ("vni = 1\n", None),
    ] {
        second.stop();
        second.edit_config(current, keys);
        second.start();
        current = keys;
        for agent in [&first, &second] {
            wait_for(keys, || {
                let (is_healthy, text) = agent.command("doctor -o json");
                cause.map_or(is_healthy, |it| !is_healthy && text.contains(it))
            });
        }
    }
}

/// A node that has lost its state returns with the same name but a new key. One `forget` command
/// must be enough to let it rejoin. The test runs twice, and in the second run the node also
/// changes its address.
#[test]
fn reinstalled_node_rejoins_after_one_forget_command() {
    for moved in [false, true] {
        let mut bed = Testbed::new();
        let nodes = [1, 2, 3].map(|n| bed.node(n, 1));
        let mut agents = [0, 1, 2].map(|n: usize| bed.gossiping_agent(&nodes[n], &[], 1));
        for (agent, others) in agents.iter().zip([[2, 3], [1, 3], [1, 2]]) {
            agent.await_routes(&others);
        }
        let name = agents[2].name.clone();
        agents[2].kill();
        // Without state files, only the clock distinguishes two starts, and it counts whole
        // seconds.
        sleep(Duration::from_millis(1100));
        let state = bed.directory.path().join("state");
        for kind in ["key", "incarnation", "records", "claims"] {
            let _ = fs::remove_file(state.join(format!("{name}.{kind}")));
        }
        if moved {
            nodes[2]
                .namespace
                .run("ip address delete 192.0.2.3/24 dev eth0");
            nodes[2]
                .namespace
                .run("ip address add 192.0.2.33/24 dev eth0");
        }
        agents[2].start();
        let forget = format!("viaduct forget {name}");
        await_problem(
            &agents[0],
            &[
                "the record of",
                &name,
                "not signed by the node's known key",
                &forget,
            ],
        );
        await_problem(
            &agents[2],
            &["this node's record is rejected", "a different key", &forget],
        );
        wait_for("its key to be seen as changed", || {
            agents[..2]
                .iter()
                .all(|agent| agent.peer_state(&name) == "key changed")
        });
        // `forget` works on any node, because its effect spreads to the whole cluster.
        let (ok, output) = agents[1].command(&format!("forget {name}"));
        assert!(ok, "{output}");
        for agent in &agents[..2] {
            wait_for("the reinstalled node to respond", || {
                agent.peer_state(&name) == "answers"
            });
        }
        agents[0].await_routes(&[2, 3]);
        agents[1].await_routes(&[1, 3]);
        let (ok, output) = agents[0].command(&format!("forget {name}"));
        assert!(!ok && output.contains("it is still reachable"), "{output}");
        wait_for("the reinstalled node's problems to clear", || {
            agents[2].peers().problems.is_empty()
        });
    }
}
