//! Tests of exception packets: oversized, with an expired TTL, or for a destination that only the
//! kernel knows. Real kernels process the ICMP errors.

use std::thread::sleep;
use std::time::Duration;

use viaduct_api::drops::DropVerdict;

use crate::common::{LONG_HEARTBEAT, Node, Pod, TestAgent, Testbed, vtep_mac, wait_for};

/// Starts an agent with [`LONG_HEARTBEAT`], and waits for its route to the peer.
fn start_agent(bed: &Testbed, node: &Node, pod: &Pod, peer: u8) -> TestAgent {
    let agent = bed.agent(node, &[pod], &[(peer, &vtep_mac(peer))], LONG_HEARTBEAT);
    agent.await_first_route();
    agent
}

/// Runs `ping` `count` times with one request per run, and returns the combined output and errors.
/// Separate runs are used because a run with several requests waits only one interval for the last
/// reply.
fn ping_output(pod: &Pod, count: usize, args: &str) -> String {
    let mut ping = pod.namespace.command("ping");
    ping.args(["-n", "-c", "1", "-W", "10"]);
    ping.args(args.split_whitespace());
    let mut printed = Vec::new();
    for run in 0..count {
        if run > 0 {
            // The kernel rate-limits ICMP errors.
            sleep(Duration::from_millis(200));
        }
        let output = ping.output().expect("ping runs");
        printed.extend(output.stdout);
        printed.extend(output.stderr);
    }
    String::from_utf8_lossy(&printed).into_owned()
}

/// Raises a pod's MTU above the overlay's.
fn raise_mtu(node: &Node, pod: &Pod) {
    let (host, inside) = (&node.namespace, &pod.namespace);
    host.run(&format!("ip link set {} mtu 1500", pod.interface));
    inside.run("ip link set eth0 mtu 1500");
}

#[test]
fn time_exceeded_comes_from_each_nodes_overlay_address() {
    let mut bed = Testbed::new();
    let (a, b) = (bed.node(1, 1), bed.node(2, 1));
    let (web, far) = (bed.pod(&a, "web", 2), bed.pod(&b, "web", 2));
    let ra = start_agent(&bed, &a, &web, 2);
    let rb = start_agent(&bed, &b, &far, 1);
    for (to, hops) in [
        (far.v4(), ["10.244.1.0", "10.244.2.0"]),
        (far.v6(), ["fd00:10:244:1::", "fd00:10:244:2::"]),
    ] {
        for (ttl, hop) in (1..).zip(hops) {
            let output = ping_output(&web, 3, &format!("-t {ttl} {to}"));
            assert!(
                output.contains(&format!("From {hop} icmp_seq=1 Time")),
                "{to} with {ttl} hops: {output}"
            );
        }
        let output = ping_output(&web, 3, &format!("-t 3 {to}"));
        let replies = output.matches(" 1 received").count();
        assert_eq!(replies, 3, "three hops suffice: {output}");
    }
    for agent in [&ra, &rb] {
        assert_eq!(agent.dropped("hop-limit-exceeded"), 6);
        assert_eq!(agent.status().workers[0].icmp_errors, 6);
        agent.assert_balanced();
    }
}

/// Returns the hops to `to` as `traceroute` shows them, ending with the destination.
fn hops(from: &Pod, to: &str) -> Vec<String> {
    let output = from
        .namespace
        .run(&format!("traceroute -n -q 2 -w 10 -m 6 {to}"));
    let lines = output.lines().skip(1);
    let hop = |line: &str| line.split_whitespace().nth(1).map(str::to_owned);
    lines.map(|line| hop(line).expect("a hop")).collect()
}

#[test]
fn traceroute_is_same_for_workers_and_kernel_fallback() {
    let mut bed = Testbed::new();
    let (a, b) = (bed.node(1, 1), bed.node(2, 1));
    let (web, far) = (bed.pod(&a, "web", 2), bed.pod(&b, "web", 2));
    let mut ra = start_agent(&bed, &a, &web, 2);
    let mut rb = start_agent(&bed, &b, &far, 1);
    // traceroute sends sixteen probes at once, which exceeds the kernel's ICMP rate limit.
    far.namespace
        .run("sysctl -qw net.ipv4.icmp_ratemask=0 net.ipv6.icmp.ratelimit=0");
    let paths = [
        ["10.244.1.0".to_owned(), "10.244.2.0".to_owned(), far.v4()],
        [
            "fd00:10:244:1::".to_owned(),
            "fd00:10:244:2::".to_owned(),
            far.v6(),
        ],
    ];
    for path in &paths {
        assert_eq!(hops(&web, &path[2]), path);
    }
    for agent in [&ra, &rb] {
        assert!(agent.dropped("hop-limit-exceeded") >= 4);
    }
    for agent in [&mut ra, &mut rb] {
        agent.kill();
    }
    for path in &paths {
        assert_eq!(hops(&web, &path[2]), path, "by the kernel");
    }
}

/// Checks that a UDP sender learns the path MTU. The test sends datagrams with DF set from a pod
/// whose MTU exceeds the path MTU.
#[test]
fn udp_learns_the_path_mtu() {
    let mut bed = Testbed::new();
    let (a, b) = (bed.node(1, 1), bed.node(2, 1));
    let (web, far) = (bed.pod(&a, "web", 2), bed.pod(&b, "web", 2));
    raise_mtu(&a, &web);
    let ra = start_agent(&bed, &a, &web, 2);
    let _rb = start_agent(&bed, &b, &far, 1);
    for to in [far.v4(), far.v6()] {
        let output = web.namespace.run(&format!("tracepath -n -m 6 {to}"));
        assert!(output.contains("pmtu 1500"), "at first: {output}");
        assert!(output.contains("pmtu 1450 hops 3"), "at last: {output}");
        assert!(output.contains("reached"), "{output}");
    }
    assert!(ra.dropped("too-big") >= 2);
    ra.assert_balanced();
}

#[test]
fn pmtud_works_and_ipv4_without_df_is_fragmented() {
    let mut bed = Testbed::new();
    let (a, b) = (bed.node(1, 1), bed.node(2, 1));
    let (web, far) = (bed.pod(&a, "web", 2), bed.pod(&b, "web", 2));
    raise_mtu(&a, &web);
    raise_mtu(&b, &far);
    let ra = start_agent(&bed, &a, &web, 2);
    let rb = start_agent(&bed, &b, &far, 1);
    // The pods do not know the path MTU yet, so the workers fragment 1,500-byte packets in both
    // directions.
    let output = ping_output(&web, 5, &format!("-M dont -s 1472 {}", far.v4()));
    assert_eq!(output.matches(" 1 received").count(), 5, "{output}");
    assert_eq!(
        ra.interface("veth-web").originated,
        5,
        "one more fragment each"
    );
    assert_eq!(
        rb.interface("veth-web").originated,
        5,
        "one more fragment each"
    );
    // The pod fragments these packets, and the workers fragment them again.
    let output = ping_output(&web, 5, &format!("-M dont -s 4000 {}", far.v4()));
    assert_eq!(output.matches(" 1 received").count(), 5, "{output}");

    web.tcp(&far, &far.v4(), 300_000);
    web.tcp(&far, &far.v6(), 300_000);
    assert!(ra.dropped("too-big") > 0, "the senders had to learn");
    for (pod, to, size) in [(&web, far.v4(), 1472), (&far, web.v6(), 1452)] {
        let output = ping_output(pod, 2, &format!("-M do -s {size} {to}"));
        assert_eq!(output.matches(" 0 received").count(), 2, "{output}");
        let route = pod.namespace.run(&format!("ip route get {to}"));
        assert!(route.contains("mtu 1450"), "{route}");
    }
    ra.assert_balanced();
    rb.assert_balanced();
}

#[test]
fn packets_for_unmanaged_pod_are_punted_to_kernel() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let (web, other) = (bed.pod(&a, "web", 2), bed.pod(&a, "other", 3));
    other.add_host_routes(&a);
    let agent = bed.agent(&a, &[&web], &[], LONG_HEARTBEAT);
    assert_eq!(web.namespace.ping(&other.v4(), 5, 56), 5);
    assert_eq!(web.namespace.ping(&other.v6(), 5, 56), 5);
    web.tcp(&other, &other.v4(), 100_000);
    assert!(agent.interface("veth-web").punts > 15);
    let drops = agent.drops().drops;
    assert_eq!(drops[0].verdict, DropVerdict::Punted, "{drops:?}");
    assert_eq!(drops[0].reason, "no-route", "{drops:?}");
    agent.assert_balanced();
}

#[test]
fn icmp_errors_are_rate_limited() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let (web, dns) = (bed.pod(&a, "web", 2), bed.pod(&a, "dns", 3));
    let agent = bed.agent(&a, &[&web, &dns], &[], LONG_HEARTBEAT);
    let mut flood = web.namespace.command("ping");
    let words = format!("-q -l 200 -i 0.001 -c 1000 -W 1 -t 1 {}", dns.v4());
    let output = flood.args(words.split_whitespace()).output();
    output.expect("ping runs");
    // The worker may still have requests in its ring.
    wait_for("an error, sent or withheld, for each of 500 pings", || {
        let sent = agent.dropped("hop-limit-exceeded");
        let worker = &agent.status().workers[0];
        sent >= 500 && worker.icmp_errors + worker.icmp_errors_suppressed == sent
    });
    let worker = &agent.status().workers[0];
    assert!(worker.icmp_errors_suppressed > 0, "{worker:?}");
    agent.assert_balanced();
}

/// Checks that a packet to an unassigned cluster address gets an ICMP unreachable error. An
/// unreachable route in the kernel produces the error, whichever datapath the packet took.
#[test]
fn unassigned_cluster_address_is_unreachable() {
    let mut bed = Testbed::new();
    let a = bed.node(1, 1);
    let web = bed.pod(&a, "web", 2);
    // The kernel rate-limits its ICMP errors too.
    a.namespace
        .run("sysctl -qw net.ipv4.icmp_ratemask=0 net.ipv6.icmp.ratelimit=0");
    let mut agent = bed.agent(&a, &[&web], &[(2, &vtep_mac(2))], LONG_HEARTBEAT);
    for state in ["running", "killed"] {
        for address in ["10.244.7.7", "fd00:10:244:7::7"] {
            let output = ping_output(&web, 2, address);
            let unreachable = output.contains("Unreachable") || output.contains("No route");
            assert!(
                unreachable && output.matches("+1 errors").count() == 2,
                "{state}, {address}: {output}"
            );
        }
        if state == "running" {
            assert_eq!(agent.dropped("no-route"), 0);
            // The last ICMP error may arrive before its punt is counted.
            wait_for("four punts", || agent.interface("veth-web").punts >= 4);
            agent.kill();
        }
    }
}
