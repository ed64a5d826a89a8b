//! Tests of the `[af_xdp]` table.

use super::VALID;
use viaduct_config::Config;

#[test]
fn invalid_values_are_reported() {
    for (lines, why) in [
        ("pod_queues = 17", "pod_queues"),
        ("annotation_namespaces = ['team-*']", "not a namespace"),
        ("enabled = true\n[ebpf]\nfast_path = false", "the fast path"),
    ] {
        let config = Config::parse(&format!("{VALID}[af_xdp]\n{lines}\n"), "test.toml");
        let errors = config.expect_err(lines).to_string();
        assert!(errors.contains(why), "{errors}");
    }
}
