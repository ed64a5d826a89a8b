//! Checks that a node stays out of the cluster from `viaduct leave` until `viaduct join`.

use super::misconfigured_nodes::await_problem;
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
