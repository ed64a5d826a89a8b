//! Checks that a node stays out of the cluster from `viaduct leave` until `viaduct join`.

use super::misconfigured_nodes::{await_problem, let_a_second_pass};
use crate::common::{Container, Runtime, Testbed, wait_for};

const LEFT: &str = "this node has left the cluster";

#[test]
fn only_join_undoes_leave() {
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let pods = nodes.each_ref().map(|it| bed.pod(it, "web", 2));
    let [first, mut second] = [0, 1].map(|n| bed.gossiping_agent(&nodes[n], &[&pods[n]], 1));
    first.await_routes(&[2]);
    for restarts in [false, true] {
        second.assert_command("leave");
        first.await_routes(&[]);
        assert!(!first.problems_text().contains("has just started"));
        await_problem(&second, LEFT, false);
        if restarts {
            second.stop();
            second.start();
            await_problem(&second, LEFT, false);
        }
        wait_for("the node to refuse containers", || {
            !Runtime::new(&second)
                .call("STATUS", &Container::none())
                .success
        });
        // This changes the node's announcement.
        let prefix = format!("10.244.2.{}/32", 8 + u8::from(restarts));
        let node = &first.name;
        second.reload(|it| format!("{it}[[delegations]]\nprefix = '{prefix}'\nnode = '{node}'\n"));
        assert_eq!(second.peer_state(&second.name), "gone");
        assert_eq!(first.peer_state(&second.name), "gone");

        second.assert_command("join");
        wait_for("the node to be a member", || {
            first.peer_state(&second.name) == "answers" && second.status().ready
        });
        pods[0].namespace.await_ping(&pods[1].v4());
    }
    second.stop();
    second.start();
    assert!(!second.problems_text().contains(LEFT));
}

#[test]
fn a_node_that_joins_assigns_none_of_its_successors_addresses() {
    let mut bed = Testbed::new();
    let nodes = [1, 2, 3].map(|n| bed.node(n, 1));
    let [first, former, mut successor] = [0, 1, 2].map(|n| bed.gossiping_agent(&nodes[n], &[], 1));
    first.await_routes(&[2, 3]);
    former.assert_command("leave");
    first.await_routes(&[3]);
    let_a_second_pass();
    successor.stop();
    successor.edit_config("10.244.3.0/24", "10.244.2.0/24");
    successor.start();
    Runtime::new(&successor).add(&Container::new(&bed.namespace("first")));
    former.assert_command("join");
    let container = Container::new(&bed.namespace("late"));
    wait_for("the node to learn of its successor", || {
        let (_, why) = Runtime::new(&former).call("ADD", &container).failed();
        why.contains("first, so other nodes route it to")
    });
}
