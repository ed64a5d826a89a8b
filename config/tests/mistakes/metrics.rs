//! Tests of the `[metrics]` table.

use super::{VALID, errors};
use viaduct_config::{Config, MetricsConfig};

/// Returns a configuration with `lines` in its `[metrics]` table.
fn with(lines: &str) -> String {
    format!("{VALID}[metrics]\n{lines}\n")
}

fn parse_valid(lines: &str) -> MetricsConfig {
    let config = Config::parse(&with(lines), "test.toml");
    let config = config.unwrap_or_else(|errors| panic!("{errors}"));
    config.metrics.expect("it is there")
}

#[test]
fn all_keys_have_defaults() {
    let config = parse_valid("");
    assert_eq!(config.listen, ["[::]:7951".parse().expect("an address")]);
    assert!(config.per_pod);
    let without = Config::parse(VALID, "test.toml").expect("sound");
    assert_eq!(without.metrics, None);
}

#[test]
fn addresses_may_have_a_port() {
    let config =
        parse_valid("listen = ['127.0.0.1', '[::1]:9000', '192.0.2.1:9000']\nper_pod = false");
    let listen: Vec<String> = config.listen.iter().map(ToString::to_string).collect();
    assert_eq!(listen, ["127.0.0.1:7951", "[::1]:9000", "192.0.2.1:9000"]);
    assert!(!config.per_pod);
}

#[test]
fn invalid_values_are_reported() {
    for (lines, why) in [
        ("listen = []", "this list is empty"),
        (
            "listen = ['node-a:9000']",
            "\"node-a:9000\" is not an address",
        ),
        (
            "listen = ['127.0.0.1:0']",
            "\"127.0.0.1:0\" is not an address",
        ),
        ("listen = ['224.0.0.1']", "224.0.0.1 is multicast"),
        ("listen = ['fe80::1']", "fe80::1 is link-local"),
        (
            "listen = ['127.0.0.1', '127.0.0.1:7951']",
            "127.0.0.1:7951 is already used",
        ),
        (
            "listen = ['127.0.0.1', '[::]:7951']",
            "[::]:7951 includes 127.0.0.1:7951",
        ),
        ("token_file = 'token'", "must be the absolute path"),
        ("port = 9000", "unknown key `port`"),
    ] {
        let reported = errors(&with(lines)).to_string();
        assert!(reported.contains(why), "{lines}: {reported}");
    }
}
