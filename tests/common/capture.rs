//! Captures packets with tcpdump, and decodes them with tshark.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::{Namespace, Node, PYTHON, Pod, Process, Testbed, run_ok, wait_for};

impl Pod {
    /// Runs [`Namespace::capture`] on the pod's interface.
    pub fn capture(&self, file: &Path, packets: usize, filter: &str) -> Process {
        self.namespace.capture("eth0", file, packets, filter)
    }
}

impl Namespace {
    /// Starts tcpdump on an interface. It exits after capturing `packets` packets that match
    /// `filter`.
    pub fn capture(&self, interface: &str, file: &Path, packets: usize, filter: &str) -> Process {
        let mut command = self.command("tcpdump");
        command
            .args(["-U", "-i", interface, "-c", &packets.to_string(), "-w"])
            .arg(file)
            .args(filter.split_whitespace())
            .stdin(Stdio::null())
            .stderr(Stdio::null());
        let process = Process::start(command);
        wait_for("the capture to begin", || file.exists());
        process
    }
}

/// Returns tshark's `fields` for the captured packets that match `filter`, one line per packet.
pub fn captured(file: &Path, filter: &str, options: &[&str], fields: &[&str]) -> Vec<String> {
    let mut tshark = Command::new("tshark");
    tshark
        .arg("-r")
        .arg(file)
        .args(["-Y", filter, "-T", "fields"]);
    // Also decode Linux's default port as VXLAN.
    tshark.args(["-d", "udp.port==8472,vxlan"]);
    for option in options {
        tshark.args(["-o", option]);
    }
    for field in fields {
        tshark.args(["-e", field]);
    }
    run_ok(&mut tshark).lines().map(str::to_owned).collect()
}

/// Captures underlay traffic at a node's switch port while `work` runs. For each tshark filter, the
/// result lists the lengths of the matching packets in bytes.
///
/// The fast path keeps GSO packets whole, so one captured packet may hold 64 KiB of a stream. Count
/// bytes for streams, and packets only for pings and datagrams.
pub fn captured_lengths<const N: usize>(
    bed: &Testbed,
    node: &Node,
    filters: [&str; N],
    work: impl FnOnce(),
) -> [Vec<usize>; N] {
    let underlay = (&node.switch, node.switch_port.as_str());
    let capture = capture(bed, underlay, (&node.namespace, "eth0"), work);
    filters.map(|filter| {
        let mut tshark = Command::new("tshark");
        let words = "-d udp.port==8472,vxlan -d tcp.port==5000,data -d udp.port==5001,data -o udp.check_checksum:TRUE -o ip.check_checksum:TRUE";
        tshark.args(words.split_whitespace()).arg("-r").arg(&capture).args(["-Y", filter]);
        tshark.args(["-T", "fields", "-e", "frame.len"]);
        let lengths = run_ok(&mut tshark);
        lengths.lines().map(|length| length.parse().expect("a length")).collect()
    })
}

/// Captures packets on `interface` while `work` runs, and returns the path of the pcap file.
/// `other_end` is the interface at the other end of the link. A marker packet sent from `other_end`
/// signals the end of the capture.
pub fn capture(
    bed: &Testbed,
    (namespace, interface): (&Namespace, &str),
    (other, other_end): (&Namespace, &str),
    work: impl FnOnce(),
) -> PathBuf {
    let capture = bed.directory.path().join("capture.pcap");
    let _ = fs::remove_file(&capture);
    let mut tcpdump = namespace.command("tcpdump");
    // The buffer holds a whole capture. In immediate mode, each packet would take 64 KB of it.
    tcpdump
        .args(["-U", "-s", "65600", "-B", "65536"])
        .args(["-i", interface, "-w"])
        .arg(&capture)
        .stderr(Stdio::piped());
    let tcpdump = tcpdump.spawn().expect("tcpdump runs");
    wait_for("the capture to begin", || capture.exists());
    work();
    // A signal stops tcpdump even with packets unread, so first wait until it has written a marker
    // frame.
    let end = "import socket, sys; s = socket.socket(socket.AF_PACKET, socket.SOCK_RAW); \
               s.bind((sys.argv[1], 0)); \
               s.send(bytes(12) + b\"\\x88\\xb5end of the capture\" + bytes(40))";
    run_ok(other.command(PYTHON).args(["-c", end, other_end]));
    wait_for("the capture to have all", || {
        let file = fs::read(&capture).unwrap_or_default();
        file.windows(18).any(|part| part == b"end of the capture")
    });
    run_ok(Command::new("kill").arg(tcpdump.id().to_string()));
    let report = tcpdump.wait_with_output().expect("tcpdump ends").stderr;
    let report = String::from_utf8_lossy(&report);
    assert!(report.contains("\n0 packets dropped by kernel"), "{report}");
    capture
}
