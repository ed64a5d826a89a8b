//! Tests of the `[memif]` table, and of a pod's memif keys.

use super::VALID;
use viaduct_config::Config;

#[test]
fn invalid_values_are_reported() {
    let pod = "[[pods]]\ninterface = 'veth-upf'\naddresses = ['10.244.1.99']";
    for (table, lines, why) in [
        ("[memif]", "memory_mb = 0", "`memory_mb` cannot be 0"),
        ("[memif]", "namespaces = ['team-*']", "not a namespace"),
        (pod, "memif_ports = 'udp:2152'", "`netns` is missing"),
        (pod, "memif_ports = '2152'\nnetns = '/n'", "\"2152\" is not"),
        (pod, "netns = 'upf'", "not an absolute path"),
    ] {
        let config = Config::parse(&format!("{VALID}{table}\n{lines}\n"), "test.toml");
        let errors = config.expect_err(lines).to_string();
        assert!(errors.contains(why), "{errors}");
    }
}
