//! Tests of the `[[source_grants]]` tables.

use super::VALID;
use viaduct_config::Config;

#[test]
fn invalid_values_are_reported() {
    for (lines, why) in [
        ("pods = ['*/vpn']", "is not a pod"),
        ("pods = ['vpn/']", "is not a pod"),
        ("prefixes = ['10.0.0.0/8']", "overlaps the pods'"),
        ("prefixes = ['fd00:1:7::1/128']", "overlaps the pods'"),
        ("prefixes = ['0.0.0.0/0']", "narrower"),
        ("[kernel_fallback]\nenabled = false", "kernel fallback"),
    ] {
        let config = Config::parse(&format!("{VALID}[[source_grants]]\n{lines}\n"), "test.toml");
        let errors = config.expect_err(lines).to_string();
        assert!(errors.contains(why), "{errors}");
    }
}
