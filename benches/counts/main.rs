//! Uses callgrind to count the instructions per packet in the forwarding pipeline and in the packet
//! hand-off between workers. Compares the counts with a committed baseline.
//!
//! Usage: `counts [--accept] [PART OF A NAME]`. Each case runs in its own process, and only one
//! function is counted. Hash tables are seeded randomly, so a lookup may need an extra probe. A
//! case that appears to regress is therefore repeated, and the minimum is used, as for the
//! baseline.
#![allow(missing_docs, reason = "a program")]

mod baseline;
mod build;
mod callgrind;
mod cases;
#[path = "../lane/mod.rs"]
mod lane;
#[path = "../ring/mod.rs"]
mod ring;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use baseline::{CountChange, InstructionCounts, compare_count};

const BASELINE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/counts.json");
/// Maximum number of runs per benchmark case. When a new baseline is recorded, every case is run
/// this many times.
const TRIES: usize = 3;

/// The parsed command line.
#[derive(Default)]
struct CountsArgs {
    accept: bool,
    filter: String,
}

fn main() -> ExitCode {
    let argv: Vec<String> = std::env::args().skip(1).collect();
    match argv.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["--case", name] => return ExitCode::from(u8::from(!cases::run(name))),
        ["--processor"] => {
            println!("{}", build::processor());
            return ExitCode::SUCCESS;
        }
        _ => {}
    }
    if cfg!(debug_assertions) {
        println!("counts are of the release profile: ./dev bench counts");
        return ExitCode::SUCCESS;
    }
    match parse_args(&argv).and_then(|asked| run_counts(&asked)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("counts: {error}");
            ExitCode::FAILURE
        }
    }
}

fn parse_args(argv: &[String]) -> Result<CountsArgs, String> {
    let mut parsed = CountsArgs::default();
    for word in argv {
        match word.as_str() {
            "--bench" => {}
            "--accept" => parsed.accept = true,
            part if !part.starts_with('-') && parsed.filter.is_empty() => {
                part.clone_into(&mut parsed.filter);
            }
            other => {
                return Err(format!(
                    "what is {other}? counts [--accept] [PART OF A NAME]"
                ));
            }
        }
    }
    Ok(parsed)
}

/// Counts the instructions of the selected benchmark cases, compares the counts with the baseline,
/// and prints the result. Returns `false` if the comparison fails.
fn run_counts(args: &CountsArgs) -> Result<bool, String> {
    let mut names = cases::names();
    names.retain(|name| name.contains(&args.filter));
    if names.is_empty() {
        return Err(format!(
            "no case has {} in its name; there are:\n  {}",
            args.filter,
            cases::names().join("\n  ")
        ));
    }
    let path = Path::new(BASELINE);
    let before = if path.exists() || !args.accept {
        InstructionCounts::read(path)
            .map_err(|e| format!("{e}; ./dev bench counts --accept writes it"))?
    } else {
        InstructionCounts::default()
    };
    let build = build::detect()?;
    let instructions = count_all(&names, |name, now| {
        args.accept
            || matches!(
                compare_count(now, before.instructions.get(name).copied()),
                CountChange::Worse(_)
            )
    })?;
    let now = InstructionCounts {
        build,
        instructions,
    };
    print(&names, &now, &before);
    if args.accept {
        return accept(now, before, args.filter.is_empty(), path);
    }
    let comparison = now.compare_with(&before, args.filter.is_empty());
    print!("{}", comparison.text);
    Ok(!comparison.failed)
}

/// Counts instructions per packet for each case, with one process per CPU. `should_retry` decides
/// whether a case is counted again.
fn count_all(
    names: &[String],
    should_retry: impl Fn(&str, f64) -> bool + Sync,
) -> Result<BTreeMap<String, f64>, String> {
    let next = AtomicUsize::new(0);
    let found = Mutex::new(Ok(BTreeMap::new()));
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some((number, name)) = names
                    .iter()
                    .enumerate()
                    .nth(next.fetch_add(1, Ordering::Relaxed))
                {
                    let count = min_count(name, number, &should_retry);
                    let mut found = found.lock().expect("no thread has panicked");
                    match (count, found.as_mut()) {
                        (Ok(count), Ok(all)) => {
                            all.insert(name.clone(), count);
                        }
                        (Err(error), Ok(_)) => *found = Err(error),
                        (_, Err(_)) => return,
                    }
                }
            });
        }
    });
    found.into_inner().expect("no thread has panicked")
}

/// Runs the benchmark case `name` up to [`TRIES`] times, and returns the lowest instruction count
/// per packet.
fn min_count(
    name: &str,
    number: usize,
    should_retry: impl Fn(&str, f64) -> bool,
) -> Result<f64, String> {
    let mut least = callgrind::count(name, number)?;
    for _ in 1..TRIES {
        if !should_retry(name, least) {
            break;
        }
        least = least.min(callgrind::count(name, number)?);
    }
    // One decimal is precise enough and easier to read.
    Ok((least * 10.0).round() / 10.0)
}

fn print(names: &[String], now: &InstructionCounts, before: &InstructionCounts) {
    println!("instructions a packet{:>37}{:>10}", "now", "baseline");
    for name in names {
        let count = now.instructions.get(name).copied().unwrap_or_default();
        let before = before.instructions.get(name).copied();
        let by = match compare_count(count, before) {
            CountChange::New => "new".to_owned(),
            CountChange::Same(by) | CountChange::Worse(by) | CountChange::Better(by) => {
                format!("{:+.1} %", by * 100.0)
            }
        };
        println!(
            "  {name:<46}{count:>10.1}{:>10.1}{by:>9}",
            before.unwrap_or_default()
        );
    }
}

/// Writes the instruction counts `now` to the baseline file. Unless `all_cases` is set, benchmark
/// cases that were not counted keep their values from the old baseline `before`. Such a partial
/// update fails if the build environment has changed.
fn accept(
    now: InstructionCounts,
    before: InstructionCounts,
    all_cases: bool,
    path: &Path,
) -> Result<bool, String> {
    let mut baseline = now;
    if !all_cases {
        let differences = baseline.build.differences(&before.build);
        if !differences.is_empty() {
            return Err(format!(
                "the other cases' figures are of another build: accept all at once\n  {}",
                differences.join("\n  ")
            ));
        }
        let counted = std::mem::replace(&mut baseline.instructions, before.instructions);
        baseline.instructions.extend(counted);
    }
    baseline.write(path)?;
    println!("written: {}", path.display());
    Ok(true)
}
