//! Tests clients that connect to a Service from a fixed port.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use socket2::{Domain, Socket, Type};

use crate::common::{Namespace, SERVICE, Topology, probe_addresses, wait_for};

/// Connects from port 900, as an NFS client does.
fn connect(from: &Namespace, to: &str, port: u16) -> io::Result<Socket> {
    let target = SocketAddr::new(to.parse().expect("an address"), port);
    let socket = from.enter(|| Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket"));
    socket.set_reuse_address(true).expect("an option");
    socket
        .bind(&SocketAddr::from(([0; 4], 900)).into())
        .expect("a free port");
    socket.connect_timeout(&target.into(), Duration::from_millis(500))?;
    Ok(socket)
}

/// `wait_for` gives up before conntrack would forget an unanswered SYN.
#[test]
fn a_client_with_a_fixed_port_leaves_a_removed_backend() {
    let cluster = Topology::web_service("");
    let [_, near, far] = &cluster.pods;
    let paths = [
        (&cluster.outside, "192.0.2.1", 30080),
        (&cluster.nodes[0].namespace, "192.0.2.1", 30080),
    ];
    let has_near = || {
        let table = cluster.nodes[0].namespace.agent_table();
        table.contains(&format!("{} . 8080", near.v4()))
    };
    wait_for("both backends", has_near);
    cluster.set_backends(&[far]);
    wait_for("only the far backend", || {
        !has_near() && probe_addresses(&cluster.outside, "192.0.2.1", 30080).is_some()
    });
    far.namespace.run("nft add table ip dead");
    far.namespace
        .run("nft add chain ip dead in { type filter hook input priority 0 ; policy drop ; }");
    for (from, to, port) in paths {
        assert!(connect(from, to, port).is_err());
    }
    cluster.set_backends(&[near]);
    for (from, to, port) in paths {
        wait_for("the new backend", || connect(from, to, port).is_ok());
    }
}

#[test]
fn session_affinity_lets_one_port_reach_a_backend_twice() {
    let cluster = Topology::web_service("sessionAffinity: ClientIP, ");
    let [app, near, _] = &cluster.pods;
    cluster.set_backends(&[near]);
    for from in [&app.namespace, &cluster.nodes[0].namespace] {
        wait_for("the backend", || {
            probe_addresses(from, SERVICE[0], 80).is_some_and(|(server, _)| server == near.v4())
        });
        let _direct = connect(from, &near.v4(), 8080).expect("a connection to the pod");
        connect(from, SERVICE[0], 80).expect("a connection to the Service");
    }
}
