//! Checks that a worker's full loop, on real sockets, neither allocates nor frees.

use std::alloc::{GlobalAlloc, Layout, System};
use std::net::IpAddr;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::sleep;
use std::time::Duration;

use viaduct_encap::{MacAddr, Vni, VtepMacs};
use viaduct_fib::{
    FibPublisher, FibReaderFactory, FibUpdate, InterfaceId, Network, NetworkId, PodInterface,
};
use viaduct_router::{
    AttachHook, ClusterPrefix, PodAttachment, Router, RouterOptions, WorkerTotals,
};

use crate::common::{Testbed, wait_for};

/// Counts the allocator calls of all threads. The test's own thread sleeps during the measurement.
static CALLS: AtomicU64 = AtomicU64::new(0);

struct AllocCallCounter;

// SAFETY: forwards every call to the system allocator.
unsafe impl GlobalAlloc for AllocCallCounter {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        CALLS.fetch_add(1, Ordering::Relaxed);
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        CALLS.fetch_add(1, Ordering::Relaxed);
        // SAFETY: the caller upholds the contract of `GlobalAlloc::dealloc`.
        unsafe { System.dealloc(at, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: AllocCallCounter = AllocCallCounter;

const PINS: &str = "VIADUCT_TEST_PINS";
const MACS: &str = "VIADUCT_TEST_MACS";
const WORKERS: &str = "VIADUCT_TEST_WORKERS";
/// The environment variable that selects AF_XDP mode instead of tc without the fast path.
const AF_XDP: &str = "VIADUCT_TEST_AF_XDP";
const PODS: [&str; 2] = ["veth-web", "veth-dns"];

#[test]
fn xdp_worker_loop_does_not_allocate() {
    assert_no_allocations(1, Some(AF_XDP));
}

#[test]
fn af_xdp_mode_does_not_allocate() {
    assert_no_allocations(2, Some(AF_XDP));
}

#[test]
fn upcall_veth_worker_loop_does_not_allocate() {
    assert_no_allocations(2, None);
}

/// The pods' gateway MAC, set on the host end of each veth.
const GATEWAY: MacAddr = MacAddr([2, 0, 0, 0, 3, 1]);

/// Asserts that the workers do not allocate memory while they handle pod traffic. The workers run
/// in a child process in the node's namespace. The traffic consists of plain pings, packets whose
/// TTL expires, unroutable packets that are punted to the kernel, and many flows.
fn assert_no_allocations(workers: u8, mode: Option<&str>) {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let web = bed.pod_with_queues(&a, "web", 2, workers);
    let dns = bed.pod(&a, "dns", 3);
    for pod in PODS {
        a.namespace
            .run(&format!("ip link set {pod} address {GATEWAY}"));
    }
    let mut command = a.namespace.command("timeout");
    command
        .arg("60")
        .arg(std::env::current_exe().expect("this program"))
        .args([
            "--exact",
            "af_xdp::allocations::counted_turns",
            "--ignored",
            "--nocapture",
        ])
        .env(crate::common::MAX_QUEUE_WAIT, "8000")
        .env(PINS, bed.pins())
        .env(WORKERS, workers.to_string())
        .env(
            MACS,
            format!(
                "{} {}",
                web.namespace.mac("eth0"),
                dns.namespace.mac("eth0")
            ),
        )
        .stdin(Stdio::null());
    command.envs(mode.map(|it| (it, "1")));
    let inner = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let inner = inner.expect("the test runs again");
    let mut pings: Vec<_> = ["10.244.1.3", "-t 1 10.244.1.3", "10.244.9.9"]
        .into_iter()
        .map(|to| {
            let mut ping = web.namespace.command("ping");
            let words = format!("-q -i 0.01 -c 6000 {to}");
            ping.args(words.split_whitespace())
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            ping.spawn().expect("ping runs")
        })
        .collect();
    let _flows = web.udp_flood(&dns.v4(), 16);
    let output = inner.wait_with_output().expect("the test ends");
    for ping in &mut pings {
        let _ = ping.kill();
        let _ = ping.wait();
    }
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{text}");
}

/// Starts a datapath with the underlay and both pods attached.
fn router(readers: &FibReaderFactory, macs: &[MacAddr]) -> Router {
    let workers = std::env::var(WORKERS).expect("run by another test");
    let workers: usize = workers.parse().expect("a number");
    let af_xdp = std::env::var_os(AF_XDP).is_some();
    let options = RouterOptions {
        not_xdp: None,
        af_xdp,
        lacks_fallback: false,
        memif_budget: None,
        clsact: false,
        flows: true,
        native_routing: false,
        fast_node_ports: false,
        locks_all_pods: false,
        underlay: if af_xdp {
            AttachHook::Xdp
        } else {
            AttachHook::Tc
        },
        fast_path: af_xdp,
        workers,
        cpus: None,
        adaptive: true,
        batch_delay: Duration::from_micros(25),
        max_pods: 2,
        flow_cache: 1024,
        max_flows: viaduct_router::MIN_DEFAULT_FLOWS,
        heartbeat_timeout: Duration::from_millis(500),
        xdp_mode: None,
        zero_copy: false,
        nic: viaduct_router::NicProperties::default(),
        max_queues: None,
        fail_closed: false,
        pins: std::env::var_os(PINS).expect("run by another test").into(),
    };
    let mut router = Router::start(options, readers).expect("a router");
    let vni = Vni::new(1).expect("a VNI");
    router
        .programs
        .set_cluster(std::iter::once(&ClusterPrefix {
            vni,
            address: [10, 244, 0, 0].into(),
            length: 16,
            to_workers: true,
        }))
        .expect("a prefix");
    let index = |name: &str| {
        let output = Command::new("ip")
            .args(["-j", "link", "show", name])
            .output();
        let links: serde_json::Value =
            serde_json::from_slice(&output.expect("ip runs").stdout).expect("JSON");
        u32::try_from(links[0]["ifindex"].as_u64().expect("an index")).expect("small")
    };
    router
        .attach(InterfaceId::UNDERLAY, "eth0", index("eth0"), None)
        .expect("the underlay");
    for (n, name) in (1u16..).zip(PODS) {
        let pod = PodAttachment {
            af_xdp,
            container: false,
            vni,
            mac: macs[usize::from(n) - 1],
            addresses: vec![[10, 244, 1, 1 + u8::try_from(n).expect("small")].into()],
            kernel_fallback: true,
            bypasses_workers: false,
            granted_sources: Vec::new(),
        };
        router
            .attach(InterfaceId(n), name, index(name), Some(pod))
            .expect("a pod");
    }
    router
}

/// The child process of [`assert_no_allocations`]. It cannot run by itself.
#[test]
#[ignore = "needs the namespace and the traffic of another test"]
fn counted_turns() {
    let macs = std::env::var(MACS).expect("run by another test");
    let macs: Vec<MacAddr> = macs.split(' ').map(|m| m.parse().expect("a MAC")).collect();
    let (mut publisher, readers) = FibPublisher::new();
    let network = NetworkId(0);
    let mut updates = vec![FibUpdate::PutNetwork {
        id: network,
        network: Network {
            vni: Vni::new(1).expect("a VNI"),
            udp_port: 8472,
            vtep_macs: VtepMacs::both(MacAddr([2, 0, 0, 0, 1, 1])),
            overlay_v4: Some([10, 244, 1, 0].into()),
            overlay_v6: None,
        },
    }];
    for (n, mac) in (1u16..).zip(&macs) {
        let id = InterfaceId(n);
        let interface = PodInterface {
            network,
            mac: *mac,
            gateway_mac: GATEWAY,
            mtu: 1450,
            identity: 0,
            policy_enforced: false,
            limits: viaduct_fib::BandwidthLimits::default(),
        };
        let address = IpAddr::from([10, 244, 1, 1 + u8::try_from(n).expect("small")]);
        updates.extend([
            FibUpdate::PutInterface { id, interface },
            FibUpdate::PutLocal {
                network,
                address,
                interface: id,
            },
        ]);
    }
    for update in &updates {
        publisher.apply(update.clone()).expect("an update");
    }
    publisher.publish().expect("published");

    let mut router = router(&readers, &macs);
    for update in &updates {
        router.offload(update).expect("an update");
    }
    let seen = |router: &Router| {
        let web = router.interface_totals(InterfaceId(1));
        let totals = router.workers.totals();
        let sum = |of: fn(&WorkerTotals) -> u64| totals.iter().map(of).sum::<u64>();
        let punts: u64 = web.punts.iter().map(|(_, n)| n).sum();
        (web.rx_packets, sum(|w| w.icmp_errors), punts)
    };
    sleep(Duration::from_secs(1));
    // A sender may stall for a whole window. Allocator calls count in every window.
    let mut calls = 0;
    wait_for("a window with traffic of each kind", || {
        let began = seen(&router);
        let before = CALLS.load(Ordering::Relaxed);
        sleep(Duration::from_secs(3));
        calls += CALLS.load(Ordering::Relaxed) - before;
        let ended = seen(&router);
        println!("packets, ICMP errors, punts: {began:?} {ended:?}");
        ended.0 > began.0 + 100 && ended.1 > began.1 + 20 && ended.2 > began.2 + 20
    });
    assert_eq!(calls, 0, "calls of the allocator");
}
