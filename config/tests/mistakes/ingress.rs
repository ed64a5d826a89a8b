//! Tests of the `[ingress]` table.

use super::{VALID, errors};
use viaduct_config::Config;

fn with(lines: &str) -> String {
    format!("{VALID}[kubernetes]\n[ingress]\n{lines}\n")
}

#[test]
fn a_key_overrides_the_compatibility() {
    let text = with("compatibility = 'ingress-nginx'\nhsts = ''\nmax_body_bytes = 0");
    let config = Config::parse(&text, "test.toml").unwrap_or_else(|errors| panic!("{errors}"));
    let it = config.ingress.expect("it is there").behavior;
    assert!(it.hsts.is_empty() && it.max_body_bytes == 0 && it.request_id);
}

#[test]
fn invalid_values_are_reported() {
    for (lines, why) in [
        ("compatibility = 'nginx'", "ingress-nginx"),
        ("hsts = 'true'", "max-age="),
        ("hsts = \"max-age=1\\nA: b\"", "header value"),
        ("default_certificate = 'wildcard'", "namespace/name"),
        ("shared_hosts = {'A.example' = ['a']}", "not a host"),
        ("shared_hosts = {'*.example' = ['a/b']}", "namespace name"),
        ("auth_services = ['login']", "namespace/name"),
    ] {
        let reported = errors(&with(lines)).to_string();
        assert!(reported.contains(why), "{lines}: {reported}");
    }
}
