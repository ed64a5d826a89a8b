//! Old and standard names.

use viaduct_config::HostDefaults;

use super::*;

/// Returns a configuration that starts with `settings`.
fn with(settings: &str) -> String {
    format!(
        "{settings}\n[node]\nname = 'a'\n[underlay]\ninterface = 'eth0'\n[[networks]]\nname = 'a'\n\
         vni = 1\npod_prefixes = ['10.244.1.0/24']\ncluster_prefixes = ['10.244.0.0/16']\n"
    )
}

fn parse(settings: &str) -> Config {
    Config::parse(&with(settings), "test.toml").unwrap_or_else(|it| panic!("{settings}: {it}"))
}

#[test]
fn old_and_new_names_mean_the_same() {
    let gossip = "[gossip]\ncluster = 'a'\nkey_file = '/a'";
    // Each `<old|new>` is replaced by one of its sides.
    for template in [
        "[<hooks|ebpf>]\n<settled|fast_path> = false",
        "<hooks.fast_path|ebpf.settled> = false",
        "<slow_path|kernel_fallback> = { masquerade = true }",
        "[workers]\n<gather_us|batch_delay_us> = 7\n'<max_ports|max_pods>' = 9",
        "[kubernetes]\nservices = true\n<services_at_connect|socket_lb> = false",
        "containers.unknown_pods = '<closed|deny>'",
        "containers.unknown_pods = '<open|allow>'",
        "containers.unknown_pods = '<refused|fail>'",
        &format!("{gossip}\ntrust = '<first-sight|tofu>'"),
        &format!("{gossip}\ntrust = '<authority|ca>'\n<authority_key|ca_key_file> = '/b'"),
        &format!(
            "{gossip}\ntrust = 'ca'\n<authority|ca_public_key> = '{:064}'",
            1
        ),
    ] {
        let [old, new] = [0, 1].map(|side| {
            let parts = template.split(['<', '>']);
            parse(
                &parts
                    .map(|it| it.split('|').nth(side).unwrap_or(it))
                    .collect::<String>(),
            )
        });
        assert_eq!(old, new, "{template}");
    }
}

#[test]
fn equal_values_are_accepted_and_tables_are_merged() {
    let config = parse(
        "[workers]\nmax_ports = 16\nmax_pods = 0x10\n\
         [slow_path]\nmasquerade = true\ndevice = 'hooks'\n\
         [kernel_fallback]\naccept_forward = false\ndevice = \"hooks\"",
    );
    assert_eq!(config.workers.max_ports, 16);
    assert!(config.slow_path.masquerade && !config.slow_path.accept_forward);
}

#[test]
fn different_values_are_an_error_that_names_both() {
    for (new, old, values) in [
        ("ebpf.fast_path", "hooks.settled", ["true", "false"]),
        ("workers.max_pods", "workers.max_ports", ["1", "2"]),
        ("kernel_fallback.device", "slow_path.device", ["'a'", "1"]),
        ("ebpf", "hooks", ["{}", "1"]),
    ] {
        let text = with(&format!("{new} = {}\n{old} = {}", values[0], values[1]));
        let all = errors(&text).to_string();
        let expected = format!("`{old}` and `{new}` in line 1 are the same setting");
        assert!(
            all.starts_with("test.toml:2:") && all.contains(&expected),
            "{all}"
        );
    }
}

#[test]
fn errors_under_old_names_keep_their_position() {
    for (settings, expected) in [
        ("[ebpf]\n[hooks]\nsettled = 1", "3:11: found integer"),
        ("[ebpf]\n[hooks]\npod = 'tc'", "3:1: unknown key `pod`"),
        ("[workers]\nmax_ports = 0", "2:13: `max_pods` cannot be 0"),
        ("[workers]\nsettled = true", "2:1: unknown key `settled`"),
    ] {
        let all = errors(&with(settings)).to_string();
        assert!(all.starts_with(&format!("test.toml:{expected}")), "{all}");
    }
}

#[test]
fn a_reload_after_renaming_sees_no_change() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, with("hooks.settled = false")).unwrap();
    let running = Config::load(file.path(), &HostDefaults::default()).unwrap();
    std::fs::write(&file, with("ebpf.fast_path = false")).unwrap();
    assert!(!running.hooks.settled);
    assert_eq!(running.reread(), Ok(running));
}
