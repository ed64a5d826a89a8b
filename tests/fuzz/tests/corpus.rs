//! Replays the saved fuzzing corpus. Each corpus file covers some code that no other file covers.
//! `./dev fuzz` starts from this corpus.

use std::fs;
use std::path::Path;

use viaduct_fuzz::{forward, gossip, sources};

fn replay(target: &str, at_least: usize, check: fn(&[u8])) {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("corpus")
        .join(target);
    let mut count = 0;
    for entry in fs::read_dir(corpus).expect("the corpus") {
        let path = entry.expect("a file").path();
        let input = fs::read(&path).expect("readable");
        let checked = std::panic::catch_unwind(|| check(&input));
        assert!(checked.is_ok(), "{}", path.display());
        count += 1;
    }
    assert!(count >= at_least, "{count} files");
}

#[test]
fn forward_corpus_passes() {
    replay("forward", 100, forward::check_bytes);
}

#[test]
fn sources_corpus_passes() {
    replay("sources", 16, sources::check_sources);
}

#[test]
fn gossip_corpus_passes() {
    replay("sealed", 3, gossip::check_sealed);
    replay("opened", 14, gossip::check_opened);
}
