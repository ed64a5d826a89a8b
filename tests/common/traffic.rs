//! Generates verified traffic between pods, and captures packets.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::{Namespace, Node, Pod, Process, Testbed, run_ok, text, wait_for};

impl Pod {
    /// Sends `bytes` bytes of a pattern over TCP to `address` in the pod `to`, and asserts that
    /// they arrive intact.
    pub fn tcp(&self, to: &Pod, address: &str, bytes: usize) {
        let data = std::env::temp_dir().join(format!("{}-data", self.namespace.name));
        let pattern: Vec<u8> = (0..bytes)
            .map(|i| ((i * 2_654_435_761) >> 7) as u8)
            .collect();
        fs::write(&data, &pattern).expect("data is written");
        let family = if address.contains(':') {
            "TCP6"
        } else {
            "TCP4"
        };
        let listen = format!("{family}-LISTEN:5000,reuseaddr");
        let sink = data.with_extension("received");
        let file = fs::File::create(&sink).expect("a file for what arrives");
        let mut server = to.namespace.command("timeout");
        server
            .args(["30", "socat", "-u", &listen, "STDOUT"])
            .stdout(file);
        let mut server = server.spawn().expect("socat runs");
        to.namespace.await_listeners(5000, 1);
        let target = if address.contains(':') {
            format!("TCP6:[{address}]:5000")
        } else {
            format!("TCP4:{address}:5000")
        };
        let source = format!("FILE:{}", data.display());
        let until = Instant::now() + Duration::from_secs(10);
        loop {
            let sent: Output = self
                .namespace
                .command("timeout")
                .args(["30", "socat", "-u", &source, &target])
                .output()
                .expect("socat runs");
            if sent.status.success() {
                break;
            }
            assert!(
                Instant::now() < until,
                "tcp to {address}: {}",
                text(&sent.stderr)
            );
            sleep(Duration::from_millis(50));
        }
        let _ = server.wait();
        let received = fs::read(&sink).expect("what arrived");
        let _ = fs::remove_file(&sink);
        let _ = fs::remove_file(&data);
        assert!(
            received == pattern,
            "tcp to {address}: {} of {bytes} bytes, or not the same",
            received.len()
        );
    }
}

/// The path of Debian's Python interpreter. The `python3` in `PATH` is not used, because it might
/// be a version manager's shim.
pub const PYTHON: &str = "/usr/bin/python3";
const PORT: &str = "5001";

pub fn script(name: &str) -> String {
    format!("{}/tests/common/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// The result of a UDP echo test.
#[derive(Debug)]
pub struct UdpEchoStats {
    pub answered: u64,
    pub lost: u64,
}

/// The result of a one-way UDP test over many flows.
#[derive(Debug)]
pub struct UdpFlowStats {
    pub received: u64,
    pub flows: u64,
    /// Datagrams with a corrupted payload.
    pub bad: u64,
}

impl Pod {
    fn udp_server(&self, words: &str) -> Process {
        self.namespace.start_script("udp.py", words)
    }

    fn udp_client(&self, words: &str) -> String {
        self.namespace
            .run(&format!("{PYTHON} {} {words}", script("udp.py")))
    }

    /// Sends one datagram of each size to an echo server at `address` in the pod `to`, and verifies
    /// the replies. Retries a lost datagram up to three times.
    pub fn udp(&self, to: &Pod, address: &str, sizes: &[usize]) -> UdpEchoStats {
        self.udp_echo(to, address, sizes, "")
    }

    /// Like [`udp`](Self::udp), but lets routers fragment the datagrams.
    pub fn udp_fragmentable(&self, to: &Pod, address: &str, sizes: &[usize]) -> UdpEchoStats {
        self.udp_echo(to, address, sizes, "-cut")
    }

    fn udp_echo(&self, to: &Pod, address: &str, sizes: &[usize], how: &str) -> UdpEchoStats {
        let _server = to.udp_server(&format!("echo{how} {address} {PORT}"));
        let sizes: Vec<String> = sizes.iter().map(ToString::to_string).collect();
        let report = self.udp_client(&format!("ask{how} {address} {PORT} {}", sizes.join(" ")));
        let report: Value = serde_json::from_str(&report).expect("JSON");
        let number = |name: &str| report[name].as_u64().expect("a number");
        UdpEchoStats {
            answered: number("answered"),
            lost: number("lost"),
        }
    }

    /// Sends UDP datagrams in one direction, from `flows` source ports. Each port sends `each`
    /// datagrams.
    pub fn udp_flows(&self, to: &Pod, address: &str, flows: u32, each: u32) -> UdpFlowStats {
        let words = format!("{address} {PORT} {flows} {each}");
        let mut server = to.udp_server(&format!("count {words}"));
        let mut command = self.namespace.command(PYTHON);
        command
            .arg(script("udp.py"))
            .args(format!("send {words} paced").split(' '));
        let mut client = Process::start_with_input(command);
        // One datagram per flow is in flight, so no queue overflows while its reader stalls.
        for _ in 0..each {
            assert_eq!(server.line(), "round");
            client.write("\n");
        }
        let (report, status) = server.finish();
        assert!(status.success(), "udp.py count: {status}");
        let report: Value = serde_json::from_str(&report).expect("JSON");
        let number = |name: &str| report[name].as_u64().expect("a number");
        UdpFlowStats {
            received: number("received"),
            flows: number("flows"),
            bad: number("bad"),
        }
    }

    /// Starts a process that sends datagrams to `address` from `flows` source ports, until the
    /// returned process is dropped. Nothing needs to listen at `address`.
    pub fn udp_flood(&self, address: &str, flows: u32) -> Process {
        let words = format!("send {address} {PORT} {flows} 1000000");
        self.namespace
            .spawn(&format!("{PYTHON} {} {words}", script("udp.py")))
    }

    /// Sends a burst of datagrams. Needs no receiver.
    pub fn udp_burst(&self, address: &str, datagrams: u32) {
        self.udp_client(&format!("send {address} {PORT} 1 {datagrams}"));
    }

    /// Sends 64-byte datagrams as fast as possible, until the returned process is dropped.
    pub fn flood(&self, address: &str) -> Process {
        self.namespace
            .spawn(&format!("{PYTHON} {} flood {address}", script("udp.py")))
    }

    /// Sends an SCTP INIT. `crc` selects its CRC32c: `zero`, `right` or `wrong`. Returns the CRC
    /// that the receiver should see, in hex and in wire byte order.
    pub fn sctp(&self, source: &str, destination: &str, tag: u32, crc: &str) -> String {
        self.namespace
            .run(&format!(
                "{PYTHON} {} {source} {destination} {tag} {crc}",
                script("sctp.py")
            ))
            .trim()
            .to_owned()
    }

    /// Runs [`Namespace::capture`] on the pod's interface.
    pub fn capture(&self, file: &Path, packets: usize, filter: &str) -> Process {
        self.namespace.capture("eth0", file, packets, filter)
    }
}

impl Namespace {
    /// Starts a script in `tests/common` with its stdin piped, and waits until it prints "ready".
    pub fn start_script(&self, name: &str, words: &str) -> Process {
        let mut command = self.command(PYTHON);
        command.arg(script(name)).args(words.split_whitespace());
        let mut process = Process::start_with_input(command);
        assert_eq!(process.line(), "ready", "{name} {words}");
        process
    }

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
