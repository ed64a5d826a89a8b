//! Tests of the `[bgp]` table.

use super::VALID;
use viaduct_config::{BgpConfig, Config};

const POOL: &str =
    "[kubernetes]\n[[load_balancer.pools]]\nname = 'public'\naddresses = ['203.0.113.16/28']\n";
const PEER: &str =
    "[[bgp.peers]]\nmy_asn = 4200000000\npeer_asn = 1\npeer_address = '192.0.2.254'\n";

fn parse(tables: &str) -> Result<BgpConfig, String> {
    let config = Config::parse(&format!("{VALID}{tables}\n"), "test.toml");
    config
        .map(|it| it.bgp.unwrap())
        .map_err(|it| it.to_string())
}

#[test]
fn selectors_match_as_in_kubectl() {
    let labels = [("rack", "a"), ("example.com/edge", "")];
    let labels = labels
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .into();
    for (selectors, expected) in [
        ("", true),
        ("'rack=a, example.com/edge=, !spot, zone!=b'", true),
        ("'rack in (b, a),zone notin (c),example.com/edge'", true),
        ("'rack=b', 'rack == a'", true),
        ("'rack=a,spot'", false),
        (
            "'!rack', 'rack!=a', 'rack notin (a,b)', 'rack in (b)', 'zone='",
            false,
        ),
    ] {
        let bgp = parse(&format!("{POOL}{PEER}node_selectors = [{selectors}]")).unwrap();
        assert_eq!(
            bgp.peers[0].node_selectors.matches(&labels),
            expected,
            "{selectors}"
        );
    }
}

#[test]
fn each_mistake_is_reported() {
    let peer = |keys: &str| format!("{POOL}{PEER}{keys}");
    let advertisement = |keys: &str| peer(&format!("[[bgp.advertisements]]\n{keys}"));
    let profile = |keys: &str| peer(&format!("[[bgp.bfd_profiles]]\n{keys}"));
    let many: Vec<_> = (0..101).map(|n| format!("1:{n}")).collect();
    for (tables, why) in [
        (format!("{POOL}[bgp]"), "no [[bgp.peers]]"),
        (PEER.to_owned(), "add [load_balancer]"),
        (format!("{PEER}node_selectors = ['a']"), "add [kubernetes]"),
        (peer("[[bgp.peers]]"), "`my_asn` is missing"),
        (peer(PEER), "already used"),
        (peer("hold_time_s = 2"), "give 3 to 65535"),
        (peer("keepalive_time_s = 91"), "give 1 to 90"),
        (peer("restart_time_s = 4096"), "give 1 to 4095"),
        (peer("source_address = 'fd00::1'"), "IP family"),
        (peer("router_id = '0.0.0.0'"), "not a router ID"),
        (peer("password_file = 'hunter2'"), "absolute path"),
        (peer("password = 'hunter2'"), "password"),
        (peer("node_selectors = ['']"), "not a label selector"),
        (peer("node_selectors = ['a in (b']"), "not a label selector"),
        (peer("node_selectors = ['a: b']"), "not a label selector"),
        (peer("bfd_profile = 'fast'"), "no BFD profile is named"),
        (profile(""), "`name` is missing"),
        (profile("receive_interval_ms = 9"), "give 10 to 60000"),
        (profile("detect_multiplier = 1"), "give 2 to 255"),
        (
            profile("name = 'a'\n[[bgp.bfd_profiles]]\nname = 'a'"),
            "already used",
        ),
        (advertisement("peers = ['tor']"), "no peer is named"),
        (
            advertisement("ip_address_pools = ['pub']"),
            "no pool is named",
        ),
        (
            advertisement("communities = ['65536:1']"),
            "not a community",
        ),
        (
            advertisement(&format!("communities = {many:?}")),
            "more than 100",
        ),
        (
            advertisement("aggregation_length = 27"),
            "203.0.113.0/27 has addresses outside",
        ),
        (
            advertisement("pod_cidrs = true\naggregation_length = 28"),
            "excludes",
        ),
    ] {
        let errors = parse(&tables).expect_err(why);
        assert!(
            errors.contains(why) && !errors.contains("hunter2"),
            "{why}: {errors}"
        );
    }
}
