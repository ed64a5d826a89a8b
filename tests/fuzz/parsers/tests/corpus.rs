//! Replays the saved corpus of each parser. `./dev fuzz` starts from this corpus.

use std::fs;
use std::panic::catch_unwind;
use std::path::Path;

use viaduct_fuzz_parsers::TARGETS;

#[test]
fn parser_corpora_pass() {
    let corpora = Path::new(env!("CARGO_MANIFEST_DIR")).join("../corpus");
    let mut failures = Vec::new();
    for &(target, check) in TARGETS {
        let mut accepted = 0;
        for entry in fs::read_dir(corpora.join(target)).expect(target) {
            let path = entry.expect("a file").path();
            let input = fs::read(&path).expect("readable");
            match catch_unwind(|| check(&input)) {
                Ok(is_accepted) => accepted += usize::from(is_accepted),
                Err(_) => failures.push(format!("{} panics", path.display())),
            }
        }
        // Without a valid input, the fuzzer would not get past the parser's first checks.
        if accepted == 0 {
            failures.push(format!("{target} accepts none of its inputs"));
        }
    }
    assert_eq!(failures, [""; 0]);
}
