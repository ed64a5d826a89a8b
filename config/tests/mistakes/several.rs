//! Tests of errors that involve several lines, and of several errors at once.

use viaduct_config::{BalancingAlgorithm, Config};

use super::{VALID, errors, replace_in_line};

/// Checks cases in which a mistake on one line of the configuration file causes an error to be
/// reported on a different line.
#[test]
fn errors_that_involve_several_lines() {
    let cases = [
        (
            replace_in_line(38, "node = \"node-b\"", ""),
            34,
            "the VTEP's MAC is missing",
        ),
        (
            replace_in_line(43, "vtep_mac", "node = \"b\"\nvtep_mac"),
            44,
            "remove one of them",
        ),
        (
            replace_in_line(25, "web", "veth-blue"),
            31,
            "pod \"veth-blue\" is already used in line 25",
        ),
        (
            replace_in_line(27, "network", "#"),
            24,
            "`network` is missing here, and there are several networks; set it to one of \
             \"default\", \"blue\"",
        ),
        (
            replace_in_line(9, "3", "1"),
            30,
            "2 pods where workers.max_pods allows 1",
        ),
        (replace_in_line(7, "2", "3"), 8, "2 CPUs for 3 workers"),
        (
            replace_in_line(4, "eth0", "veth-web"),
            26,
            "the underlay's interface",
        ),
    ];
    for (text, line, words) in cases {
        let errors = errors(&text);
        let all = errors.to_string();
        let good =
            errors.iter().len() == 1 && all.contains(&format!(":{line}:")) && all.contains(words);
        assert!(good, "wanted line {line}, {words:?}, got:\n{all}");
    }
}

/// Checks that a mistake in the configuration is reported only once, and not again by each
/// validation rule that depends on the faulty value.
#[test]
fn errors_do_not_cascade() {
    for text in [
        replace_in_line(15, "10.244.1.0/24", "10.244.1.0/33"),
        replace_in_line(16, "10.244.0.0/16", "10.244.0.0/160"),
        replace_in_line(14, "1", "0"),
        replace_in_line(2, "node-a", "A"),
    ] {
        let errors = errors(&text);
        assert_eq!(errors.iter().len(), 1, "{errors}");
    }
}

#[test]
fn missing_tables_and_keys_are_all_reported() {
    let all = errors("").to_string();
    for words in [
        "no [node] table",
        "no [underlay] table",
        "no [[networks]] table",
    ] {
        assert!(all.contains(words), "{all}");
    }
    assert_eq!(errors("").iter().len(), 3);

    let text = "[node]\n[underlay]\n[[networks]]\n[[pods]]\n[[routes]]\n";
    let wanted = [
        (1, "`name` is missing"),
        (2, "`interface` is missing"),
        (3, "`name` is missing"),
        (3, "`vni` is missing"),
        (3, "`cluster_prefixes` is missing"),
        (3, "`pod_prefixes` is missing"),
        (4, "`interface` is missing"),
        (4, "`addresses` is missing"),
        (5, "`prefixes` is missing"),
        (5, "`vtep` is missing"),
        (5, "VTEP's MAC is missing"),
    ];
    let errors = errors(text);
    let got: Vec<_> = errors
        .iter()
        .map(|error| (error.position.unwrap().line, error.message.as_str()))
        .collect();
    assert_eq!(got.len(), wanted.len(), "{errors}");
    for ((line, message), (wanted_line, words)) in got.iter().zip(wanted) {
        assert!(
            *line == wanted_line && message.contains(words),
            "wanted {wanted_line}: {words}, got:\n{errors}"
        );
    }
}

#[test]
fn host_only_requires_socket_load_balancing() {
    let with = |more: &str| format!("{VALID}[kubernetes]\nsocket_lb_host_only = true\n{more}");
    let config = Config::parse(&with("services = true"), "test.toml");
    assert!(config.is_ok_and(|it| it.socket_lb_host_only));
    let all = errors(&with("services = true\nsocket_lb = false")).to_string();
    assert!(all.contains("`socket_lb_host_only` needs"), "{all}");
}

#[test]
fn least_connections_requires_socket_load_balancing() {
    let with = |more: &str| format!("{VALID}[kubernetes]\nbalancing = 'least-connections'\n{more}");
    let config = Config::parse(&with("services = true"), "test.toml");
    let config = config.unwrap_or_else(|errors| panic!("{errors}"));
    assert_eq!(config.balancing, BalancingAlgorithm::LeastConnections);
    for more in ["", "services = true\nsocket_lb = false"] {
        let all = errors(&with(more)).to_string();
        assert!(all.contains("do not set `socket_lb = false`"), "{all}");
    }
}

#[test]
fn fast_node_ports_need_services() {
    let all = errors(&format!("{VALID}[kubernetes]\nfast_node_ports = true\n")).to_string();
    assert!(all.contains("`fast_node_ports` needs Services"), "{all}");
}
