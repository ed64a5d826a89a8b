//! `viaduct check --migrate` on the BGP objects of MetalLB and Cilium.

use std::fs;
use std::process::Command;

const OBJECTS: &str = include_str!("migration.yaml");
const VALUES: &str = r#"
bgp:
  advertisements:
    - {"aggregationLength":28,"aggregationLengthV6":64,"communities":["65000:1"],"ipAddressPools":["public"],"peers":["tor"]}
    - {"communities":["no-export","large:1:2:3"],"localPref":50,"peers":["tor-2"],"podCIDRs":true}
    - {"peers":["tor-2"],"serviceSelectors":["tier notin (a,b)"]}
  bfdProfiles:
    - {"detectMultiplier":4,"name":"fast","passiveMode":true,"receiveInterval":100,"transmitInterval":200}
  peers:
    - {"bfdProfile":"fast","holdTimeSeconds":90,"myASN":4200000001,"name":"tor","nodeSelectors":["rack=a,!spot"],"passwordSecret":"bgp-tor","peerASN":65000,"peerAddress":"192.0.2.254","routerID":"192.0.2.11","sourceAddress":"192.0.2.11"}
    - {"ebgpMultiHop":true,"enableGracefulRestart":true,"holdTimeSeconds":9,"keepaliveTimeSeconds":3,"myASN":65001,"name":"tor-2","nodeSelectors":["kubernetes.io/os=linux"],"passwordSecret":"far","peerASN":65002,"peerAddress":"2001:db8::1","peerPort":1790,"restartTimeSeconds":15}
"#;

/// Returns whether the check succeeds, and its report.
fn check(objects: &str) -> (bool, String) {
    crate::common::ingress();
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&file, objects).expect("written");
    let mut command = Command::new(env!("CARGO_BIN_EXE_viaduct"));
    let output = command
        .args(["check", "--migrate"])
        .arg(file.path())
        .output()
        .expect("viaduct runs");
    let report = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(!report.contains("correct-horse"), "{report}");
    (output.status.success(), report)
}

#[test]
fn objects_become_chart_values() {
    let (is_good, report) = check(&OBJECTS.replace("minimumTtl", "echoMode: true, minimumTtl"));
    assert!(is_good && report.contains(VALUES), "{report}");
    for text in [
        "create the Secret \"bgp-tor\"",
        "spec.echoMode: Viaduct has no equivalent",
        "graceful restart is on by default",
    ] {
        assert!(report.contains(text), "{text}: {report}");
    }
}

#[test]
fn settings_without_an_equivalent_are_named() {
    for (from, to, finding) in [
        (
            "disableMP: false",
            "ebgpMultiHop: true",
            "spec.bfdProfile: Viaduct has no multihop BFD",
        ),
        ("Multiplier: 4", "Multiplier: 1", "give 2 to 255"),
        ("Profile: fast", "Profile: slow", "no BFD profile is named"),
        ("disableMP: false", "vrf: red", "spec.vrf"),
        (
            "peerAddress: 192.0.2.254",
            "interface: eth1",
            "spec.interface",
        ),
        ("rack: a", "rack: 'a,b'", "is not a label selector"),
        ("1m30s", "soon", "left out of the chart values"),
        ("Length: 28", "Length: 8", "outside the pool"),
        (
            "matchLabels: {routed",
            "matchLabels: {other",
            "selects no pool",
        ),
        (
            "Ref: {name: far}",
            "Ref: {name: near}",
            "has no CiliumBGPPeerConfig",
        ),
        (
            "[LoadBalancerIP]",
            "[LoadBalancerIP, ClusterIP]",
            "advertisements[1].service.addresses[1]",
        ),
        ("PodCIDR", "CiliumPodIPPool", "of type CiliumPodIPPool"),
        ("key: tier", "key: io.kubernetes.service.name", "by label"),
        (
            "transport: {peerPort: 1790}",
            "transport: 7",
            "spec.transport",
        ),
    ] {
        let (is_good, report) = check(&OBJECTS.replace(from, to));
        assert!(!is_good && report.contains(finding), "{to}: {report}");
        assert!(
            report.contains("\"peerASN\""),
            "the other peer stays: {report}"
        );
    }
}

#[test]
fn refused_advertisements_do_not_become_announce_everything() {
    let (metallb, _) = OBJECTS.split_once("---\napiVersion: cilium").expect("both");
    let (is_good, report) = check(&metallb.replace("Length: 28", "Length: 8"));
    assert!(!is_good && !report.contains("\nbgp:"), "{report}");
    assert!(report.contains("no BGP advertisement"), "{report}");
}

#[test]
fn advertisements_translate_without_their_pools() {
    let (_, objects) = OBJECTS.split_once("---\n").expect("a pool");
    let selectors = r#"Selectors: [{matchLabels: {routed: "yes"}}]"#;
    let (_, report) = check(&objects.replace(selectors, "s: [public]"));
    assert!(
        report.contains(VALUES) && report.contains("need pools"),
        "{report}"
    );
}
