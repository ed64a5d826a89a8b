//! Tests of the `[dns]` table.

use super::{VALID, errors};
use viaduct_config::Config;

/// Returns a configuration with `lines` in its `[dns]` table.
fn with(lines: &str) -> String {
    format!("{VALID}[kubernetes]\n[dns]\n{lines}\n")
}

#[test]
fn all_keys_have_defaults() {
    let config = Config::parse(&with(""), "test.toml").unwrap_or_else(|errors| panic!("{errors}"));
    let dns = config.dns.expect("it is there");
    let listen: Vec<String> = dns.listen.iter().map(ToString::to_string).collect();
    assert_eq!(listen, ["169.254.20.10", "fd56:6961:6475::53"]);
    assert_eq!(
        (&dns.zone[..], dns.upstreams.len(), dns.stubs.len()),
        ("cluster.local", 0, 0)
    );
}

#[test]
fn accepts_server_ports_and_trailing_dots() {
    let lines = "zone = 'Cluster.Example.'\nupstreams = ['192.0.2.53', '[2001:db8::53]:5353']\n\
                 [[dns.stubs]]\nzone = 'corp'\nservers = ['192.0.2.54:54']";
    let config =
        Config::parse(&with(lines), "test.toml").unwrap_or_else(|errors| panic!("{errors}"));
    let dns = config.dns.expect("it is there");
    let upstreams: Vec<String> = dns.upstreams.iter().map(ToString::to_string).collect();
    assert_eq!(dns.zone, "cluster.example");
    assert_eq!(upstreams, ["192.0.2.53:53", "[2001:db8::53]:5353"]);
    assert_eq!(dns.stubs[0].servers[0].port(), 54);
}

#[test]
fn static_hosts_are_normalized_and_validated() {
    let host = |name: &str, addresses: &str| {
        format!("[[dns.hosts]]\nname = '{name}'\naddresses = [{addresses}]\n")
    };
    let valid = host("DB.Example.", "'192.0.2.7', '2001:db8::7'");
    let config =
        Config::parse(&with(&valid), "test.toml").unwrap_or_else(|errors| panic!("{errors}"));
    let hosts = config.dns.expect("it is there").hosts;
    assert_eq!(hosts[0].name, "db.example");
    assert_eq!(hosts[0].addresses.len(), 2);

    let one = "'192.0.2.7'";
    for (lines, why) in [
        (host("*.example", one), "is not a host name"),
        (host("-db.example", one), "is not a host name"),
        (host("192.0.2.7", one), "is not a host name"),
        (host(&"a.".repeat(128), one), "is not a host name"),
        (host("db", ""), "this list is empty"),
        (host("db", "'db'"), "is not an IP address"),
        (host("db", "'::1', '::1'"), "::1 is already used"),
        (host("db", one).repeat(2), "db is already used"),
    ] {
        let all = errors(&with(&lines));
        assert_eq!(all.iter().len(), 1, "{lines}: {all}");
        assert!(all.to_string().contains(why), "{why}: {all}");
    }
}

#[test]
fn invalid_values_are_reported() {
    for (lines, why) in [
        ("zone = 'a..b'", "\"a..b\" is not a DNS zone"),
        ("listen = []", "this list is empty"),
        ("listen = ['dns']", "\"dns\" is not an IP address"),
        (
            "listen = ['127.0.0.1']",
            "127.0.0.1 is loopback, so pods cannot reach it",
        ),
        ("listen = ['fe80::1']", "fe80::1 is link-local"),
        (
            "listen = ['10.244.1.53']",
            "is in the pod prefix 10.244.0.0/16",
        ),
        (
            "listen = ['192.0.2.9', '192.0.2.9']",
            "192.0.2.9 is already used",
        ),
        (
            "upstreams = ['dns.example']",
            "\"dns.example\" is not a DNS server address",
        ),
        (
            "upstreams = ['0.0.0.0']",
            "\"0.0.0.0\" is not a DNS server address",
        ),
        ("[[dns.stubs]]\nzone = 'corp'", "`servers` is missing here"),
        (
            "[[dns.stubs]]\nservers = ['192.0.2.1']",
            "`zone` is missing here",
        ),
        (
            "[[dns.stubs]]\nzone = 'a'\nservers = ['192.0.2.1']\n[[dns.stubs]]\nzone = 'A.'\nservers = ['192.0.2.1']",
            "a is already used",
        ),
    ] {
        let all = errors(&with(lines));
        assert_eq!(all.iter().len(), 1, "{lines}: {all}");
        assert!(all.to_string().contains(why), "{why}: {all}");
    }
    let alone = errors(&format!("{VALID}[dns]\n")).to_string();
    assert!(alone.contains("add [kubernetes]"), "{alone}");
}
