use std::fs;
use std::net::Ipv4Addr;

use super::file::{HistoryFile, MAX_BYTES};
use super::*;

const FIXTURE: &str = include_str!("../../../../../tests/compat/version-1.history");
const NOW: u64 = 1_800_000_000;

fn open(text: &str) -> (tempfile::TempDir, HistoryFile) {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("a.history");
    fs::write(&path, text).expect("a file");
    (directory, HistoryFile::new(path, NOW))
}

fn has_job(history: &History) -> bool {
    history.pods.iter().any(|it| it.name.starts_with("report-"))
}

#[test]
fn version_1_survives_a_restart_until_it_expires() {
    let (_directory, mut file) = open(FIXTURE);
    let records = |it: History| {
        let all = it.records.into_iter();
        let mut all = all
            .map(|record| record.map_pods(|n| it.pods.get(n).cloned()))
            .collect::<Vec<_>>();
        all.sort_by_key(|it| it.port);
        all
    };
    let before = file.read().expect("a history");
    let stored: serde_json::Value = serde_json::from_str(FIXTURE).expect("JSON");
    assert_eq!(viaduct_api::socket::to_json(&before), stored["history"]);
    let mut history = ConnectionHistory::resume(Some(before.clone()), NOW + 600);
    file.write(&mut history, NOW + 600);
    let after = file.read().expect("a history");
    let outage = Some((NOW, NOW + 600));
    assert_eq!(
        after.coverage,
        Coverage {
            outage,
            ..before.coverage
        }
    );
    assert_eq!(records(after), records(before));

    assert!(!has_job(&history.snapshot(NOW, 3600)));
    file.write(&mut history, NOW + RETENTION_S + 1);
    assert_eq!(file.read().expect("a history").records, []);
}

#[test]
fn any_minor_version_is_read_and_rewritten_as_the_current_one() {
    let text = include_str!("../../../../../tests/compat/version-1.1.history");
    let parse = |text: &str| serde_json::from_str::<serde_json::Value>(text).expect("JSON");
    let later = text.replace("\"minor_version\": 1", "\"minor_version\": 2, \"more\": 1");
    for stored in [text, &later] {
        let (directory, mut file) = open(stored);
        file.write(&mut ConnectionHistory::resume(file.read(), NOW), NOW);
        let written = fs::read_to_string(directory.path().join("a.history")).expect("a file");
        for path in ["/version", "/minor_version", "/history/records"] {
            assert_eq!(parse(&written).pointer(path), parse(text).pointer(path));
        }
    }
}

#[test]
fn unusable_file_is_moved_aside() {
    for text in [
        "",
        &FIXTURE[..200],
        &FIXTURE.replace("\"version\": 1", "\"version\": 2"),
    ] {
        let (directory, file) = open(text);
        assert_eq!(file.read(), None);
        assert!(directory.path().join("a.history.damaged").exists());
    }
}

#[test]
fn floods_stay_within_the_limits_and_spare_the_nightly_job() {
    for (count, names) in [(10_000, 0), (600, 32)] {
        let (directory, mut file) = open(FIXTURE);
        let mut flooded = file.read().expect("a history");
        let mut external = flooded.records[1].clone();
        external.domains = vec!["x".repeat(250); names];
        for number in 0..count {
            external.to.address = Ipv4Addr::from_bits(number).into();
            flooded.records.push(external.clone());
        }
        file.write(&mut ConnectionHistory::resume(Some(flooded), NOW), NOW);
        assert!(
            fs::read(directory.path().join("a.history"))
                .expect("a file")
                .len()
                <= MAX_BYTES
        );
        let kept = file.read().expect("a history");
        assert!(has_job(&kept) && kept.records.len() <= MAX_RECORDS);
        assert_eq!(
            kept.coverage.lost + kept.records.len() as u64,
            u64::from(count) + 3
        );
    }
}
