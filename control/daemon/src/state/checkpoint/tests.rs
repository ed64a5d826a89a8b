//! Tests of the checkpoint file.

use super::*;
use viaduct_config::RouteEntry;

fn sample_data() -> CheckpointData {
    let pod = PodEntry {
        interface: Some("veth-web".to_owned()),
        addresses: Some(vec!["10.244.1.2".to_owned()]),
        ..PodEntry::default()
    };
    let route = RouteEntry {
        prefixes: Some(vec!["10.244.7.0/24".to_owned()]),
        ..RouteEntry::default()
    };
    let device = StoredInterface {
        index: 7,
        mac: Some(StoredMac(MacAddr([2, 0, 0, 0, 0, 1]))),
        place: NetnsId::default(),
    };
    let commands = vec![
        CheckpointEntry {
            entry: ConfigEntry::Pod(pod),
            endpoint: None,
            device: Some(device),
            container: None,
        },
        CheckpointEntry {
            entry: ConfigEntry::Route(route),
            endpoint: None,
            device: None,
            container: None,
        },
    ];
    CheckpointData {
        commands,
        released: Vec::new(),
    }
}

/// Returns a checkpoint whose backup copy is stored in an ordinary directory instead of in
/// bpffs.
fn checkpoint(directory: &Path) -> Checkpoint {
    let runtime = RuntimeConfig {
        directory: directory.to_owned(),
        bpffs: directory.join("bpffs"),
    };
    fs::create_dir_all(runtime.pin_directory("node-a")).expect("a directory");
    Checkpoint::new(&runtime, "node-a")
}

#[test]
fn only_its_owner_can_read_the_file() {
    let directory = tempfile::tempdir().expect("a directory");
    let checkpoint = checkpoint(directory.path());
    (checkpoint.write(sample_data(), &NetnsId::default())).expect("written");
    let metadata = fs::metadata(&checkpoint.path).expect("there");
    assert_eq!(std::os::unix::fs::MetadataExt::mode(&metadata) & 0o077, 0);
}

#[test]
fn any_damage_is_reported_and_loses_nothing() {
    let directory = tempfile::tempdir().expect("a directory");
    let checkpoint = checkpoint(directory.path());
    let (path, here) = (&checkpoint.path, NetnsId::default());
    assert_eq!(checkpoint.read(&here), (CheckpointData::default(), None));
    checkpoint.write(sample_data(), &here).expect("written");
    assert_eq!(checkpoint.read(&here), (sample_data(), None));
    let recovers = |fault: &str| {
        let (read, notice) = checkpoint.read(&here);
        assert_eq!(read, sample_data(), "{fault}");
        assert!(notice.expect("a notice").contains(fault), "{fault}");
        assert!(!path.exists());
    };
    let good = fs::read(path).expect("there");
    for offset in 0..good.len() {
        let mut flipped = good.clone();
        flipped[offset] ^= 1;
        for bad in [&good[..offset], &flipped] {
            fs::write(path, bad).expect("written");
            recovers("is damaged");
            assert_eq!(fs::read(with_suffix(path, "damaged")).expect("kept"), bad);
        }
    }
    recovers("is missing");
    let newer = r#"{"version":2,"commands":[]}"#;
    let sum = fnv1a(newer.as_bytes());
    fs::write(path, format!("{newer}\n{sum:016x}\n")).expect("written");
    recovers("newer release");
    for _ in 0..2 {
        fs::create_dir_all(path.join("content")).expect("a directory");
        recovers("cannot be read");
    }
    checkpoint
        .write(CheckpointData::default(), &here)
        .expect("removed");
    assert_eq!(checkpoint.read(&here), (CheckpointData::default(), None));
}

#[test]
fn the_previous_version_is_the_last_resort() {
    let directory = tempfile::tempdir().expect("a directory");
    let (checkpoint, here) = (checkpoint(directory.path()), NetnsId::default());
    let mut long = sample_data();
    long.commands = vec![long.commands[0].clone(); 100];
    for version in [&long, &sample_data(), &long] {
        checkpoint.write(version.clone(), &here).expect("written");
        let mirrored = parse(&checkpoint.mirror.read()).expect("a whole copy");
        assert_eq!(mirrored.commands, version.commands);
    }
    checkpoint.remove_mirror();
    fs::write(&checkpoint.path, "garbage").expect("written");
    assert_eq!(checkpoint.read(&here).0, sample_data());
    // A failed write must not destroy the only backup.
    fs::create_dir(with_suffix(&checkpoint.path, "new")).expect("a directory");
    assert!(checkpoint.write(long, &here).is_err());
    checkpoint.remove_mirror();
    assert_eq!(checkpoint.read(&here).0, sample_data());
}

#[test]
fn an_ifindex_is_valid_only_in_its_namespace_and_boot() {
    let device = |place| StoredInterface {
        index: 7,
        mac: Some(StoredMac(MacAddr([2, 0, 0, 0, 0, 1]))),
        place,
    };
    let here = NetnsId {
        boot: "a".to_owned(),
        namespace: 1,
    };
    let rebooted = NetnsId {
        boot: "b".to_owned(),
        ..here.clone()
    };
    let elsewhere = NetnsId {
        namespace: 2,
        ..here.clone()
    };
    for (of, index) in [
        (here.clone(), 7),
        (rebooted, 0),
        (elsewhere, 0),
        (NetnsId::default(), 0),
    ] {
        let known = device(of).id_in(&here);
        assert_eq!(known.index, index);
        assert_eq!(known.mac, Some(MacAddr([2, 0, 0, 0, 0, 1])));
    }
    let old = r#"{"index":7,"mac":null}"#;
    let old: StoredInterface = serde_json::from_str(old).expect("as releases before wrote it");
    assert_eq!(
        old.id_in(&here),
        InterfaceId {
            index: 0,
            mac: None
        }
    );
}

#[test]
fn memif_keys_are_stored_outside_the_pods_entry() {
    let text = include_str!("../../../../../tests/compat/version-1-memif.commands");
    let directory = tempfile::tempdir().expect("a directory");
    let (checkpoint, here) = (checkpoint(directory.path()), NetnsId::default());
    fs::write(&checkpoint.path, text).expect("written");
    let (data, notice) = checkpoint.read(&here);
    assert_eq!(notice, None);
    let ConfigEntry::Pod(pod) = &data.commands[0].entry else {
        panic!("{data:?}");
    };
    assert_eq!(pod.memif_ports.as_deref(), Some("udp:2152"));
    assert_eq!(pod.netns.as_deref(), Some("/run/netns/upf"));
    let container = data.commands[1].container.as_ref().expect("a container");
    assert_eq!(container.memif_ports.as_deref(), Some("tcp:4444"));
    assert_eq!(container.netns_path(), Some(Path::new("/run/netns/web")));
    checkpoint.write(data, &here).expect("written");
    assert_eq!(fs::read_to_string(&checkpoint.path).expect("text"), text);
}

#[test]
fn memif_items_are_stored_beside_the_tcp_and_udp_ports() {
    let text = include_str!("../../../../../tests/compat/version-1-memif-items.commands");
    let directory = tempfile::tempdir().expect("a directory");
    let (checkpoint, here) = (checkpoint(directory.path()), NetnsId::default());
    fs::write(&checkpoint.path, text).expect("written");
    let (data, _) = checkpoint.read(&here);
    let items = data.commands.iter().filter_map(|it| match &it.entry {
        ConfigEntry::Pod(pod) => pod.memif_ports.as_deref(),
        ConfigEntry::Route(_) => None,
    });
    assert_eq!(
        items.collect::<Vec<_>>(),
        ["sctp:38412,udp:2152,granted", "esp"]
    );
    checkpoint.write(data, &here).expect("written");
    assert_eq!(fs::read_to_string(&checkpoint.path).expect("text"), text);
}
