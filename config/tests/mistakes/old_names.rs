//! The names that release 0.3.0 accepted beside today's.

use super::*;

#[test]
fn an_old_name_is_an_error_that_gives_the_new_one() {
    let gossip = "[gossip]\ncluster = 'a'\nkey_file = '/a'";
    for (settings, new) in [
        ("[hooks]", "ebpf"),
        ("[slow_path]", "kernel_fallback"),
        ("ebpf.settled = false", "fast_path"),
        ("workers.gather_us = 7", "batch_delay_us"),
        ("workers.max_ports = 9", "max_pods"),
        ("kubernetes.services_at_connect = false", "socket_lb"),
        ("containers.unknown_pods = 'closed'", "deny"),
        ("containers.unknown_pods = 'open'", "allow"),
        ("containers.unknown_pods = 'refused'", "fail"),
        (&*format!("{gossip}\ntrust = 'first-sight'"), "tofu"),
        (&*format!("{gossip}\ntrust = 'authority'"), "ca"),
        (&*format!("{gossip}\nauthority = '00'"), "ca_public_key"),
        (&*format!("{gossip}\nauthority_key = '/b'"), "ca_key_file"),
    ] {
        let text = format!(
            "{settings}\n[node]\nname = 'a'\n[underlay]\ninterface = 'eth0'\n[[networks]]\n\
             name = 'a'\nvni = 1\npod_prefixes = ['10.244.1.0/24']\n\
             cluster_prefixes = ['10.244.0.0/16']\n"
        );
        let all = errors(&text).to_string();
        assert!(all.contains(&format!("did you mean `{new}`?")), "{all}");
    }
}
