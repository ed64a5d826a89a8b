//! Tests of the `[encryption]` table.

use super::{VALID, errors};
use viaduct_config::{Config, EncryptionEngine, EncryptionMode};

const KEY: &str = "hSDwCYkwp1R0i33ctD73Wg2/Og0mOBr066SpjqqbTmo=";

fn peer(vtep: &str, key: &str) -> String {
    format!("[[encryption.peers]]\nvtep = '{vtep}'\npublic_key = '{key}'\n")
}

#[test]
fn an_empty_table_requires_encryption() {
    let parse = |lines: &str| {
        let config = Config::parse(&format!("{VALID}{lines}"), "test.toml");
        config.unwrap_or_else(|it| panic!("{it}")).encryption
    };
    assert_eq!(parse(""), None);
    for lines in ["[encryption]", &peer("192.0.2.2", KEY)] {
        let it = parse(lines).expect("encryption");
        let expected = (EncryptionMode::Required, EncryptionEngine::Workers);
        assert_eq!((it.mode, it.engine), expected);
        assert_eq!((it.port, it.kernel_port()), (7960, 7961));
    }
}

#[test]
fn invalid_values_are_reported() {
    for (lines, why) in [
        ("mode = 'strict'", "optional, required"),
        ("engine = 'go'", "kernel, workers"),
        ("port = 65535", "port"),
        ("host_ports = [80, 0]", "host_ports"),
        ("port = 4789", "UDP port 4789, which VXLAN uses"),
        ("port = 8471", "UDP port 8472, which VXLAN uses"),
        ("state = 'keys'", "absolute"),
        (&peer("192.0.2.2", &KEY[4..]), "not 32 bytes in Base64"),
        (&peer("192.0.2.2", KEY).repeat(2), "192.0.2.2"),
        ("[[encryption.peers]]\nvtep = '192.0.2.2'", "`public_key`"),
    ] {
        let reported = errors(&format!("{VALID}[encryption]\n{lines}\n"));
        let is_expected = reported.iter().len() == 1 && reported.to_string().contains(why);
        assert!(is_expected, "{lines}: {reported}");
    }
}

#[test]
fn settings_that_cannot_be_encrypted_are_refused() {
    for (line, with, why) in [
        ("[underlay]", "[underlay]\nbig_tcp = true", "big_tcp"),
        ("[underlay]", "[underlay]\nrouting = 'auto'", "routing"),
        (
            "[runtime]",
            "[kernel_fallback]\nenabled = false\n[runtime]",
            "kernel_fallback",
        ),
        ("vni = 2", "vni = 2\ndscp = '10'", "dscp"),
        ("vni = 2", "vni = 16777214", "reserves the VNI"),
    ] {
        let text = VALID.replace(line, with);
        assert!(Config::parse(&text, "test.toml").is_ok(), "{with}");
        let reported = errors(&format!("{text}[encryption]\n")).to_string();
        assert!(reported.contains(why), "{with}: {reported}");
    }
}
