//! Tests of cluster prefixes that overlap the host's addresses, gateways or routes.

use std::fs;
use std::process::Output;

use crate::common::{Namespace, Node, Testbed, vtep_mac, wait_for};

/// A node whose host reaches a remote address through its default route.
struct OverlapRig {
    bed: Testbed,
    node: Node,
    far: Namespace,
}

impl OverlapRig {
    fn new(remote: &str) -> Self {
        let mut bed = Testbed::new();
        let node = bed.node(1, 1);
        let far = bed.node(9, 1).namespace;
        far.run(&format!("ip address add {remote}/16 dev lo"));
        node.namespace.run("ip route add default via 192.0.2.9");
        // The kernel adds the link-local address some time after the link comes up.
        wait_for("the link-local address", || {
            let addresses = node.namespace.run("ip address show dev eth0");
            addresses.contains("inet6 fe80::") && !addresses.contains("tentative")
        });
        Self { bed, node, far }
    }

    /// Runs `viaduct SUBCOMMAND` with the configuration key `cluster_prefixes` set to `cluster`.
    /// The subcommand is either `check`, or a `run` that is expected to exit.
    fn run_viaduct(&self, subcommand: &str, cluster: &str) -> Output {
        let config = format!(
            "[node]\nname = \"x\"\n[underlay]\ninterface = \"eth0\"\n[workers]\nmax_pods = 4\n\
             [runtime]\ndirectory = \"{}\"\nbpffs = \"{}\"\n\
             [[networks]]\nname = \"default\"\nvni = 1\nvtep_mac = \"{}\"\n\
             pod_prefixes = [\"10.244.1.0/24\"]\ncluster_prefixes = [{cluster}]\n",
            self.bed.directory.path().display(),
            self.bed.pins().display(),
            vtep_mac(1),
        );
        let file = self.bed.directory.path().join("overlap.toml");
        fs::write(&file, config).expect("the configuration is written");
        let mut command = self.node.namespace.command("timeout");
        command
            .args(["20", env!("CARGO_BIN_EXE_viaduct"), subcommand, "--config"])
            .arg(&file);
        command.output().expect("viaduct runs")
    }

    fn network_state(&self) -> String {
        ["ip link", "ip address", "ip route", "nft -s list ruleset"]
            .map(|words| self.node.namespace.run(words))
            .concat()
    }
}

#[test]
fn prefix_covering_host_address_or_gateway_is_rejected() {
    let site = OverlapRig::new("10.9.0.1");
    let host = &site.node.namespace;
    for (prepare, undo, part) in [
        (
            "ip address add 10.8.0.5/24 dev eth0",
            "ip address del 10.8.0.5/24 dev eth0",
            "contains 10.8.0.5, an address of this host on eth0",
        ),
        (
            "ip route replace default via 10.8.0.1 dev eth0 onlink",
            "ip route replace default via 192.0.2.9",
            "contains 10.8.0.1, the gateway",
        ),
    ] {
        host.run(prepare);
        let before = site.network_state();
        for verb in ["check", "run"] {
            let output = site.run_viaduct(verb, "\"10.244.0.0/16\", \"10.8.0.0/16\"");
            let text = [output.stdout, output.stderr].concat();
            let text = String::from_utf8_lossy(&text);
            assert_eq!(output.status.code(), Some(1), "{verb}: {text}");
            assert!(text.contains(part), "{part}: {text}");
        }
        assert_eq!(site.network_state(), before);
        host.run(undo);
    }
}

#[test]
fn wide_cluster_prefix_keeps_host_routes_working() {
    let mut site = OverlapRig::new("10.9.0.1");
    let reaches = |site: &OverlapRig| site.node.namespace.ping("10.9.0.1", 2, 56) == 2;
    assert!(reaches(&site));
    // `check` warns about the wide prefix, but succeeds.
    let output = site.run_viaduct("check", "\"10.0.0.0/8\"");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{text}");
    assert!(text.contains("10.0.0.0/8 is unusually large"), "{text}");
    let web = site.bed.pod(&site.node, "web", 2);
    let mut agent = site
        .bed
        .agent(&site.node, &[&web], &[(2, &vtep_mac(2))], "count = 1");
    let unreachable = |prefix: &str| {
        let ours = site.node.namespace.run("ip route show proto 118");
        ours.contains(&format!("unreachable {prefix}"))
    };
    assert!(
        unreachable("10.244.0.0/16"),
        "nothing of the host's is inside"
    );
    agent.stop();
    agent.edit_config("10.244.0.0/16", "10.0.0.0/8");
    agent.start();
    let problems = || {
        let fallback = agent.status().kernel_fallback;
        fallback.expect("the kernel fallback").problems.join("\n")
    };
    assert!(
        problems().contains("10.0.0.0/8 is unusually large"),
        "{}",
        problems()
    );
    wait_for("the other route to go", || !unreachable("10.244.0.0/16"));
    assert!(!unreachable("10.0.0.0/8"));
    assert!(reaches(&site), "while it runs");
    // Pods reach the address too. The workers have no route for it, so the host's kernel forwards
    // the packets.
    site.far.run("ip route add 10.244.1.0/24 via 192.0.2.1");
    assert_eq!(web.namespace.ping("10.9.0.1", 2, 56), 2);
    // A host route that is added inside the prefix is reported at runtime.
    site.node
        .namespace
        .run("ip route add 10.77.0.0/16 via 192.0.2.9");
    wait_for("the route to be named", || {
        problems().contains("10.77.0.0/16")
    });
    agent.stop();
    assert!(reaches(&site), "after a stop");
}
