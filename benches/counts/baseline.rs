//! The baseline file of instruction counts, and the comparison of new counts with it.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use serde::{Deserialize, Serialize};

/// The fraction by which an instruction count can differ from its baseline, in either direction,
/// before the difference is reported.
pub(crate) const TOLERANCE: f64 = 0.05;

/// The toolchain and CPU properties that affect instruction counts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BuildEnvironment {
    pub(crate) rustc: String,
    pub(crate) target: String,
    /// Target features enabled at compile time, beyond the architecture's baseline.
    pub(crate) compiled_for: String,
    /// CPU features available to runtime dispatch, as seen under valgrind.
    pub(crate) processor: String,
    /// The libc version, which determines the `memcpy` implementation.
    pub(crate) libc: String,
    pub(crate) valgrind: String,
}

/// Instruction counts and their build environment, as stored in `counts.json`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct InstructionCounts {
    pub(crate) build: BuildEnvironment,
    /// Instructions per packet, by case name.
    pub(crate) instructions: BTreeMap<String, f64>,
}

/// The change in a case's instruction count, as a fraction of the baseline.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum CountChange {
    /// Not in the baseline.
    New,
    Same(f64),
    Worse(f64),
    Better(f64),
}

/// Compares a case's instructions per packet with its baseline.
pub(crate) fn compare_count(now: f64, before: Option<f64>) -> CountChange {
    let Some(before) = before.filter(|b| *b > 0.0) else {
        return CountChange::New;
    };
    let change = now / before - 1.0;
    if change > TOLERANCE {
        CountChange::Worse(change)
    } else if change < -TOLERANCE {
        CountChange::Better(change)
    } else {
        CountChange::Same(change)
    }
}

impl BuildEnvironment {
    /// Compares this build environment with `other`, and returns one line of text for each property
    /// that differs.
    pub(crate) fn differences(&self, other: &Self) -> Vec<String> {
        let pairs = [
            ("rustc", &self.rustc, &other.rustc),
            ("target", &self.target, &other.target),
            ("compiled for", &self.compiled_for, &other.compiled_for),
            ("processor", &self.processor, &other.processor),
            ("libc", &self.libc, &other.libc),
            ("valgrind", &self.valgrind, &other.valgrind),
        ];
        pairs
            .into_iter()
            .filter(|(_, now, before)| now != before)
            .map(|(what, now, before)| format!("{what}: {now}, in the baseline {before}"))
            .collect()
    }
}

/// The result of a comparison with the baseline: a summary, and whether the run fails.
#[derive(Debug)]
pub(crate) struct BaselineComparison {
    pub(crate) text: String,
    pub(crate) failed: bool,
}

impl InstructionCounts {
    /// Reads counts from a JSON file. Errors include the path.
    pub(crate) fn read(path: &Path) -> Result<Self, String> {
        let text = std::fs::read_to_string(path);
        let text = text.map_err(|e| format!("cannot read {}: {e}", path.display()))?;
        serde_json::from_str(&text).map_err(|e| format!("{}: {e}", path.display()))
    }

    /// Writes the counts as JSON, one case per line. Errors include the path.
    pub(crate) fn write(&self, path: &Path) -> Result<(), String> {
        let text = serde_json::to_string_pretty(self).map_err(|e| e.to_string())?;
        std::fs::write(path, text + "\n")
            .map_err(|e| format!("cannot write {}: {e}", path.display()))
    }

    /// Compares these instruction counts with `baseline`. If `all_cases` is set, a benchmark case
    /// that exists only in the baseline counts as a failure. If the counts and the baseline come
    /// from different build environments, the comparison never fails.
    pub(crate) fn compare_with(&self, baseline: &Self, all_cases: bool) -> BaselineComparison {
        let (mut worse, mut better) = (Vec::new(), 0);
        for (name, now) in &self.instructions {
            let before = baseline.instructions.get(name).copied();
            match compare_count(*now, before) {
                CountChange::Worse(by) => worse.push(format!(
                    "  {name}: {now:.1} instructions a packet, in the baseline {:.1}: {:+.1} %",
                    before.unwrap_or_default(),
                    by * 100.0
                )),
                CountChange::New => worse.push(format!("  {name}: {now:.1}, not in the baseline")),
                CountChange::Better(_) => better += 1,
                CountChange::Same(_) => {}
            }
        }
        if all_cases {
            let gone = baseline.instructions.keys();
            let gone = gone.filter(|name| !self.instructions.contains_key(*name));
            worse.extend(gone.map(|name| format!("  {name}: only in the baseline")));
        }
        let differences = self.build.differences(&baseline.build);
        let text = format_summary(&worse, better, &differences);
        BaselineComparison {
            text,
            failed: !worse.is_empty() && differences.is_empty(),
        }
    }
}

fn format_summary(worse: &[String], better: usize, differences: &[String]) -> String {
    let mut text = String::new();
    if !worse.is_empty() {
        let _ = writeln!(
            text,
            "Instruction counts are over the baseline by more than {:.0} %, or not of the same cases:\n{}\n\
             Make it as cheap as it was. If it is worth its price, accept it and commit the file that changes: \
             ./dev bench counts --accept",
            TOLERANCE * 100.0,
            worse.join("\n")
        );
    }
    if better > 0 {
        let _ = writeln!(
            text,
            "Cases that take over {:.0} % less than the baseline says: {better}. Renew it, so that this is kept: \
             ./dev bench counts --accept",
            TOLERANCE * 100.0
        );
    }
    if !differences.is_empty() {
        let _ = writeln!(
            text,
            "NOT CHECKED: the baseline is from another toolchain or CPU\n  {}",
            differences.join("\n  ")
        );
    }
    if worse.is_empty() && better == 0 && differences.is_empty() {
        let _ = writeln!(
            text,
            "All within {:.0} % of the baseline.",
            TOLERANCE * 100.0
        );
    }
    text
}
