//! Tests that a memif pod reaches everything, on the expected path.

use std::io::ErrorKind;
use std::thread::sleep;
use std::time::{Duration, Instant};

use viaduct_router::memif::ClientOptions;

use super::diagnostics;
use super::rig::Path::{Leased, Ordinary};
use super::rig::{
    PORT, Rig, TIMEOUT, TRANSPORTS, addresses, bind, deliver, describe, exchange, open, open_all,
    receive, unused_port,
};
use crate::common::{
    Flow, SMALL, TestAttachMode, Transport, assert_ordered_burst, socket_address, wait_for,
};

const CLUSTER_IPS: [&str; 2] = ["10.96.0.10", "fd00:96::10"];

#[test]
fn on_a_default_node() {
    check_all(TestAttachMode::FastPath);
}

#[test]
fn in_af_xdp_mode() {
    check_all(TestAttachMode::AfXdp);
}

#[test]
fn fragments_keep_their_order_on_a_default_node() {
    check_fragment_order(TestAttachMode::FastPath);
}

#[test]
fn fragments_keep_their_order_in_af_xdp_mode() {
    check_fragment_order(TestAttachMode::AfXdp);
}

/// Conntrack reassembles them, so the worker reinjects each first fragment.
#[test]
fn fragments_pass_a_policy_on_a_default_node() {
    let rig: Rig = Rig::new(TestAttachMode::FastPath, 1);
    let [app, _, near, far] = &rig.cluster.pods;
    rig.isolate_app();
    for peer in [near, far] {
        for to in addresses(app) {
            let mut flow = open(&peer.namespace, Transport::Udp, &to, PORT);
            for _ in 0..2 {
                rig.await_paths(app, &mut flow, [Leased; 2]);
                assert_eq!(flow.exchange([3000, SMALL], TIMEOUT).unwrap().server, "app");
            }
        }
    }
}

fn check_fragment_order(mode: TestAttachMode) {
    let rig: Rig = Rig::new(mode, 1);
    let pods = &rig.cluster.pods;
    let app = (&rig.apps[0].namespace, &pods[0]);
    let twin = (&rig.apps[1].namespace, &pods[1]);
    let far = (&pods[3].namespace, &pods[3]);
    for (ends, name) in [
        ([app, far], "to far"),
        ([far, app], "from far"),
        ([app, twin], "to twin"),
    ] {
        for family in 0..2 {
            let [from, to] = ends
                .map(|(namespace, pod)| bind(namespace, &addresses(pod)[family], unused_port()));
            from.connect(to.local_addr().unwrap()).unwrap();
            wait_for("the client's lease", || {
                let counts = rig.agent().count_memif(&pods[0], || {
                    for _ in 0..10 {
                        deliver(&from, &to, b"request");
                        deliver(&to, &from, b"reply");
                    }
                });
                counts[Leased as usize][0] >= 9
            });
            assert_ordered_burst(&format!("{name}: {from:?}"), rig.agent(), &from, &to, 3000);
        }
    }
}

fn check_all(mode: TestAttachMode) {
    let mut rig = Rig::new(mode, 2);
    // A full-sized frame is a chain of six buffers, and chains wrap around the ring.
    rig.apps[0].connect(&ClientOptions {
        queues: 2,
        log2_ring_size: 9,
        buffer_size: 256,
    });
    // A client that sends first may have its own MAC.
    (rig.apps[0].namespace).run("ip link set viaduct-e0 address 02:00:00:00:00:99");
    add_service(&rig);
    check_idle_workers(&rig);
    check_queues(&rig);
    check_peers(&rig);
    check_steering(&rig);
    check_lengths_and_bursts(&rig);
    check_icmp_errors(&rig);
    check_service(&rig);
    diagnostics::check(&rig);
    rig.agent().assert_no_frame_leaks();
}

fn add_service(rig: &Rig) {
    let ports = |it| format!("[{{name: t, port: {it}}}, {{name: u, protocol: UDP, port: {it}}}]");
    let (bed, far) = (&rig.cluster.bed, &rig.cluster.pods[3]);
    let objects = format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: far, namespace: shop}}\n\
         spec: {{clusterIPs: {CLUSTER_IPS:?}, ports: {}}}\n{}",
        ports(80),
        bed.slices("far", &ports(PORT), &[far.backend()])
    );
    bed.manifest("service.yaml", &objects);
    wait_for("the Service", || {
        let table = rig.agent().namespace.agent_table();
        table.contains(CLUSTER_IPS[0])
    });
}

fn check_idle_workers(rig: &Rig) {
    let iterations = || -> u64 {
        let workers = rig.agent().status().workers;
        workers.iter().map(|it| it.iterations).sum()
    };
    let twin = rig.cluster.pods[1].v4();
    let mut flow = open(&rig.apps[0].namespace, Transport::Udp, &twin, PORT);
    exchange(&mut flow, SMALL);
    wait_for("the workers to sleep", || {
        let before = iterations();
        sleep(Duration::from_millis(300));
        iterations() - before < 50
    });
    // Without an interrupt, each packet would wait for a worker's heartbeat.
    wait_for("interrupts to wake the workers", || {
        (0..3).all(|_| {
            sleep(Duration::from_millis(30));
            let began = Instant::now();
            exchange(&mut flow, SMALL);
            began.elapsed() < Duration::from_millis(30)
        })
    });
}

fn check_queues(rig: &Rig) {
    let [app, _, _, far] = &rig.cluster.pods;
    let workers = rig.agent().memif(app).rx_workers;
    assert!(workers == [0, 1] || workers == [1, 0], "{workers:?}");
    let receiver = bind(&far.namespace, &far.v4(), unused_port());
    for (port, worker) in (4998..).zip(workers) {
        let sender = bind(&rig.apps[0].namespace, &app.v4(), port);
        let count = || rig.agent().status().workers[worker].rx_packets;
        wait_for(&format!("worker {worker} to read its ring"), || {
            let before = count();
            (0..20).for_each(|_| deliver(&sender, &receiver, b"x"));
            count() >= before + 20
        });
    }
}

/// Checks flows that either end opens. The larger messages are fragmented or segmented.
fn check_peers(rig: &Rig) {
    let ([app, twin, near, far], own) = (&rig.cluster.pods, &rig.apps[0].namespace);
    let outside = ["192.0.2.50", "fd00:99::50"].map(str::to_owned);
    for (from, to, server, expected) in [
        (own, addresses(far), "far", [Leased; 2]),
        (own, addresses(near), "near", [Leased; 2]),
        (own, addresses(twin), "twin", [Leased; 2]),
        (own, outside, "outside", [Ordinary; 2]),
        (&far.namespace, addresses(app), "app", [Leased; 2]),
        (&near.namespace, addresses(app), "app", [Leased; 2]),
        (&rig.agent().namespace, addresses(app), "app", [Ordinary; 2]),
    ] {
        for mut flow in open_all(from, &to, PORT) {
            let first = exchange(&mut flow, SMALL);
            assert_eq!(first.server, server);
            rig.await_paths(app, &mut flow, expected);
            for length in [1402, 1422, 9000] {
                assert_eq!(exchange(&mut flow, length), first);
            }
        }
    }
    exchange(&mut open(own, Transport::Tcp, &far.v4(), PORT), 300_000);
}

/// Checks the ends of the port ranges, and that the pod's kernel keeps all other traffic.
fn check_steering(rig: &Rig) {
    let [app, _, _, far] = &rig.cluster.pods;
    let ports = [3999, 4999, 5000, 5001];
    let expected = [["eth0"; 2], ["app"; 2], ["eth0", "app"], ["eth0"; 2]];
    let _kernel = app.namespace.serve("eth0", &ports);
    let _memif = rig.apps[0].namespace.serve("app", &ports);
    for to in addresses(app) {
        for from in [&far.namespace, &rig.apps[1].namespace] {
            for (port, servers) in ports.into_iter().zip(expected) {
                for (transport, server) in TRANSPORTS.into_iter().zip(servers) {
                    let mut flow = open(from, transport, &to, port);
                    for length in [SMALL, SMALL, SMALL, 3000] {
                        assert_eq!(exchange(&mut flow, length).server, server, "port {port}");
                    }
                }
            }
        }
        assert_eq!(far.namespace.ping(&to, 1, 3000), 1);
    }
}

/// Sends frames that end around a buffer's end, and then more than a batch at once.
fn check_lengths_and_bursts(rig: &Rig) {
    let end = |it: usize| {
        bind(
            &rig.apps[it].namespace,
            &rig.cluster.pods[it].v4(),
            unused_port(),
        )
    };
    let (app, twin) = (end(0), end(1));
    let bytes: Vec<u8> = (0..251).cycle().take(500).collect();
    for (from, to) in [(&app, &twin), (&twin, &app)] {
        for length in [0, 1, 21, 22, 23, 213, 214, 215, 469, 470, 471] {
            deliver(from, to, &bytes[..length]);
        }
        for number in 0..150 {
            from.send_to(&[number], to.local_addr().unwrap()).unwrap();
        }
        let mut numbers: Vec<_> = (0..150).flat_map(|_| receive(to)).collect();
        numbers.sort_unstable();
        assert_eq!(numbers, bytes[..150]);
    }
}

/// Checks that "port unreachable" reaches the stack that sent the datagram.
fn check_icmp_errors(rig: &Rig) {
    let ([app, twin, _, far], own) = (&rig.cluster.pods, &rig.apps[0].namespace);
    for (from, port, to) in [
        (own, unused_port(), far),
        (own, unused_port(), twin),
        (&app.namespace, 6000, far),
        (&far.namespace, 6000, app),
    ] {
        for to in addresses(to) {
            let to = socket_address(&to, 4990);
            let mut flow = from.flow(Transport::Udp, to, port).unwrap();
            let error = flow.exchange([SMALL; 2], TIMEOUT).unwrap_err();
            assert_eq!(
                error.kind(),
                ErrorKind::ConnectionRefused,
                "{}",
                describe(&flow)
            );
        }
    }
}

/// Checks that flows to a ClusterIP are leased, and still refresh their conntrack entries.
fn check_service(rig: &Rig) {
    let app = &rig.cluster.pods[0];
    let mut flows = open_all(&rig.apps[0].namespace, &CLUSTER_IPS.map(str::to_owned), 80);
    let replies = |flows: &mut [Flow], length| -> Vec<_> {
        flows.iter_mut().map(|it| exchange(it, length)).collect()
    };
    let await_leases = |flows: &mut [Flow]| {
        wait_for("leases with DNAT", || {
            let leased = flows.iter_mut().map(|it| rig.takes(app, it, [Leased; 2]));
            leased.filter(|it| *it).count() == 4
        });
    };
    let timeouts = || -> Vec<u64> {
        let entries = rig.agent().namespace.run("conntrack -L");
        let ours = entries.lines().filter(|it| it.contains(" dport=80 "));
        ours.filter_map(|it| it.split_whitespace().nth(2)?.parse().ok())
            .collect()
    };
    let first = replies(&mut flows, SMALL);
    await_leases(&mut flows);
    let (initial, start, mut refreshed) = (timeouts(), Instant::now(), [false; 4]);
    wait_for("each conntrack entry to be refreshed", || {
        assert_eq!(replies(&mut flows, SMALL), first);
        // Without a refresh, a timeout falls by at least the elapsed time. It need not rise between
        // two readings: on a slow machine, each of them follows a refresh.
        let (elapsed, now) = (start.elapsed().as_secs(), timeouts());
        assert_eq!(now.len(), 4);
        (0..4).for_each(|it| refreshed[it] |= now[it] + elapsed > initial[it]);
        refreshed == [true; 4]
    });
    await_leases(&mut flows);
    diagnostics::check_capture(rig, &mut flows[1], "--service far");
    assert_eq!(replies(&mut flows, 3000), first);
}
