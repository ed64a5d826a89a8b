//! BFD against BIRD and FRR. Every wait is shorter than the hold time and the restart time.

use std::net::UdpSocket;
use std::thread::sleep;
use std::time::Duration;

use viaduct_api::bgp::BfdSession;

use super::rig::{POOL, WEB, await_established, await_problem, peer, service, sessions};
use super::routers::{Daemon, Router};
use crate::common::{TestAgent, TopologyBuilder, wait_for};

/// The detection time of [`keys`]. It outlasts the stalls of a busy machine.
const DETECTION_MS: u64 = 6000;

fn keys(router: &str) -> String {
    let peer = peer(router, 65001, "name = 'tor'\nbfd_profile = 'slow'");
    format!("{POOL}{peer}[[bgp.bfd_profiles]]\nname = 'slow'\ndetect_multiplier = 20\n[metrics]")
}

fn bfd(agent: &TestAgent) -> BfdSession {
    let session = sessions(agent).pop();
    session.and_then(|it| it.bfd).unwrap_or_default()
}

fn await_bfd(agent: &TestAgent, detection_ms: u64) {
    await_established(agent);
    wait_for("BFD", || bfd(agent).detection_time_ms == detection_ms);
}

fn routes_survive_a_restart_but_no_power_loss(daemon: Daemon, subnet: &str) {
    let hosts = TopologyBuilder::<1>::new();
    let (bed, node) = (&hosts.bed, format!("{subnet}1"));
    let router = match daemon {
        Daemon::Frr => Router::frr(bed, &hosts.outside, &node, &["bfd 30 300 300"]),
        _ => Router::bird(bed, &hosts.outside, &[format!("{node} as 65001; bfd on")]),
    };
    service(bed, "web", 7, "Cluster");
    let mut cluster = hosts.start_with_keys([], &keys(&format!("{subnet}50")));
    let [agent] = &mut cluster.agents;
    router.await_next_hops(&WEB, &[1]);
    let _monitor = router.monitor();
    await_bfd(agent, DETECTION_MS);

    agent.stop();
    sleep(Duration::from_millis(DETECTION_MS + 1000));
    agent.start();
    await_bfd(agent, DETECTION_MS);
    let connections = || agent.log().matches("BGP session is established").count();
    let before = connections();
    agent.reload(|it| it.replace("multiplier = 20", "multiplier = 21"));
    await_bfd(agent, DETECTION_MS + 300);
    assert_eq!(connections(), before);
    assert_eq!((&*router.removals(), bfd(agent).failures), ("", 0));

    agent.namespace.run(
        "nft add table inet power { chain off { type filter hook output priority 0 ; \
         oifname eth0 drop ; } ; }",
    );
    for prefix in ["203.0.113.7", "2001:db8:7::7"] {
        wait_for(prefix, || router.removals().contains(prefix));
    }
    await_problem(agent, "the BFD session with tor is down");
    agent.namespace.run("nft delete table inet power");
    router.await_next_hops(&WEB, &[1]);
    await_bfd(agent, DETECTION_MS + 300);
    assert!(agent.command("status").1.contains("BFD"));
    wait_for("the metrics", || {
        let metrics = agent.namespace.http("http://127.0.0.1:7951/metrics", &[]);
        metrics.is_some_and(|(_, text)| text.contains("viaduct_bfd_session_up{peer=\"tor\"} 1"))
    });

    // Removing the profile costs no route, and neither does the next restart.
    let removals = router.removals();
    agent.stop();
    agent.edit_config("bfd_profile =", "#bfd =");
    for _ in 0..2 {
        agent.start();
        await_established(agent);
        wait_for("a dormant session", || {
            let sessions = router.output(match daemon {
                Daemon::Frr => "vtysh --vty_socket $D -c 'show bfd peers'",
                _ => "birdc -s $D/control show bfd sessions",
            });
            assert_eq!(router.removals(), removals);
            sessions.contains("70000ms") || sessions.contains("4200.000")
        });
        // The agent replies only to the next packet from the router.
        sleep(Duration::from_millis(1500));
        assert_eq!(sessions(agent)[0].failures["cease"], 0);
        agent.kill();
    }
    assert_eq!(router.removals(), removals);
}

#[test]
fn bird_over_ipv6() {
    routes_survive_a_restart_but_no_power_loss(Daemon::Bird, "fd00:99::");
}

#[test]
fn frr_over_ipv4() {
    routes_survive_a_restart_but_no_power_loss(Daemon::Frr, "192.0.2.");
}

#[test]
fn a_taken_pod_routed_packets_and_removal_are_handled() {
    let hosts = TopologyBuilder::<1>::new();
    let mut cluster =
        hosts.start_with_keys([], &keys("192.0.2.50").replace("bfd_profile =", "#bfd ="));
    let [agent] = &mut cluster.agents;
    let bind = || UdpSocket::bind("0.0.0.0:3784").expect("a free port");
    let (other, router) = (agent.namespace.enter(bind), cluster.outside.enter(bind));
    agent.reload(|it| it.replace("#bfd =", "bfd_profile ="));
    await_problem(agent, "cannot listen on UDP port 3784");
    drop(other);

    // The packet has a detection time of 255 s.
    let send = |state: u8, ttl| {
        let rest = b"\xff\x18\0\0\0\x02\0\0\0\x01\0\x0f\x42\x40\0\x0f\x42\x40\0\0\0\0";
        let packet = [&[0x20, state << 6][..], &rest[..]].concat();
        router.set_ttl(ttl).expect("a socket");
        router.send_to(&packet, "192.0.2.1:3784").expect("sent");
    };
    let [admin_down, down, init, up] = [0, 1, 2, 3];
    for (ttl, failures) in [(254, 0), (255, 1)] {
        wait_for("BFD", || {
            send(init, 255);
            bfd(agent).up
        });
        send(down, ttl);
        send(admin_down, 255);
        await_problem(agent, "the peer has turned BFD off");
        assert_eq!(bfd(agent).failures, failures);
    }

    // An agent without BFD keeps the inherited session up, until the router ends it.
    agent.stop();
    agent.edit_config("bfd_profile =", "#bfd =");
    let mut reply = [0; 24];
    router.set_nonblocking(true).expect("a socket");
    while router.recv(&mut reply).is_ok() {}
    agent.start();
    wait_for("a reply", || {
        send(up, 255);
        router.recv(&mut reply).is_ok()
    });
    assert_eq!(reply[1] >> 6, up);
    wait_for("the port to be free", || {
        send(admin_down, 255);
        agent
            .namespace
            .enter(|| UdpSocket::bind("0.0.0.0:3784").is_ok())
    });
}
