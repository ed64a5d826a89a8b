//! Tests of `viaduct trace`, `viaduct capture` and IPFIX export.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use serde_json::Value;
use viaduct_api::flows::{Datapath, FlowVerdict, Flows, PacketRecord, WatchEvent};

use crate::common::{
    Namespace, Pod, Process, Receivers, TestAttachMode, Topology, decode, run_ok, wait_for,
};

/// Returns tshark's `fields` for every packet in a capture. Panics if the file is truncated.
fn read(file: &Path, fields: &[&str]) -> Vec<String> {
    let mut tshark = Command::new("tshark");
    tshark.args(["-d", "udp.port==8472,vxlan", "-d", "udp.port==5001,data"]);
    tshark.arg("-r").arg(file).args(["-T", "fields"]);
    for field in fields {
        tshark.args(["-e", field]);
    }
    run_ok(&mut tshark).lines().map(str::to_owned).collect()
}

#[test]
fn trace_shows_each_packet_with_its_verdict() {
    for (mode, datapath) in [
        (TestAttachMode::FastPath, Datapath::FastPath),
        (TestAttachMode::Tc, Datapath::Workers),
    ] {
        let shop = Topology::shop_with_long_heartbeat(mode);
        let [web, db, far] = &shop.pods;
        let [agent, _] = &shop.agents;
        let mut trace =
            agent.start_watch("trace -o json --count 2 --pod shop/veth-web --peer shop/veth-far");
        let mut drops = agent.start_watch("trace --drops-only --count 1");
        // The second ping matches neither trace's filter.
        for to in [far, db] {
            assert_eq!(web.namespace.ping(&to.v4(), 1, 56), 1);
        }
        let (output, status) = trace.finish();
        assert!(status.success(), "{output}");
        let packets: Vec<PacketRecord> = output
            .lines()
            .map(|it| serde_json::from_str(it).expect("JSON"))
            .collect();
        let [request, reply] = &packets[..] else {
            panic!("{output}");
        };
        assert_eq!((&request.from, &request.to), (&reply.to, &reply.from));
        assert_eq!(request.from.pod.as_deref(), Some("shop/veth-web"));
        for packet in [request, reply] {
            assert_eq!(packet.verdict, FlowVerdict::Forwarded);
            assert_eq!(packet.datapath, datapath, "{output}");
            assert_eq!(packet.bytes, 84);
        }
        let (own, gateway) = (
            web.namespace.mac("eth0"),
            shop.nodes[0].namespace.mac(&web.interface),
        );
        web.namespace.forge(&format!(
            "frame eth0 {own} {gateway} {} {} x",
            db.v4(),
            far.v4()
        ));
        let (output, _) = drops.finish();
        let who = format!(
            "shop/veth-web as {}:4321 > shop/veth-far:7777 udp, 29 bytes: dropped by ",
            db.v4()
        );
        assert!(output.contains(&who), "{output}");
    }
}

/// A trace accounts for every packet, even if its client is slow to read. Each packet is either
/// shown or reported as lost.
#[test]
fn stalled_trace_reports_lost_packets() {
    const ENOUGH: u64 = 20_000;
    let shop = Topology::shop_with_long_heartbeat(TestAttachMode::FastPath);
    let [web, _, far] = &shop.pods;
    let [agent, _] = &shop.agents;
    // The sink receives the datagrams, so nothing is sent back.
    let _sink = Receivers::new([&far.namespace]);
    let filters = "--pod shop/veth-web --peer shop/veth-far";
    let mut trace = agent.start_watch(&format!("trace -o json {filters}"));
    let process = trace.id().to_string();
    trace.signal("-STOP");
    let flood = web.flood(&far.v4());
    agent.one_flow("udp", filters, |flow| flow.packets > ENOUGH);
    drop(flood);
    // `idle_s` also grows while the agent is late in reading the flow counters.
    let poll_number = || {
        let (_, output) = agent.command(&format!("flows -o json {filters}"));
        decode::<Flows>(&output).poll_number
    };
    let stale = poll_number();
    wait_for("the flood's final counters", || poll_number() > stale);
    let sent = agent
        .one_flow("udp", filters, |flow| flow.idle_s > 2)
        .packets;
    trace.signal("-CONT");
    let (lines, received) = mpsc::channel();
    let reader = thread::spawn(move || {
        while let Some(line) = Some(trace.line()).filter(|it| !it.is_empty()) {
            if lines.send(line).is_err() {
                return;
            }
        }
    });
    let (mut shown, mut lost) = (0, 0);
    while shown + lost < sent {
        let line = received.recv_timeout(Duration::from_secs(60));
        let line = line.unwrap_or_else(|_| panic!("{shown} shown and {lost} lost of {sent}"));
        match serde_json::from_str::<WatchEvent>(&line).expect(&line) {
            WatchEvent::Lost { lost: more } => lost += more,
            WatchEvent::Packet(packet) if packet.protocol == "udp" => shown += packet.packets,
            _ => {}
        }
    }
    assert_eq!(shown + lost, sent, "{shown} shown, {lost} lost");
    assert!(shown > 0 && lost > 0, "{shown} shown, {lost} lost");
    run_ok(Command::new("kill").args(["-INT", &process]));
    reader.join().expect("it ends");
}

#[test]
fn capture_records_drop_reason() {
    // In this mode the workers drop the packet.
    let shop = Topology::shop_with_long_heartbeat(TestAttachMode::Tc);
    let [web, db, far] = &shop.pods;
    let [agent, _] = &shop.agents;
    let file = shop.bed.directory.path().join("dropped.pcapng");
    let words = format!("capture -w {} --drops-only --count 1", file.display());
    let mut capture = agent.start_watch(&words);
    let (own, gateway) = (
        web.namespace.mac("eth0"),
        shop.nodes[0].namespace.mac(&web.interface),
    );
    web.namespace.forge(&format!(
        "frame eth0 {own} {gateway} {} {} x",
        db.v4(),
        far.v4()
    ));
    let (output, status) = capture.finish();
    assert!(status.success(), "{output}");
    let comment = format!(
        "shop/veth-web as {}:4321 > shop/veth-far:7777: dropped by workers (spoofed-source)",
        db.v4()
    );
    assert_eq!(read(&file, &["frame.comment"]), [comment]);
}

#[test]
fn capture_streams_to_standard_output() {
    let shop = Topology::shop_with_long_heartbeat(TestAttachMode::FastPath);
    let [web, _, far] = &shop.pods;
    let [agent, _] = &shop.agents;
    let ping = format!("ping -q -i 0.1 {}", far.v4());
    let _traffic = web.namespace.spawn(&ping);
    let words = "capture -w - --pod shop/veth-web --peer shop/veth-far";

    let script = "\"$@\" | tshark -r - -T fields -e frame.comment";
    let mut counted = agent.spawn_command(script, &format!("{words} --count 2"));
    let (comments, status) = counted.finish();
    assert!(status.success(), "{comments}");
    assert_eq!(comments.matches(": forwarded by ").count(), 2, "{comments}");

    // `head` closes the pipe after the first packet. Only standard error reaches the test.
    let script = "exec 3>&1; { \"$@\" 2>&3; echo \"exit $?\" >&3; } | head -c 100 >/dev/null";
    let (output, _) = agent.spawn_command(script, words).finish();
    assert_eq!(output, "watching\nexit 0\n");
}

/// Exchanges 20 UDP echoes between two pods. Returns an upper bound on the total number of packets
/// sent in both directions, including retries.
fn exchange_datagrams(from: &Pod, to: &Pod) -> usize {
    let sent = from.udp(to, &to.v4(), &[100; 20]);
    40 + 2 * usize::try_from(sent.lost).expect("few")
}

#[test]
fn tshark_reads_captures_with_verdicts() {
    let shop = Topology::shop_with_long_heartbeat(TestAttachMode::FastPath);
    let [web, _, far] = &shop.pods;
    let [agent, _] = &shop.agents;
    let file = |name: &str| shop.bed.directory.path().join(name);
    let capture = |name: &str, more: &str| {
        let words = "--pod shop/veth-web --peer shop/veth-far";
        agent.start_watch(&format!(
            "capture -w {} {words} {more}",
            file(name).display()
        ))
    };
    let mut inner = capture("inner.pcapng", "");
    let outer = capture("outer.pcapng", "--outer");
    let most = exchange_datagrams(web, far);
    let fields = ["frame.comment", "ip.src", "data.len", "vxlan.vni"];
    for (name, is_outer) in [("inner.pcapng", false), ("outer.pcapng", true)] {
        wait_for("all packets", || read(&file(name), &fields).len() >= 40);
        let packets = read(&file(name), &fields);
        assert!(packets.len() <= most);
        let (requests, replies): (Vec<_>, Vec<_>) = packets
            .iter()
            .partition(|it| it.starts_with("shop/veth-web:"));
        assert!(requests.len() >= 20 && replies.len() >= 20, "{packets:#?}");
        let is_whole = |it: &String| is_outer || it.ends_with("\t100\t");
        assert!(packets.iter().all(is_whole), "{packets:#?}");
        assert!(
            packets
                .iter()
                .any(|it| it.contains("shop/veth-far:5001: forwarded by fast path"))
        );
        assert_eq!(
            packets.iter().any(|it| it.ends_with("\t1")),
            is_outer,
            "{packets:#?}"
        );
    }
    inner.signal("-INT");
    let (output, status) = inner.finish();
    assert!(
        status.success() && output.contains(" packets, 0 lost: "),
        "{output}"
    );
    drop(outer);

    // The capture rotates files on time, and leaves valid files when killed.
    let talking = web
        .namespace
        .spawn(&format!("ping -q -i 0.01 {}", far.v4()));
    let rotated = capture("many.pcapng", "--rotate-s 2 --rotate-files 2");
    let length = |name: &str| fs::metadata(file(name)).map_or(0, |it| it.len());
    wait_for("the third file", || {
        // A stall can leave a file with one packet, which takes about 200 bytes.
        let (second, third) = (length("many-1.pcapng"), length("many-2.pcapng"));
        third > 100 && second + third > 4000 && !file("many.pcapng").exists()
    });
    rotated.signal("-KILL");
    drop((talking, rotated));
    // On a stalled machine, the capture may have rotated once more.
    let names = ["many-1.pcapng", "many-2.pcapng", "many-3.pcapng"];
    let left: Vec<_> = names.iter().filter(|it| file(it).exists()).collect();
    assert!((1..=2).contains(&left.len()), "{left:?}");
    let packets: usize = left.iter().map(|it| read(&file(it), &fields).len()).sum();
    assert!(packets > 10);
}

/// A running nfcapd, which stores the IPFIX records that it receives in a directory.
struct IpfixCollector {
    process: Process,
    directory: PathBuf,
    at: Namespace,
    port: u16,
}

impl IpfixCollector {
    fn start(at: &Namespace, directory: PathBuf, port: u16) -> Self {
        fs::create_dir(&directory).expect("a folder");
        let words = format!("nfcapd -w {} -b 127.0.0.1 -p {port}", directory.display());
        let mut command = at.command("sh");
        command.args(["-c", &format!("exec {words} 2>&1")]);
        command.stdin(Stdio::null());
        let mut process = Process::start(command);
        while !process.line().starts_with("Startup") {
            assert!(!process.has_exited(), "{words}");
        }
        Self {
            process,
            directory,
            at: at.clone(),
            port,
        }
    }

    /// Stops the collector and returns its records.
    fn records(&mut self) -> Vec<Value> {
        // A signal makes nfcapd discard what is queued, and also the datagram that it has just
        // received. So its queue has to be empty, and after that it has to be asleep in the next
        // receive call.
        let own = format!(":{:04X} ", self.port);
        wait_for("the collector to empty its queue", || {
            let sockets = self.at.run("cat /proc/net/udp");
            let socket = sockets.lines().find(|it| it.contains(&own));
            socket.is_some_and(|it| it.contains(":00000000 00:"))
        });
        let status = format!("/proc/{}/status", self.process.id());
        wait_for("the collector to process the last datagram", || {
            fs::read_to_string(&status).is_ok_and(|it| it.contains("State:\tS"))
        });
        self.process.signal("-TERM");
        let (log, _) = self.process.finish();
        assert!(log.contains("Sequence Errors: 0, Bad Packets: 0"), "{log}");
        let mut nfdump = Command::new("nfdump");
        let output = run_ok(nfdump.arg("-R").arg(&self.directory).args(["-o", "json"]));
        serde_json::from_str(&output).unwrap_or_else(|_| panic!("nfcapd: {log}\nnfdump: {output}"))
    }
}

/// Returns the total number of UDP packets and bytes that `records` show as sent by the address
/// `from`.
fn sum(records: &[Value], from: &str) -> (u64, u64) {
    let own = records
        .iter()
        .filter(|it| it["src4_addr"] == from && it["proto"] == 17);
    own.fold((0, 0), |(packets, bytes), it| {
        let number = |name: &str| it[name].as_u64().expect("a number");
        (packets + number("in_packets"), bytes + number("in_bytes"))
    })
}

#[test]
fn ipfix_counters_match_sent_traffic() {
    let ipfix = "[ipfix]\ncollector = \"127.0.0.1\"\ninterval_s = 1\ntemplate_interval_s = 1\n";
    let mut shop = Topology::shop(TestAttachMode::FastPath, ipfix);
    let [web, db, far] = &shop.pods;
    let node = &shop.nodes[0].namespace;
    let directory = shop.bed.directory.path().join("flows");
    let mut collector = IpfixCollector::start(node, directory, 4739);
    let mut sent = [0; 2];
    for _ in 0..3 {
        for (to, sent) in [far, db].into_iter().zip(&mut sent) {
            *sent += 30 + web.udp(to, &to.v4(), &[100; 30]).lost;
        }
    }
    let more = 30 + db.udp(far, &far.v4(), &[100; 30]).lost;
    shop.agents[0].stop();
    let records = collector.records();
    let packets = sent.iter().sum::<u64>();
    assert_eq!(sum(&records, &web.v4()), (packets, packets * 128));
    assert!(sum(&records, &db.v4()).0 >= more + 90);
    for it in &records {
        assert!(it["first"].as_str() <= it["last"].as_str(), "{it}");
    }
}
