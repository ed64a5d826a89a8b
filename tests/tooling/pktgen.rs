//! Tests the packet generator's packets, counters and error messages.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use viaduct_pktgen::{
    MemifConfig, Pktgen, PktgenConfig, PktgenNetns, ReceiveHook, SendEngine, TrafficSpec,
};

use crate::common::{Namespace, Testbed, captured, needs, vtep_mac, wait_for};

/// Creates two namespaces, joined by a veth pair. They have 192.0.2.N and fd00:99::N.
fn veth_namespaces(bed: &mut Testbed) -> [Namespace; 2] {
    let ends = ["a", "b"].map(|name| bed.namespace(name));
    let [a, b] = &ends;
    a.run(&format!(
        "ip link add v0 type veth peer name v0 netns {}",
        b.name
    ));
    for (end, host) in ends.iter().zip([1, 2]) {
        end.run(&format!("ip address add 192.0.2.{host}/24 dev v0"));
        end.run(&format!("ip address add fd00:99::{host}/64 dev v0 nodad"));
        end.run("ip link set v0 up");
    }
    ends
}

fn mac(end: &Namespace, interface: &str) -> String {
    let links: Value =
        serde_json::from_str(&end.run(&format!("ip -json link show {interface}"))).expect("JSON");
    links[0]["address"].as_str().expect("a MAC").to_owned()
}

fn pktgen(args: &str) -> (bool, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_viaduct"));
    let output = command
        .arg("pktgen")
        .args(args.split_whitespace())
        .output()
        .expect("it runs");
    let text = [output.stdout, output.stderr].concat();
    (
        output.status.success(),
        String::from_utf8_lossy(&text).into_owned(),
    )
}

/// Returns the transmit engines. On a kernel without live frames, the test ends there as skipped.
fn engines() -> impl Iterator<Item = &'static str> {
    ["af-xdp", "frames"].into_iter().inspect(|engine| {
        let is_supported = *engine != "frames" || viaduct_pktgen::supports_live_frames();
        needs::that(is_supported, "a kernel that allows XDP live frames");
    })
}

fn report(args: &str) -> Value {
    let (ok, text) = pktgen(&format!("{args} -o json"));
    assert!(ok, "{args}: {text}");
    serde_json::from_str(&text).expect("JSON")
}

#[test]
fn all_that_is_sent_is_received_and_counted() {
    let mut bed = Testbed::new();
    let [a, b] = veth_namespaces(&mut bed);
    let base_args = format!(
        "--netns {} --interface v0 --receive-netns {} --receive v0 --gateway {} --destination 192.0.2.2 --duration 1",
        a.name,
        b.name,
        mac(&b, "v0")
    );
    for engine in engines() {
        for what in [
            "--size 64 --flows 1",
            "--size imix --flows 1000 --destinations 10",
            "--size 1464 --flows 3 --tunnel 192.0.2.2 --vtep-mac 02:00:00:00:01:01 --peer-vtep-mac 02:00:00:00:01:02",
        ] {
            let got = report(&format!(
                "{base_args} --engine {engine} --rate 20000 {what}"
            ));
            let number = |name: &str| {
                got[name]
                    .as_u64()
                    .unwrap_or_else(|| panic!("no {name}: {got}"))
            };
            // The sender goes on while the thread that stops it is stalled.
            let [sent, seconds] = ["sent", "seconds"].map(|it| got[it].as_f64().expect("a number"));
            assert!(
                seconds < 5.0 && (5_000.0..21_000.0 * seconds.max(1.0)).contains(&sent),
                "{engine} {what}: {got}"
            );
            assert_eq!(number("received"), number("sent"), "{engine} {what}: {got}");
            assert_eq!(number("received_bytes"), number("sent_bytes"));
            assert_eq!(
                [number("lost"), number("reordered"), number("foreign")],
                [0; 3]
            );
            assert!(got["latency_us"]["p999"].as_f64().expect("a number") > 0.0);
        }
    }
    // At full rate, the reported loss equals sent minus received.
    let got = report(&format!("{base_args} --size 64"));
    let number = |name: &str| got[name].as_u64().expect("a number");
    assert!(number("sent") > 20_000 && number("received") > 0, "{got}");
    assert_eq!(number("lost"), number("sent") - number("received"));
}

/// `b` routes to `c` only the frames that have its MAC, so their arrival proves the next hop.
#[test]
fn the_gateway_is_resolved() {
    let mut bed = Testbed::new();
    let [a, b] = veth_namespaces(&mut bed);
    let c = bed.namespace("c");
    b.run(&format!(
        "ip link add v1 up type veth peer name v1 netns {}",
        c.name
    ));
    c.run("ip link set v1 up");
    b.run("sysctl -w net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1");
    for (to, via) in [("198.51.100.1", "192.0.2.2"), ("fd01::1", "fd00:99::2")] {
        a.run(&format!("ip route add {to} via {via}"));
        b.run(&format!("ip route add {to} dev v1"));
        b.run(&format!(
            "ip neighbour add {to} dev v1 lladdr {}",
            mac(&c, "v1")
        ));
    }
    // An on-link destination is its own next hop.
    a.run(&format!(
        "ip neighbour add 192.0.2.7 dev v0 lladdr {}",
        mac(&b, "v0")
    ));
    b.run("ip route add 192.0.2.7 via 198.51.100.1 dev v1 onlink");
    let base_args = format!(
        "--netns {} --interface v0 --receive-netns {} --receive v1 --engine af-xdp \
         --rate 100 --duration 0.05 --size 100 --destination",
        a.name, c.name
    );
    for to in [
        "198.51.100.1",
        "fd01::1",
        "192.0.2.7",
        "10.244.2.2 --tunnel 198.51.100.1 --vtep-mac 02:00:00:00:01:01 \
         --peer-vtep-mac 02:00:00:00:01:02",
    ] {
        let got = report(&format!("{base_args} {to}"));
        assert!(got["received"].as_u64() > Some(0), "{to}: {got}");
    }
    for (to, expected) in [
        ("10.244.2.2", "no route to 10.244.2.2 through v0"),
        ("192.0.2.9", "the next hop 192.0.2.9 does not reply on v0"),
        (
            "192.0.2.2 --interface lo",
            "several interfaces need --gateway",
        ),
    ] {
        let (ok, text) = pktgen(&format!("{base_args} {to}"));
        assert!(!ok && text.contains(expected), "{to}: {text}");
    }
}

#[test]
fn total_loss_is_a_warning() {
    let mut bed = Testbed::new();
    let [a, _b] = veth_namespaces(&mut bed);
    let base_args = "pktgen --interface v0 --gateway 02:00:00:00:00:09 --destination 192.0.2.2 \
                     --engine af-xdp --duration 0.05 -o json";
    let warning = "warning: nothing arrived: check that the next hop is 02:00:00:00:00:09";
    // The packets never return to the sending interface.
    for (words, warns) in [
        ("--rate 100 --receive v0", true),
        ("search --rate 1 --receive v0", true),
        ("--rate 100", false),
    ] {
        let mut command = a.command(env!("CARGO_BIN_EXE_viaduct"));
        command.args(format!("{base_args} {words}").split_whitespace());
        let output = command.output().expect("it runs");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{words}: {stderr}");
        assert_eq!(stderr.contains(warning), warns, "{words}: {stderr}");
        serde_json::from_slice::<Value>(&output.stdout).expect("JSON");
    }
}

/// A duration of zero stands for any that ends before a busy machine has scheduled the sender.
#[test]
fn the_shortest_run_sends_packets() {
    let mut bed = Testbed::new();
    let [a, b] = veth_namespaces(&mut bed);
    let mut pktgen = Pktgen::new(PktgenConfig {
        interfaces: vec!["v0".to_owned()],
        namespace: PktgenNetns::new(Some(&a.name)),
        receivers: Vec::new(),
        hook: ReceiveHook::Xdp,
        engine: SendEngine::AfXdp,
        memif: MemifConfig::default(),
        traffic: TrafficSpec {
            size: "64".parse().expect("a size"),
            flows: 1,
            destination: [192, 0, 2, 2].into(),
            destinations: 1,
            step: 1,
            source: None,
            gateway: mac(&b, "v0").parse().expect("a MAC"),
            outer: None,
        },
        cpu: None,
        sleepy: true,
    })
    .expect("a generator");
    for run in 0..10 {
        let report = pktgen.run(Some(1000), Duration::ZERO, |_| {});
        assert!(report.expect("a run").counts.sent > 0, "run {run}");
    }
}

/// Checks the flows, lengths and checksums of the generated packets in an independent capture.
#[test]
fn packets_are_well_formed() {
    let mut bed = Testbed::new();
    let [a, b] = veth_namespaces(&mut bed);
    // A veth needs GRO or an XDP program to receive XDP frames from its peer.
    b.run("ethtool -K v0 gro on");
    let base_args = format!(
        "--netns {} --interface v0 --gateway {} --rate 1000 --duration 0.5",
        a.name,
        mac(&b, "v0")
    );
    for engine in engines() {
        for (what, filter, inner) in [
            (
                "--destination 192.0.2.100 --destinations 5 --step 2 --flows 20",
                "udp and net 192.0.2.0/24",
                0,
            ),
            (
                "--destination 10.244.2.2 --destinations 5 --step 2 --flows 20 --source 10.244.1.2 --tunnel 192.0.2.2 \
                 --vtep-mac 02:00:00:00:01:01 --peer-vtep-mac 02:00:00:00:01:02",
                "udp and port 8472",
                1,
            ),
        ] {
            let file = bed.directory.path().join(format!("{engine}-{inner}.pcap"));
            let mut capture = b.capture("v0", &file, 120, filter);
            let _ = report(&format!("{base_args} --engine {engine} --size imix {what}"));
            capture.wait_exit("the capture");
            let fields = [
                "ip.dst",
                "udp.srcport",
                "udp.dstport",
                "frame.len",
                "ip.checksum.status",
                "vxlan.vni",
            ];
            let lines = captured(&file, "udp", &["ip.check_checksum:TRUE"], &fields);
            assert_eq!(lines.len(), 120, "{engine} {what}");
            let (mut flows, mut lengths) = (BTreeSet::new(), Vec::new());
            for line in &lines {
                let fields: Vec<_> = line.split('\t').collect();
                let at = |n: usize| fields[n].split(',').collect::<Vec<_>>();
                assert!(
                    at(4).iter().all(|status| *status == "1"),
                    "checksums: {line}"
                );
                assert_eq!(fields[5], if inner == 1 { "1" } else { "" });
                flows.insert((
                    at(0)[inner].to_owned(),
                    at(1)[inner].to_owned(),
                    at(2)[inner].to_owned(),
                ));
                lengths.push(fields[3].parse::<usize>().expect("a length") - 50 * inner);
            }
            assert_eq!(flows.len(), 20, "{flows:?}");
            let long = 1514 - 50 * inner;
            let count = |length| lengths.iter().filter(|l| **l == length).count();
            assert_eq!([64, 594, long].map(count), [70, 40, 10], "{engine}");
        }
    }
}

/// Checks each combination of IP versions with IPv6, in a capture and with pktgen's own receiver.
#[test]
fn ipv6_packets_are_well_formed() {
    let mut bed = Testbed::new();
    let [a, b] = veth_namespaces(&mut bed);
    b.run("ethtool -K v0 gro on");
    let tunnel = |to: &str| {
        format!("--tunnel {to} --vtep-mac 02:00:00:00:01:01 --peer-vtep-mac 02:00:00:00:01:02")
    };
    let (v4, v6) = (["10.1.0.255", "10.1.1.0"], ["fd01::ffff", "fd01::1:0"]);
    let cases = [
        (v6, String::new(), 82),
        (v6, tunnel("192.0.2.2"), 82 + 50),
        (v6, tunnel("fd00:99::2"), 82 + 70),
        (v4, tunnel("fd00:99::2"), 64 + 70),
    ];
    for engine in engines() {
        for (destinations, tunnel, shortest) in &cases {
            let file = bed
                .directory
                .path()
                .join(format!("{engine}-{shortest}.pcap"));
            let mut capture = b.capture("v0", &file, 24, "udp");
            let args = format!(
                "--netns {} --interface v0 --gateway {} --rate 1000 --duration 0.3 --size imix \
                 --engine {engine} --destination {} --destinations 2 {tunnel}",
                a.name,
                mac(&b, "v0"),
                destinations[0]
            );
            report(&args);
            capture.wait_exit("the capture");
            let fields = if *destinations == v6 {
                ["ipv6.dst", "udp.checksum.status", "frame.len"]
            } else {
                ["ip.dst", "ip.checksum.status", "frame.len"]
            };
            let options = ["ip.check_checksum:TRUE", "udp.check_checksum:TRUE"];
            let lines = captured(&file, "udp", &options, &fields);
            let innermost = |field: usize| -> BTreeSet<_> {
                let values = lines.iter().filter_map(|it| it.split('\t').nth(field));
                values.filter_map(|it| it.rsplit(',').next()).collect()
            };
            assert_eq!(innermost(0), BTreeSet::from(*destinations), "{args}");
            assert_eq!(innermost(1), ["1"].into(), "checksums: {args}");
            let lengths = BTreeSet::from([&*shortest.to_string(), "1514"]).is_subset(&innermost(2));
            assert!(lengths, "{args}: {lines:?}");

            let got = report(&format!("{args} --receive-netns {} --receive v0", b.name));
            assert!(
                got["sent"] != 0 && got["received"] == got["sent"],
                "{args}: {got}"
            );
        }
    }
}

/// Checks that an agent neither loses nor reorders generated packets, both from a pod to the
/// underlay and in the opposite direction.
#[test]
fn through_an_agent_nothing_is_lost_or_reordered() {
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let pod = bed.pod(&nodes[0], "web", 2);
    let agent = bed.agent(&nodes[0], &[&pod], &[(2, &vtep_mac(2))], "count = 1");
    wait_for("the routes", || agent.resolved_prefixes().len() == 2);
    // A veth without an XDP program receives XDP frames only with GRO enabled.
    nodes[1].switch.run("ethtool -K u2 gro on");
    for device in ["veth-web", "eth0"] {
        nodes[0]
            .namespace
            .run(&format!("ethtool -K {device} gro on"));
    }
    let [gateway, node] =
        [("veth-web", &nodes[0]), ("eth0", &nodes[0])].map(|(name, at)| mac(&at.namespace, name));
    let from_pod = format!(
        "--netns {} --interface eth0 --gateway {gateway} --destination 10.244.2.2 --receive-netns {} --receive eth0",
        pod.namespace.name, nodes[1].namespace.name
    );
    let to_pod = format!(
        "--netns {} --interface eth0 --gateway {node} --source 10.244.2.2 --destination 10.244.1.2 --tunnel 192.0.2.1 \
         --vtep-mac {} --peer-vtep-mac {} --receive-netns {} --receive eth0 --receive-hook tc",
        nodes[1].namespace.name,
        vtep_mac(2),
        vtep_mac(1),
        pod.namespace.name
    );
    for direction in [&from_pod, &to_pod] {
        for engine in engines() {
            let got = report(&format!(
                "{direction} --engine {engine} --rate 2000 --duration 0.5 --flows 16 --size 200"
            ));
            assert_eq!(
                (&got["lost"], &got["reordered"]),
                (&0.into(), &0.into()),
                "{engine} {direction}: {got}"
            );
            assert!(got["received"].as_u64().expect("a number") > 100, "{got}");
        }
    }
    let (ok, text) = pktgen(&format!(
        "search {from_pod} --duration 0.2 --rate 4000 --engine af-xdp"
    ));
    assert!(ok && text.contains("NDR") && text.contains("PDR"), "{text}");
    agent.assert_balanced();
}

#[test]
fn invalid_requests_are_reported() {
    let mut bed = Testbed::new();
    let [a, b] = veth_namespaces(&mut bed);
    a.run(&format!(
        "ip link add v1 type veth peer name v1 netns {}",
        b.name
    ));
    let names = [a.name.as_str(), b.name.as_str()];
    let good = format!(
        "--netns {} --gateway 02:00:00:00:00:01 --duration 0.1",
        names[0]
    );
    for (words, expected) in [
        (
            "--interface nix --destination 192.0.2.2",
            "no interface nix",
        ),
        (
            "--interface v0 --destination 192.0.2.2 --receive nix",
            "no interface nix",
        ),
        (
            "--interface v0 --destination 192.0.2.2 --size 1600",
            "MTU of 1500 allows 1514",
        ),
        (
            "--interface v0 --destination 192.0.2.2 --size 63",
            "64 bytes or more",
        ),
        (
            "--interface v0 --destination 192.0.2.2 --rate 0",
            "the rate must be above 0",
        ),
        (
            "--interface v0 --destination 192.0.2.2 --flows 1000001",
            "1 to 1000000",
        ),
        (
            "--interface v0 --destination 255.255.255.0 --destinations 300",
            "300 addresses, 1 apart, starting at 255.255.255.0 overflow",
        ),
        (
            "--interface v0 --destination 192.0.2.2 --cpu 4095",
            "no CPU 4095",
        ),
        (
            "--interface v1 --destination 192.0.2.2",
            "v1 has no IPv4 address",
        ),
        ("search --interface v0 --destination 192.0.2.2", "--receive"),
        (
            "--interface v0 --destination 192.0.2.2 --tunnel 192.0.2.2",
            "--vtep-mac",
        ),
    ] {
        let (ok, text) = pktgen(&format!("{words} {good}"));
        assert!(!ok && text.contains(expected), "{words}: {text}");
    }
    let (ok, text) = pktgen(
        "--interface v0 --destination 192.0.2.2 --gateway 02:00:00:00:00:01 --netns nix-there",
    );
    assert!(
        !ok && text.contains("no network namespace at /run/netns/nix-there"),
        "{text}"
    );
    // The interface is busy while another generator receives on it.
    let base_args = format!(
        "{good} --interface v0 --destination 192.0.2.2 --receive-netns {} --receive v0",
        names[1]
    );
    let mut first = Command::new(env!("CARGO_BIN_EXE_viaduct"))
        .arg("pktgen")
        .args(
            base_args
                .replace("--duration 0.1", "--duration 60 --rate 10")
                .split_whitespace(),
        )
        .stdout(std::process::Stdio::null())
        .spawn()
        .expect("it runs");
    wait_for("the first generator's XDP program", || {
        b.run("ip link show v0").contains("xdp")
    });
    let (ok, text) = pktgen(&base_args);
    assert!(!ok && text.contains("cannot receive on v0"), "{text}");
    // SIGINT stops the generator cleanly and detaches its XDP program.
    let pid = i32::try_from(first.id()).expect("a pid");
    nix::sys::signal::kill(
        nix::unistd::Pid::from_raw(pid),
        nix::sys::signal::Signal::SIGINT,
    )
    .expect("sent");
    assert!(first.wait().expect("it ends").success());
    wait_for("the XDP program to be detached", || {
        !b.run("ip link show v0").contains("xdp")
    });
    // A rate that no generator reaches.
    let (ok, text) = pktgen(&format!("{base_args} --rate 900000000"));
    assert!(ok && text.contains("was not reached"), "{text}");
}
