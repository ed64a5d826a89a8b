//! The example configurations of a release, converted as the changelog describes.

use std::fs;
use std::process::Command;
use std::time::Duration;

use viaduct_config::{Config, GossipTrust, HostDefaults, KubernetesConfig, OnExit};

use super::fixtures::Release;
use crate::common::run_ok;

/// Runs the changelog's command for old names on a configuration.
pub(super) fn convert(text: &str) -> String {
    let changelog = include_str!("../../CHANGELOG.md");
    let mut blocks = changelog.split("```sh\n").skip(1);
    let block = blocks.find(|it| it.starts_with("sed "));
    let (command, _) = block.and_then(|it| it.split_once("```")).expect("sed");
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("viaduct.toml");
    fs::write(&file, text).expect("a file");
    let mut shell = Command::new("sh");
    shell.args(["-c", &command.replace("/etc/viaduct/", "")]);
    run_ok(shell.current_dir(&directory));
    fs::read_to_string(file).expect("a file")
}

#[test]
fn the_changelogs_command_converts_the_kustomizations_file() {
    let old = include_str!("301a4f9d/config/deploy/viaduct.toml");
    let (before, commented) = old.split_once("#[gossip]").expect("[gossip]");
    let old = format!("{before}[gossip]{}", commented.replacen("\n#", "\n", 4));
    let error = Config::parse(&old, "viaduct.toml").expect_err("old names");
    assert!(error.to_string().contains("did you mean"), "{error}");
    let new = convert(&old);
    let config = load(&new);
    daemon_set(&config);
    let key_file = "/etc/viaduct-gossip/authority.key".into();
    let trust = config.gossip.expect("[gossip]").trust;
    assert_eq!(trust, GossipTrust::SharedCa { key_file });
    assert_eq!(convert(&new), new);
}

#[test]
fn the_changelogs_command_converts_every_notation_and_nothing_else() {
    // Each `<old|new>` is replaced by one of its sides.
    let template = r#"
[<hooks|ebpf>]
<settled|fast_path> = false
<hooks|ebpf>.<settled|fast_path>=false
<slow_path|kernel_fallback> = { device = "hooks" }
workers = { <gather_us|batch_delay_us> = 7, '<max_ports|max_pods>' = 9 }
#<services_at_connect|socket_lb> = false
containers.unknown_pods = '<closed|deny>'
unknown_pods = "<open|allow>"
unknown_pods = "<refused|fail>"
reject_code = "refused"
trust = '<first-sight|tofu>'
gossip = { trust = "<authority|ca>", <authority|ca_public_key> = "00" }
<authority_key|ca_key_file> = "/etc/hooks.d/authority.key"
config: {<hooks|ebpf>: {<settled|fast_path>: false}, gossip: {trust: <authority|ca>}}
  <hooks|ebpf>:
"#;
    let [old, new] = [0, 1].map(|side| {
        let parts = template.split(['<', '>']);
        let parts = parts.map(|it| it.split('|').nth(side).unwrap_or(it));
        parts.collect::<String>()
    });
    assert_eq!(convert(&old), new);
}

pub(super) fn examples(release: &Release) {
    let single = release.text("config/examples/single-node.toml");
    single_node(&load(&single));
    every_key(&single);
    for (n, letter) in [(1, 'a'), (2, 'b'), (3, 'c')] {
        let text = release.text(&format!("config/examples/three-nodes/node-{letter}.toml"));
        demo_node(&load(&text), n, letter);
    }
    let text = release.text("config/deploy/viaduct.toml");
    daemon_set(&load(&convert(&text)));
}

fn load(text: &str) -> Config {
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&file, text).expect("a file");
    let defaults = HostDefaults {
        node: Some("from-host".to_owned()),
        interface: Some("ens1".to_owned()),
    };
    Config::load(file.path(), &defaults).unwrap_or_else(|errors| panic!("{errors}"))
}

fn list<T: ToString>(items: &[T]) -> String {
    let items: Vec<_> = items.iter().map(T::to_string).collect();
    items.join(" ")
}

/// Checks the single network in `config`. Nodes that run different releases must agree on its VNI,
/// port and prefixes.
fn assert_network(config: &Config, pod_prefixes: &str, cluster_prefixes: &str) {
    let [network] = &config.networks[..] else {
        panic!("{:?}", config.networks);
    };
    assert_eq!((&*network.name, network.vni), ("default", 1));
    assert_eq!(network.port, 8472);
    assert_eq!(list(&network.pod_prefixes), pod_prefixes);
    assert_eq!(list(&network.cluster_prefixes), cluster_prefixes);
}

const DUAL_STACK: &str = "10.244.0.0/16 fd00:10:244::/48";

fn single_node(config: &Config) {
    assert_eq!(config.node.name, "node-a");
    assert_eq!(config.underlay.interface, "eth0");
    assert_network(config, "10.244.1.0/24 fd00:10:244:1::/64", DUAL_STACK);
    // Peers derive this MAC from the node's name.
    assert_eq!(config.networks[0].vtep_mac.to_string(), "76:b0:d8:83:13:c7");
    assert_eq!(config.pods.len(), 1);
    let pod = &config.pods[0];
    assert_eq!((&*pod.name, &*pod.interface), ("veth-web", "veth-web"));
    assert_eq!(list(&pod.addresses), "10.244.1.2 fd00:10:244:1::2");
    assert_eq!(config.runtime.directory.to_str(), Some("/run/viaduct"));
    assert_eq!(config.runtime.bpffs.to_str(), Some("/sys/fs/bpf/viaduct"));
    assert_eq!(config.kernel_fallback.device, "viaduct.1");
    assert_eq!(config.kernel_fallback.on_exit, OnExit::Kernel);
    assert!(config.kernel_fallback.enabled && !config.kernel_fallback.masquerade);
    assert!(config.gossip.is_none() && config.kubernetes.is_none());
}

/// Uncomments and loads every configuration key in a release's single-node.toml, which lists all
/// keys as comments. The keys are loaded in two sets, because some are mutually exclusive.
fn every_key(example: &str) {
    let enable = |example: &str, except: &[&str]| {
        let lines = example.lines().map(|line| match line.strip_prefix('#') {
            Some(key) if !key.starts_with(' ') && !except.iter().any(|it| key.starts_with(it)) => {
                key
            }
            _ => line,
        });
        let text = lines.collect::<Vec<_>>().join("\n");
        load(&text.replace("services = false", "services = true"))
    };
    let (mac, labels) = ("vtep_mac = \"02", "labels = { app");
    let config = enable(
        example,
        &[
            "ca_key_file",
            "manifests",
            "service_prefixes",
            "namespace =",
            mac,
            labels,
            "hook =",
            "xdp =",
            "zero_copy",
            "queues =",
        ],
    );
    let gossip = config.gossip.expect("[gossip]");
    assert_eq!((&*gossip.cluster, gossip.peers.len()), ("production", 2));
    assert!(matches!(gossip.trust, GossipTrust::Ca { .. }));
    assert_eq!(gossip.detection.suspicion, Some(Duration::from_secs(4)));
    assert_eq!(config.routes[0].node.as_deref(), Some("node-b"));
    let rate = config.pods[0].egress.expect("a rate");
    assert_eq!(
        (rate.bits_per_second, rate.burst_bits),
        (10_000_000, 500_000)
    );

    // That release does not combine encryption with XDP on the underlay.
    let encryption = example
        .find("\n#[encryption]")
        .zip(example.find("\n[kernel_fallback]"));
    let example = example.replace(
        encryption.map_or("", |(start, end)| &example[start..end]),
        "",
    );
    let config = enable(
        &example,
        &[
            "ca_public_key",
            "certificate",
            "servers = [\"https",
            "kubeconfig",
            "state",
            "flannel",
            "node =",
            "[[delegations",
            "network =",
            "prefix =",
        ],
    );
    let gossip = config.gossip.expect("[gossip]");
    assert!(matches!(gossip.trust, GossipTrust::SharedCa { .. }));
    assert_eq!(config.routes[0].vtep_mac.to_string(), "02:00:00:00:00:02");
    let identity = config.pods[0].identity.as_ref().expect("labels");
    assert_eq!(
        (&*identity.namespace, &*identity.labels["app"]),
        ("shop", "web")
    );
}

fn demo_node(config: &Config, n: u8, letter: char) {
    assert_eq!(config.node.name, format!("demo-{letter}"));
    assert_eq!(config.underlay.interface, "eth0");
    assert_eq!((config.workers.count, config.workers.max_pods), (1, 16));
    let own = format!("10.244.{n}.0/24 fd00:10:244:{n}::/64");
    assert_network(config, &own, DUAL_STACK);
    let gossip = config.gossip.as_ref().expect("[gossip]");
    assert_eq!((&*gossip.cluster, gossip.port), ("demo", 7950));
    let peer = format!("192.0.2.{}", if n == 1 { 2 } else { 1 });
    assert_eq!(gossip.peers, [(peer, 7950)]);
    assert_eq!(gossip.trust, GossipTrust::Tofu);
    let files = [&gossip.key_file, &gossip.state].map(|it| it.display());
    assert_eq!(
        list(&files),
        "/run/viaduct-demo/gossip.key /run/viaduct-demo/state"
    );
    let manifests = KubernetesConfig::Manifests("/run/viaduct-demo/manifests".into());
    assert_eq!(config.kubernetes, Some(manifests));
    assert!(config.services && config.policies);
    let dns = config.dns.as_ref().expect("[dns]");
    assert_eq!(list(&dns.listen), "169.254.20.10 fd56:6961:6475::53");
    let pool = &config
        .load_balancer
        .as_ref()
        .expect("[load_balancer]")
        .pools[0];
    let range = ([192, 0, 2, 100].into(), [192, 0, 2, 110].into());
    assert_eq!((&*pool.name, &pool.addresses[..]), ("demo", &[range][..]));
}

fn daemon_set(config: &Config) {
    assert_eq!(config.node.name, "from-host");
    assert_eq!(config.underlay.interface, "ens1");
    assert_network(config, "", "10.244.0.0/16");
    let in_cluster = KubernetesConfig::Servers {
        urls: Vec::new(),
        kubeconfig: None,
        state: "/var/lib/viaduct".into(),
        flannel: false,
    };
    assert_eq!(config.kubernetes, Some(in_cluster));
    assert!(config.kernel_fallback.masquerade && !config.services);
    assert!(config.policies);
    let metrics = config.metrics.as_ref().expect("[metrics]");
    assert_eq!(list(&metrics.listen), "[::]:7951");
}
