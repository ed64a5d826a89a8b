//! Compares text with a file in `tests/golden/expected/`. Unit tests include this module by path.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

/// The maximum number of diff lines printed when output does not match a golden file.
const MAX_DIFF_LINES: usize = 60;

/// Returns a path below `tests/golden/`, from any crate of the workspace.
pub(crate) fn path(relative: &str) -> PathBuf {
    let parents = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let mut candidates = parents.map(|it| it.join("tests/golden"));
    let directory = candidates.find(|it| it.join("file.rs").exists());
    directory.expect("tests/golden").join(relative)
}

/// Asserts that each named golden file contains the text paired with its name. With
/// `UPDATE_GOLDEN=1`, writes the text to the files instead.
pub(crate) fn assert_golden(files: &[(&str, String)]) {
    let mut diffs = String::new();
    for (name, actual) in files {
        let file = path("expected").join(name);
        if fs::read_to_string(&file).is_ok_and(|expected| expected == *actual) {
            continue;
        }
        if env::var("UPDATE_GOLDEN").is_ok_and(|it| it == "1") {
            fs::write(&file, actual).expect("the golden file is writable");
        } else {
            diffs += &diff(&file, actual);
        }
    }
    assert!(
        diffs.is_empty(),
        "the output differs from its golden file:\n{diffs}\
         If the change is intended, run `./dev golden` and commit the result. \
         Released names must keep working."
    );
}

fn diff(file: &Path, actual: &str) -> String {
    let mut child = Command::new("diff")
        .args(["--new-file", "--unified=2", "--show-function-line=^[^ ]"])
        .arg("--label")
        .arg(file)
        .args(["--label", "actual"])
        .args([file, Path::new("-")])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("diff runs");
    let mut input = child.stdin.take().expect("piped");
    input.write_all(actual.as_bytes()).expect("diff reads");
    drop(input);
    let output = child.wait_with_output().expect("diff ends");
    let output = String::from_utf8_lossy(&output.stdout);
    let mut lines: Vec<_> = output.lines().collect();
    if lines.len() > MAX_DIFF_LINES {
        lines.truncate(MAX_DIFF_LINES);
        lines.push("(truncated)");
    }
    lines.join("\n") + "\n"
}
