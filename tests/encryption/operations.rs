//! Turns encryption on and off, rotates keys, and reads the reports.

use std::fs;
use std::process::Command;

use viaduct_api::encryption::SessionState;

use super::rig::{
    await_drops, await_pings, fast_path, gossiping_pair, has_kernel_wireguard, pings, restart_with,
    static_pair, status, table,
};
use crate::common::{AgentSetup, Container, LONG_HEARTBEAT, Runtime, Stream, run_ok, wait_for};

fn await_progress(streams: &[Stream]) {
    for stream in streams {
        stream.await_progress();
    }
}

#[test]
fn a_running_cluster_turns_encryption_on_and_off() {
    let (mut pair, wire) = gossiping_pair(|_| String::new());
    let container = pair.bed.namespace("container");
    Runtime::new(&pair.agents[0]).add(&Container::new(&container));
    let streams = pair.streams();
    let optional = table(&pair.bed, "mode = 'optional'");
    let required = table(&pair.bed, "");
    for (tables, mtu) in [
        (&*optional, 1370),
        (&required, 1370),
        (&optional, 1370),
        ("", 1450),
    ] {
        for index in 0..2 {
            restart_with(&mut pair.agents[index], tables);
            await_pings(&pair);
            await_progress(&streams);
        }
        let link = container.interface(&[], "eth0");
        assert!(link.contains(&format!("mtu {mtu}")), "{link}");
        wait_for("the traffic to be encrypted or not, as configured", || {
            wire.take_plaintext();
            await_progress(&streams);
            wire.take_plaintext().is_empty() != tables.is_empty()
        });
    }
    let links = pair.nodes[0].namespace.run("ip -o link");
    assert!(!links.contains("viaduct-e0") && !links.contains("viaduct-wg"));
}

#[test]
fn rotation_loses_no_connection() {
    let (mut pair, wire) = gossiping_pair(|bed| table(bed, ""));
    let streams = pair.streams();
    let mut keys = Vec::new();
    for index in [0, 1] {
        let old = status(&pair.agents[index]).public_key;
        let (succeeded, new) = pair.agents[index].command("encryption rotate");
        assert!(succeeded && new.trim() != old, "{new}");
        wait_for("a session with the new key", || {
            let peers = pair.agents[1 - index].peers().peers;
            peers.into_iter().filter_map(|it| it.encryption).any(|it| {
                it.public_key.as_deref() == Some(new.trim())
                    && it.state == SessionState::Established
            })
        });
        await_progress(&streams);
        keys.push(new);
    }
    pair.agents[0].kill();
    pair.agents[0].start();
    await_pings(&pair);
    await_progress(&streams);
    let mut command = Command::new(env!("CARGO_BIN_EXE_viaduct"));
    command.args(["encryption", "key", "--config"]);
    assert_eq!(run_ok(command.arg(&pair.agents[0].file)), keys[0]);
    wire.assert_only_wireguard();
}

#[test]
fn reports_show_encryption_but_no_private_key() {
    let (pair, _wire) = static_pair(&AgentSetup {
        workers: LONG_HEARTBEAT,
        environment: &[("RUST_LOG", "trace")],
        ..fast_path()
    });
    let (agent, host, [near, far]) = (&pair.agents[0], &pair.nodes[0].namespace, &pair.pods);
    let explain = format!("explain --from {} --to {}", near.v4(), far.v4());
    let takes_over = has_kernel_wireguard(host);
    let standby = ["stops with the agent", "kernel takes over"][usize::from(takes_over)];
    for (command, expected) in [
        (
            "status",
            "required, UDP port 7960, keys of 1 of 1 other nodes",
        ),
        ("status", standby),
        ("peers", "established"),
        (&explain, "encrypted with WireGuard"),
    ] {
        wait_for(&format!("{command} to show {expected}"), || {
            let (_, output) = agent.command(command);
            let words: Vec<_> = output.split_whitespace().collect();
            words.join(" ").contains(expected)
        });
    }
    wait_for("doctor to find no fault", || agent.command("doctor").0);
    let metrics = agent.query("metrics").to_string();
    let established = r#"viaduct_encryption_peers{state=\"established\"} 1"#;
    assert!(metrics.contains(established), "{metrics}");

    let peer = &pair.nodes[1].namespace;
    let garbage = "echo garbage >/dev/udp/192.0.2.1/7960";
    run_ok(peer.command("bash").args(["-c", garbage]));
    await_drops(agent, "invalid-message", 1);

    let archive = agent.directory.join("report.tar.gz");
    let mut report = host.command(env!("CARGO_BIN_EXE_viaduct"));
    report.args(["bugreport", "--node", &agent.name, "--directory"]);
    run_ok(report.arg(&agent.directory).arg("--output").arg(&archive));
    let everything = run_ok(Command::new("tar").arg("-xzOf").arg(&archive)) + &agent.log();
    let private = agent.directory.join(format!("{}.wireguard", agent.name));
    let private = fs::read_to_string(private).expect("the key");
    assert!(everything.contains(&status(agent).public_key));
    assert!(!everything.contains(private.trim()) && !everything.contains(&"01".repeat(32)));
}

#[test]
fn a_blocked_port_is_diagnosed() {
    let (mut pair, _wire) = static_pair(&AgentSetup {
        workers: LONG_HEARTBEAT,
        ..fast_path()
    });
    let peer = &pair.nodes[1].namespace;
    peer.run("nft add table netdev cloud");
    peer.run("nft add chain netdev cloud out { type filter hook egress device eth0 priority 0 ; }");
    peer.run("nft add rule netdev cloud out udp dport 7960 drop");
    pair.agents[0].stop();
    pair.agents[0].start();
    let ([near, far], agent) = (&pair.pods, &pair.agents[0]);
    wait_for("status to name the port", || {
        !pings(&near.namespace, &far.v4()) && agent.problems_text().contains("WireGuard handshake")
    });
    let (succeeded, doctor) = agent.command("doctor");
    assert!(!succeeded && doctor.contains("7960"), "{doctor}");
    assert!(!doctor.contains("8472"), "{doctor}");
}

#[test]
fn check_tells_what_happens_without_the_agent_and_cleanup_removes_all() {
    let (mut pair, _wire) = static_pair(&fast_path());
    let (agent, host) = (&mut pair.agents[0], &pair.nodes[0].namespace);
    let takes_over = has_kernel_wireguard(host);
    agent.kill();
    let mut check = host.command(env!("CARGO_BIN_EXE_viaduct"));
    let checked = check.args(["check", "--config"]).arg(&agent.file).output();
    let checked = checked.expect("viaduct runs");
    let printed = String::from_utf8_lossy(&[checked.stdout, checked.stderr].concat()).into_owned();
    assert!(checked.status.success(), "{printed}");
    assert_eq!(
        printed.contains("has no WireGuard"),
        !takes_over,
        "{printed}"
    );

    agent.cleanup();
    assert!(!pair.bed.pins().join(&agent.name).exists());
    assert!(!has_kernel_wireguard(host));
}
