//! Tests the test runner, using a fake cargo that builds one scripted test binary.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

/// A shell script that imitates a libtest binary. It has one test for each possible outcome, such
/// as passing, crashing or hanging.
const BINARY: &str = r#"
ok() { echo 'test result: ok. 1 passed; 0 failed'; }
skip() { echo "SKIPPED: needs $1"; exit 101; }
for name; do :; done
case "$*" in
--list*--ignored | --ignored*--list) printf '%s: test\n' bench needs::late needs::mode needs::root needs::tool ;;
--list*) printf '%s: test\n' bench good bad::asserts bad::crashes bad::exits bad::hangs flaky \
    overlay::a ;;
*) case $name in
    bad::asserts) echo 'the reason'; exit 101 ;;
    bad::crashes) kill -ABRT $$ ;;
    bad::exits) ;;
    bad::hangs) sleep 600 ;;
    needs::late) echo 'panicked at'; skip 'a mode' ;;
    needs::mode) skip 'a mode' ;;
    needs::root) [ -n "$FAKE_ROOT" ] || skip root; [ -e ip ] || skip 'programs: ip'; ok ;;
    needs::tool) [ -e bird ] || skip 'programs: bird'; ok ;;
    flaky) mkdir "$0.ran" && ok ;;
    overlay::a) [ "$VIADUCT_TEST_MODE" != tc ] && ok ;;
    *) echo "output of $name"; ok ;;
    esac ;;
esac"#;

/// A shell script that imitates a crate's unit test binary. Its only test is in a module that has
/// the same name as an end-to-end test module.
const UNIT_BINARY: &str = r#"
case "$*" in
--list*--ignored) ;;
--list*) echo 'overlay::unit: test' ;;
*) echo 'test result: ok. 1 passed; 0 failed' ;;
esac"#;

fn script(path: &Path, text: &str) {
    fs::write(path, format!("#!/bin/sh\n{text}\n")).expect("a script");
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("its mode");
}

/// A temporary repository checkout that contains only the test runner.
struct Checkout(TempDir);

impl Checkout {
    fn new(cargo_exit_code: i32) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let root = directory.path();
        fs::create_dir(root.join("tests")).expect("a directory");
        // The tables of tests are replaced with ones that name the scripted tests.
        let tables = r#"
SLOW_TESTS, EXCLUSIVE, SLOW_CHECKS = ("good",), (), ["echo slow"]
VARIANTS = {"VIADUCT_TEST_MODE=tc": ["overlay"]}
KERNEL_FEATURES = {}
if __name__"#;
        let runner = include_str!("../runner.py").replace("\nif __name__", tables);
        fs::write(root.join("tests/runner.py"), runner).expect("the runner");
        fs::write(root.join("tests/main.rs"), "\nmod overlay;").expect("a file");
        script(&root.join("binary"), BINARY);
        let artifact = serde_json::json!({
            "reason": "compiler-artifact", "profile": { "test": true },
            "executable": root.join("binary"), "manifest_path": root.join("Cargo.toml"),
            "target": { "kind": ["test"], "name": "e2e" },
        });
        let unit = serde_json::json!({
            "reason": "compiler-artifact", "profile": { "test": true },
            "executable": root.join("unit"), "manifest_path": root.join("router/fib/Cargo.toml"),
            "target": { "kind": ["lib"], "name": "fib" },
        });
        fs::create_dir_all(root.join("router/fib")).expect("a directory");
        script(&root.join("unit"), UNIT_BINARY);
        let cargo = format!(
            "echo '{artifact}'\ncase \"$*\" in *--tests*) echo '{unit}' ;; esac\nexit {cargo_exit_code}"
        );
        script(&root.join("cargo"), &cargo);
        Self(directory)
    }

    fn edit_runner(&self, from: &str, to: &str) {
        let runner = self.0.path().join("tests/runner.py");
        let text = fs::read_to_string(&runner).expect("the runner");
        fs::write(runner, text.replace(from, to)).expect("the runner");
    }

    /// Returns the runner's output and exit code.
    fn run(&self, arguments: &str) -> (String, Option<i32>) {
        let root = self.0.path();
        let path = std::env::var("PATH").expect("a PATH");
        let output = Command::new(crate::common::PYTHON)
            .arg(root.join("tests/runner.py"))
            .args(arguments.split_whitespace())
            .env_remove("VIADUCT_TEST_MODE")
            .env_remove("VIADUCT_TEST_STRICT")
            .env("PATH", format!("{}:{path}", root.display()))
            .output()
            .expect("python3 runs");
        let text = [output.stdout, output.stderr].concat();
        let text = String::from_utf8(text).expect("text");
        (text, output.status.code())
    }
}

#[test]
fn every_kind_of_failure_is_listed_at_the_end() {
    let (output, code) = Checkout::new(0).run("--jobs 1 --timeout 5");
    assert_eq!(code, Some(1), "{output}");
    for reason in ["the reason", "killed by signal 6", "timed out after 5 s"] {
        assert!(output.contains(reason), "{reason}: {output}");
    }
    // `flaky`, `overlay::a`, the unit test and the doc tests pass. `good` is a slow test.
    let end = "failed in 1 of 1 runs: ./dev test bad::asserts
failed in 1 of 1 runs: ./dev test bad::crashes
failed in 1 of 1 runs: ./dev test bad::exits
failed in 1 of 1 runs: ./dev test bad::hangs
4 passed, 4 failed
";
    assert!(output.ends_with(end), "{output}");
}

#[test]
fn repeated_runs_are_counted_and_the_output_of_a_failure_is_saved() {
    let checkout = Checkout::new(0);
    let (output, code) = checkout.run("--repeat 3 good flak");
    assert_eq!(code, Some(1), "{output}");
    let end = "failed in 2 of 3 runs: ./dev test flaky\n4 passed, 2 failed\n";
    assert!(output.ends_with(end), "{output}");
    let saved = output.lines().find_map(|it| it.strip_prefix("saved as "));
    let log = fs::read_to_string(checkout.0.path().join(saved.expect("a log")));
    assert!(log.expect("the log").contains("mkdir"));
}

#[test]
fn names_select_tests_and_an_unknown_name_is_an_error() {
    let checkout = Checkout::new(0);
    for (arguments, wanted_code, wanted) in [
        ("overlay", 0, "\n1 passed, 0 failed\n"),
        ("overlay::", 0, "\n2 passed, 0 failed\n"),
        ("overlay::unit", 0, "router/fib/src::overlay::unit"),
        ("--ignored bench", 0, "output of bench"),
        ("bench", 1, "no test matches bench"),
        ("good typo", 1, "no test matches typo"),
    ] {
        let (output, code) = checkout.run(arguments);
        assert_eq!(code, Some(wanted_code), "{arguments}: {output}");
        assert!(output.contains(wanted), "{arguments}: {output}");
    }
}

#[test]
fn all_adds_slow_tests_variants_and_slow_checks() {
    let (output, code) = Checkout::new(0).run("all --skip-default");
    assert_eq!(code, Some(1), "{output}");
    for passed in ["s  good\n", "s  echo slow\n"] {
        assert!(output.contains(passed), "{passed}: {output}");
    }
    // `overlay::a` fails only if it gets the variant's environment.
    let end = "runs: VIADUCT_TEST_MODE=tc ./dev test overlay::a\n2 passed, 1 failed\n";
    assert!(output.ends_with(end), "{output}");
}

#[test]
fn a_failed_build_is_a_failure() {
    let (output, code) = Checkout::new(101).run("");
    assert_eq!(code, Some(1), "{output}");
    assert!(output.ends_with("\n0 passed, 1 failed\n"), "{output}");
}

#[test]
fn tests_that_need_a_newer_kernel_are_skipped_and_reported() {
    let [major, minor] = crate::common::kernel_version();
    let checkout = Checkout::new(0);
    // Compared as text, 100 would be less than the running kernel's minor version.
    let features = format!(
        "FEATURES = {{('old', '{major}.{minor}'): ('good',), ('new', '{major}.100'): ('bad::',)}}"
    );
    checkout.edit_runner("FEATURES = {}", &features);
    let (output, code) = checkout.run("good bad::asserts");
    assert_eq!(code, Some(0), "{output}");
    let reason = format!("bad::asserts: needs Linux {major}.100 for new\n");
    assert!(output.contains(&reason), "{output}");
    assert!(output.contains("\n1 skipped: needs Linux "), "{output}");
    assert!(
        output.ends_with("\n1 passed, 0 failed, 1 skipped\n"),
        "{output}"
    );
}

#[test]
fn tests_that_skip_themselves_are_counted_and_hide_no_failure() {
    let checkout = Checkout::new(0);
    script(&checkout.0.path().join("dev"), "exit 1");
    let (output, _) = checkout.run("--ignored needs");
    for line in [
        "needs::tool: needs programs: bird\n",
        "\n1 skipped: needs root\n",
    ] {
        assert!(output.contains(line), "{line}: {output}");
    }
    let end = "needs::late\n0 passed, 1 failed, 3 skipped\n";
    assert!(output.ends_with(end), "{output}");

    let strict = "\nos.environ['VIADUCT_TEST_STRICT'] = '1'\nif __name__";
    checkout.edit_runner("\nif __name__", strict);
    let (output, _) = checkout.run("--ignored needs");
    assert!(
        output.ends_with("\n0 passed, 3 failed, 1 skipped\n"),
        "{output}"
    );
}

#[test]
fn only_the_needs_of_the_selected_tests_are_provided() {
    let checkout = Checkout::new(0);
    let root = checkout.0.path();
    script(&root.join("dev"), r#"cd "${0%/*}" && touch "$@""#);
    script(&root.join("sudo"), r#"exec env FAKE_ROOT=1 "$@""#);
    let (output, _) = checkout.run("--ignored needs::root");
    assert!(output.ends_with("\n1 passed, 0 failed\n"), "{output}");
    assert!(!root.join("bird").exists());

    script(&root.join("sudo"), "exit 1");
    let (output, _) = checkout.run("--ignored needs::root needs::tool");
    assert!(
        output.ends_with("needs::root\n1 passed, 1 failed\n"),
        "{output}"
    );
}

#[test]
fn a_check_that_checked_nothing_is_skipped() {
    let checkout = Checkout::new(0);
    checkout.edit_runner("echo slow", "echo NOT CHECKED: why");
    let (output, _) = checkout.run("all --skip-default");
    assert!(
        output.contains("\n1 skipped: NOT CHECKED: why\n"),
        "{output}"
    );
}

#[test]
fn cargo_test_shows_skipped_tests_as_ignored() {
    let checkout = Checkout::new(0);
    let mut libtest = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/libtest.sh"));
    libtest
        .arg(checkout.0.path().join("binary"))
        .arg("--ignored");
    let output = libtest.output().expect("the script runs");
    let text = String::from_utf8_lossy(&output.stdout);
    for line in [
        "needs::root ... ignored, needs root\n",
        "FAILED. 1 passed; 1 failed; 3 ignored",
    ] {
        assert!(text.contains(line), "{line}: {text}");
    }
    assert!(!output.status.success());
}

#[test]
fn a_stale_entry_in_the_lists_of_tests_is_an_error() {
    for (from, to) in [
        (r#"("good",)"#, r#"("gone",)"#),
        ("FEATURES = {}", "FEATURES = {('tcx', '6.6'): ('gone',)}"),
    ] {
        let checkout = Checkout::new(0);
        checkout.edit_runner(from, to);
        let (output, code) = checkout.run("--list");
        assert_eq!(code, Some(1), "{output}");
        assert!(output.contains("lists gone, but no test"), "{output}");
    }
}
