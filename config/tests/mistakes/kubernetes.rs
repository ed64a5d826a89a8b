//! Tests of `kubernetes.service_prefixes` and `ingress.namespaces`.

use super::{VALID, errors};
use viaduct_config::Config;

const FILES: &str = "[kubernetes]\nmanifests = '/etc/viaduct/manifests'\n";

#[test]
fn service_prefixes_and_namespaces_are_read() {
    let text = format!(
        "{VALID}{FILES}service_prefixes = ['10.96.0.0/16', 'fd00:96::/108']\n\
         [ingress]\nnamespaces = ['shop', 'blog', 'shop']\n"
    );
    let config = Config::parse(&text, "test.toml").unwrap_or_else(|errors| panic!("{errors}"));
    let prefixes = format!("{:?}", config.service_prefixes);
    assert_eq!(prefixes, "[10.96.0.0/16, fd00:96::/108]");
    assert_eq!(config.ingress.unwrap().namespaces, ["blog", "shop"]);
}

#[test]
fn each_mistake_is_reported() {
    let prefixes = |list| format!("{FILES}service_prefixes = [{list}]");
    let node_ports = |list| format!("{FILES}node_port_addresses = [{list}]");
    let namespaces = |list| format!("{FILES}[ingress]\nnamespaces = [{list}]");
    for (lines, why) in [
        (prefixes("'10.96.0.1/16'"), "host bits"),
        (prefixes("'10.244.0.0/24'"), "overlaps"),
        (prefixes("'10.96.0.0/31'"), "too small"),
        (
            prefixes("'10.96.0.0/16', '10.97.0.0/16'"),
            "one prefix per address family",
        ),
        (
            "[kubernetes]\nservice_prefixes = ['10.96.0.0/16']".to_owned(),
            "needs `manifests`",
        ),
        (node_ports("'192.0.2.77'"), "write 192.0.2.77/32"),
        (node_ports("'primary'"), "not a prefix"),
        (node_ports("'0.0.0.0/0', '127.0.0.0/8'"), "loopback"),
        (namespaces("'Shop'"), "not a namespace"),
        (namespaces("'a.b'"), "not a namespace"),
        (namespaces(""), "is empty"),
    ] {
        let reported = errors(&format!("{VALID}{lines}\n")).to_string();
        assert!(reported.contains(why), "{lines}: {reported}");
    }
}
