//! Tests of the `[load_balancer]` table.

use viaduct_config::{Config, LoadBalancerConfig};

use super::{VALID, errors};

/// A `[kubernetes]` table with Service load balancing on.
const CLUSTER: &str = "[kubernetes]\nmanifests = '/m'\nservices = true\n";

fn with(table: &str) -> String {
    format!("{VALID}{CLUSTER}[load_balancer]\n{table}")
}

fn pools(text: &str) -> LoadBalancerConfig {
    let config =
        Config::parse(&with(text), "test.toml").unwrap_or_else(|errors| panic!("{errors}"));
    config.load_balancer.expect("it is there")
}

#[test]
fn pools_have_prefixes_ranges_and_addresses() {
    let found = pools(
        "[[load_balancer.pools]]\nname = 'public'\n\
         addresses = ['192.0.2.128/28', '192.0.2.10 - 192.0.2.20', '2001:db8::7', '192.0.2.144']\n\
         [[load_balancer.pools]]\nname = 'shop'\naddresses = ['fd00:99::/64']\nnamespaces = ['shop']\n\
         labels = { tier = 'web' }\nauto = false\n",
    );
    assert!(found.layer2 && !found.ignore_exclude_label && found.route_table.is_none());
    let [public, shop] = &found.pools[..] else {
        panic!("{found:?}");
    };
    let ranges = public.addresses.iter();
    let ranges: Vec<_> = ranges.map(|(from, to)| format!("{from} {to}")).collect();
    assert_eq!(
        ranges,
        [
            "192.0.2.128 192.0.2.143",
            "192.0.2.10 192.0.2.20",
            "2001:db8::7 2001:db8::7",
            "192.0.2.144 192.0.2.144",
        ]
    );
    assert!(public.auto && !shop.auto);
    assert_eq!(
        (&shop.namespaces[..], &shop.labels["tier"][..]),
        (&["shop".to_owned()][..], "web")
    );
}

#[test]
fn invalid_pools_are_reported() {
    for (addresses, why) in [
        (
            "'192.0.2.20-192.0.2.10'",
            "ends before it begins; write 192.0.2.10-192.0.2.20",
        ),
        ("'192.0.2.20-2001:db8::1'", "mixes IPv4 and IPv6"),
        ("'192.0.2.20-x'", "is not an address range"),
        ("'192.0.2.9/24'", "has host bits set; write 192.0.2.0/24"),
        ("'here'", "is not a prefix"),
        (
            "'192.0.2.64/26', '192.0.2.100-192.0.2.200'",
            "overlaps 192.0.2.64-192.0.2.127 of line",
        ),
        ("'223.255.255.0-224.0.0.1'", "contains multicast addresses"),
        (
            "'10.243.0.0-10.244.0.0'",
            "overlaps 10.244.0.0/16 in cluster_prefixes",
        ),
        ("'fd00:1::/64'", "overlaps fd00:1::/32 in cluster_prefixes"),
        ("'192.0.2.1'", "contains 192.0.2.1, this node's own address"),
        (
            "'192.0.2.2-192.0.2.3'",
            "contains 192.0.2.2, another node's address",
        ),
        ("", "this list is empty"),
    ] {
        let all = errors(&with(&format!(
            "[[load_balancer.pools]]\nname = 'a'\naddresses = [{addresses}]\n"
        )));
        assert_eq!(all.iter().len(), 1, "{all}");
        assert!(all.to_string().contains(why), "{why}: {all}");
    }
    let two = "[[load_balancer.pools]]\nname = 'a'\naddresses = ['192.0.2.64/26']\n\
               [[load_balancer.pools]]\nname = 'a'\naddresses = ['192.0.2.0-192.0.2.64']\nnamespaces = []\n";
    let all = errors(&with(two)).to_string();
    for why in [
        "pool \"a\" is already used",
        "overlaps 192.0.2.64-192.0.2.127",
        "no Service could get",
    ] {
        assert!(all.contains(why), "{why}: {all}");
    }
}

#[test]
fn requires_kubernetes_pools_and_a_valid_route_table() {
    let pool = "[[load_balancer.pools]]\nname = 'a'\naddresses = ['192.0.2.64/26']\n";
    for (text, why) in [
        (
            format!("{VALID}[load_balancer]\n{pool}"),
            "Kubernetes Services; add [kubernetes]",
        ),
        (
            with(pool).replace("services = true\n", ""),
            "add services = true",
        ),
        (with(""), "there is no [[load_balancer.pools]] table"),
        (
            with(&format!("route_table = 254\n{pool}")),
            "reserved by the kernel",
        ),
        (
            with(&format!("route_table = 0\n{pool}")),
            "`route_table` cannot be 0",
        ),
        (with("[[load_balancer.pools]]\n"), "`addresses` is missing"),
        (with("colour = 1\n"), "unknown key `colour`"),
    ] {
        let all = errors(&text).to_string();
        assert!(all.contains(why), "{why}: {all}");
    }
    assert_eq!(
        pools(&format!("route_table = 118\nlayer2 = false\n{pool}")).route_table,
        Some(118)
    );
}
