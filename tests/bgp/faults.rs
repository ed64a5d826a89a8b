//! Misbehaving peers, and what the agent reports.

use std::fs;
use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use super::rig::{POOL, WEB, await_established, await_problem, peer, service, sessions};
use super::routers::Router;
use crate::common::{TopologyBuilder, run_ok, wait_for};

fn message(kind: u8, body: &[u8]) -> Vec<u8> {
    let length = u16::try_from(19 + body.len()).expect("a short message");
    [&[0xff; 16][..], &length.to_be_bytes(), &[kind], body].concat()
}

/// Accepts a session as an IPv4-only router in AS 65000 that never reads.
fn accept(listener: &TcpListener) -> TcpStream {
    listener.set_nonblocking(true).expect("a socket");
    let mut accepted = None;
    wait_for("a connection", || {
        accepted = listener.accept().ok();
        accepted.is_some()
    });
    let (mut stream, _) = accepted.expect("a connection");
    stream
        .set_write_timeout(Some(Duration::from_secs(60)))
        .expect("a socket");
    let open = message(1, &[4, 0xfd, 0xe8, 0, 0, 192, 0, 2, 51, 0]);
    stream
        .write_all(&[open, message(4, &[])].concat())
        .expect("sent");
    stream
}

#[test]
fn a_bad_peer_costs_no_memory_and_resets_only_its_session() {
    let hosts = TopologyBuilder::<1>::new();
    let router = Router::bird(&hosts.bed, &hosts.outside, &["192.0.2.1 as 65001"]);
    let listener = hosts
        .outside
        .enter(|| TcpListener::bind("192.0.2.50:1790"))
        .expect("a port");
    service(&hosts.bed, "web", 7, "Cluster");
    let [good, bad] =
        ["name = 'good'", "name = 'bad'\npeer_port = 1790"].map(|it| peer("192.0.2.50", 65001, it));
    let cluster = hosts.start_with_keys([], &format!("{POOL}{good}{bad}"));
    let [agent] = &cluster.agents;
    let mut stream = accept(&listener);
    await_established(agent);
    router.await_next_hops(&WEB, &[1]);
    await_problem(agent, "bad lacks graceful restart");
    let (before, memory) = (sessions(agent), agent.memory("RssAnon"));

    // A million prefixes, each in its own UPDATE, and many requests for the node's routes.
    let attributes =
        b"\0\0\0\x12\x40\x01\x01\0\x40\x02\x04\x02\x01\xfd\xe8\x40\x03\x04\xc0\0\x02\x32";
    let update = message(2, &[&attributes[..], &[24, 0, 0, 0]].concat());
    let mut batch = [update.repeat(1000), message(5, &[0, 1, 0, 1])].concat();
    let mut prefixes = 0x10_0000_u32..;
    for _ in 0..1000 {
        for (slot, prefix) in batch.chunks_exact_mut(update.len()).zip(&mut prefixes) {
            slot[update.len() - 3..].copy_from_slice(&prefix.to_be_bytes()[1..]);
        }
        stream.write_all(&batch).expect("the agent reads");
    }
    let growth = agent.memory("RssAnon").saturating_sub(memory);
    assert!(growth < 4096, "{growth} kB");

    stream.write_all(&message(9, &[])).expect("sent");
    await_problem(
        agent,
        "with bad is down: the peer sent a malformed message: type 9",
    );
    let _stream = accept(&listener);
    await_established(agent);
    let after = sessions(agent);
    assert_eq!(
        (&after[0].failures, after[0].updates),
        (&before[0].failures, before[0].updates)
    );
    assert_eq!(
        (after[1].failures["protocol"], after[1].graceful_restart),
        (1, false)
    );

    agent.reload(|it| it.replace(&good, ""));
    router.await_next_hops(&WEB, &[]);
    await_problem(agent, "2001:db8:7::7/128 is not announced");
}

#[test]
fn reports_show_the_session_and_never_the_password() {
    const PASSWORD: &str = "correct-horse";
    let hosts = TopologyBuilder::<1>::new();
    let neighbor = format!("192.0.2.1 as 65001; password \"{PASSWORD}\"");
    let router = Router::bird(&hosts.bed, &hosts.outside, &[neighbor]);
    service(&hosts.bed, "web", 7, "Cluster");
    let [file, archive] =
        ["password", "report.tar.gz"].map(|it| hosts.bed.directory.path().join(it));
    let keys = peer(
        "192.0.2.50",
        65001,
        &format!("name = 'tor'\npassword_file = '{}'", file.display()),
    );
    let keys = keys.replace("peer_asn = 65000", "peer_asn = 64999");
    let cluster = hosts.start_with_keys([], &format!("{POOL}{keys}[metrics]"));
    let [agent] = &cluster.agents;
    let assert_reports = |text: &str, samples: &[&str]| {
        for command in ["status", "doctor"] {
            let output = agent.command(command).1;
            let words: Vec<_> = output.split_whitespace().collect();
            assert!(words.join(" ").contains(text), "{output}");
        }
        wait_for(&format!("{samples:?}"), || {
            let metrics = agent.namespace.http("http://127.0.0.1:7951/metrics", &[]);
            metrics.is_some_and(|(_, text)| samples.iter().all(|it| text.contains(it)))
        });
    };
    await_problem(agent, "cannot read the password");
    fs::write(&file, "\n").expect("a file");
    await_problem(agent, "1 to 80 bytes");
    fs::write(&file, PASSWORD).expect("a file");
    let cause = "the peer is in AS 65000, but `peer_asn` is 64999";
    await_problem(agent, cause);
    assert_reports(cause, &["viaduct_bgp_session_up{peer=\"tor\"} 0"]);
    assert!(sessions(agent)[0].failures["wrong-as"] > 0);

    agent.reload(|it| it.replace("peer_asn = 64999", "peer_asn = 65000"));
    router.await_next_hops(&WEB, &[1]);
    assert_reports(
        "tor (AS 65000) is established; announcing 203.0.113.7/32, 2001:db8:7::7/128",
        &[
            "viaduct_bgp_session_up{peer=\"tor\"} 1",
            "viaduct_bgp_announced_prefixes{peer=\"tor\"} 2",
        ],
    );
    let mut command = agent.namespace.command(env!("CARGO_BIN_EXE_viaduct"));
    command
        .args(["bugreport", "--node", &agent.name, "--output"])
        .arg(&archive);
    run_ok(command.arg("--directory").arg(&agent.directory));
    let report = run_ok(Command::new("tar").arg("-xzOf").arg(&archive));
    assert!(report.contains("192.0.2.50:179") && report.contains("password_file"));
    let stored = fs::read_to_string(agent.directory.join(format!("{}.bgp", agent.name)));
    for text in [report, agent.log(), stored.expect("the peer file")] {
        assert!(!text.contains(PASSWORD));
    }
}
