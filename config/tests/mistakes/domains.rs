//! Tests of the `[domains]` table and of `kubernetes.cilium_policies`.

use std::time::Duration;

use super::{VALID, errors};
use viaduct_config::{Config, DomainsConfig};

#[test]
fn every_key_is_read() {
    let text = format!(
        "{VALID}[kubernetes]\npolicies = true\ncilium_policies = true\n[domains]\nmin_ttl_s = 1\n\
         max_per_pod = 100\nmax_per_namespace = 200\nproxy_port = 5353\n\
         dns_service = 'dns/main'\nreject_code = 'nxdomain'\n"
    );
    let config = Config::parse(&text, "test.toml").unwrap_or_else(|errors| panic!("{errors}"));
    let expected = DomainsConfig {
        min_ttl: Duration::from_secs(1),
        max_per_pod: 100,
        max_per_namespace: 200,
        proxy_port: 5353,
        dns_service: Some(["dns".into(), "main".into()]),
        rejects_with_nxdomain: true,
    };
    assert_eq!((config.domains, config.cilium_policies), (expected, true));
}

#[test]
fn each_mistake_is_reported() {
    for (lines, why) in [
        ("[domains]\nmin_ttl_s = 0", "min_ttl_s"),
        ("[domains]\nmin_ttl_s = 86401", "min_ttl_s"),
        ("[domains]\nmax_per_pod = 99", "max_per_pod"),
        ("[domains]\nmax_per_namespace = -1", "max_per_namespace"),
        ("[domains]\nproxy_port = 0", "proxy_port"),
        ("[domains]\nproxy_port = 53", "is for DNS servers"),
        ("[domains]\ndns_service = 'coredns'", "needs a namespace"),
        ("[domains]\nreject_code = 'drop'", "nxdomain"),
        ("[kubernetes]\ncilium_policies = true", "`policies = true`"),
    ] {
        let reported = errors(&format!("{VALID}{lines}\n")).to_string();
        assert!(reported.contains(why), "{lines}: {reported}");
    }
}
