//! Tests when the instruction count check fails, and what it reports.

#[path = "../../benches/counts/baseline.rs"]
mod baseline;

use baseline::{BuildEnvironment, CountChange, InstructionCounts, compare_count};

fn counts(cases: &[(&str, f64)]) -> InstructionCounts {
    let build = BuildEnvironment {
        rustc: "1.95.0".to_owned(),
        ..BuildEnvironment::default()
    };
    let instructions = cases.iter().map(|(name, n)| ((*name).to_owned(), *n));
    InstructionCounts {
        build,
        instructions: instructions.collect(),
    }
}

#[test]
fn threshold_is_five_percent() {
    assert!(matches!(
        compare_count(104.9, Some(100.0)),
        CountChange::Same(_)
    ));
    assert!(matches!(
        compare_count(105.1, Some(100.0)),
        CountChange::Worse(_)
    ));
    assert!(matches!(
        compare_count(95.1, Some(100.0)),
        CountChange::Same(_)
    ));
    assert!(matches!(
        compare_count(94.9, Some(100.0)),
        CountChange::Better(_)
    ));
    assert_eq!(compare_count(1.0, None), CountChange::New);
}

#[test]
fn regression_fails_and_shows_both_counts() {
    let before = counts(&[("drop 64 b", 100.0), ("local 64 b", 100.0)]);
    let comparison =
        counts(&[("drop 64 b", 110.0), ("local 64 b", 90.0)]).compare_with(&before, true);
    assert!(comparison.failed);
    for expected in [
        "drop 64 b: 110.0 instructions a packet, in the baseline 100.0: +10.0 %",
        "./dev bench counts --accept",
        "Cases that take over 5 % less than the baseline says: 1.",
    ] {
        assert!(comparison.text.contains(expected), "{}", comparison.text);
    }
    let comparison =
        counts(&[("drop 64 b", 50.0), ("local 64 b", 104.0)]).compare_with(&before, true);
    assert!(
        !comparison.failed && comparison.text.contains("Renew it"),
        "{}",
        comparison.text
    );
}

#[test]
fn added_or_missing_cases_fail_unless_filtered() {
    let before = counts(&[("drop 64 b", 100.0), ("local 64 b", 100.0)]);
    let some = counts(&[("drop 64 b", 100.0)]);
    assert!(!some.compare_with(&before, false).failed);
    let comparison = some.compare_with(&before, true);
    assert!(comparison.failed && comparison.text.contains("local 64 b: only in the baseline"));
    let comparison = before.compare_with(&some, true);
    assert!(comparison.failed && comparison.text.contains("not in the baseline"));
}

#[test]
fn different_compiler_is_reported_without_failing() {
    let before = counts(&[("drop 64 b", 100.0)]);
    let mut now = counts(&[("drop 64 b", 200.0)]);
    now.build.rustc = "1.99.0".to_owned();
    let comparison = now.compare_with(&before, true);
    assert!(!comparison.failed);
    assert!(
        comparison
            .text
            .contains("rustc: 1.99.0, in the baseline 1.95.0"),
        "{}",
        comparison.text
    );
    assert!(comparison.text.contains("+100.0 %"), "{}", comparison.text);

    now.instructions.clone_from(&before.instructions);
    let text = now.compare_with(&before, true).text;
    assert!(text.starts_with("NOT CHECKED: "), "{text}");
    assert!(!text.contains("All within"), "{text}");
}

#[test]
fn baseline_round_trips() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("counts.json");
    let written = counts(&[("drop 64 b", 100.3)]);
    written.write(&path).expect("written");
    let read = InstructionCounts::read(&path).expect("read");
    assert_eq!(
        (read.build, read.instructions),
        (written.build, written.instructions)
    );
    std::fs::write(&path, "{}").expect("written");
    let error = InstructionCounts::read(&path).expect_err("not a baseline");
    assert!(error.contains("counts.json: missing field"), "{error}");
}
