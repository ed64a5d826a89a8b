//! Deletes elements from a real kernel's set while the set changes.

use std::process::Command;
use std::sync::Once;

use super::*;
use crate::testing::{in_namespace, nft};

/// Runs `test` in a namespace that has the empty set `s`.
fn with_set(test: impl AsyncFnOnce(KernelSets) + Send) {
    in_namespace(|socket| {
        nft(&format!("add table inet {TABLE}"));
        nft(&format!(
            "add set inet {TABLE} s {{ type mark; flags timeout; }}"
        ));
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().build().expect("a runtime");
        runtime.block_on(test(KernelSets(Ok(socket.clone()))));
    });
}

/// Adds or deletes elements of `s`, as `verb` says.
fn change(verb: &str, elements: &str) {
    nft(&format!("{verb} element inet {TABLE} s {{ {elements} }}"));
}

/// Commits a transaction, and returns its number.
fn generation() -> u32 {
    let arguments = ["--echo", "--handle", "add", "counter", "inet", TABLE];
    let name = format!("c{}", nft("list counters").len());
    let output = Command::new("nft").args(arguments).arg(name).output();
    let text = String::from_utf8(output.expect("nft runs").stdout).expect("text");
    let number = text.split("new generation ").nth(1).expect(&text);
    (number.split(' ').next().and_then(|it| it.parse().ok())).expect(&text)
}

#[test]
fn deleting_elements_that_expire_meanwhile_takes_few_transactions() {
    with_set(async |sets| {
        let before = generation();
        // One element expires every 5 ms. Those between them last, and only 0 is not stale.
        let timeout = |key| match key % 2 {
            0 => 600_000,
            _ => key * 5 / 2 + 9,
        };
        let elements = (0..8000).map(|key: u32| format!("{key} timeout {}ms", timeout(key)));
        change("add", &elements.collect::<Vec<_>>().join(","));
        let deleted = sets.delete("s", |key| key != [0; 4]);
        deleted.await.expect("a deletion");
        let left = sets.keys("s").await.expect("the keys");
        assert_eq!(Vec::from_iter(left), [[0; 4]]);
        let transactions = generation() - before;
        assert!(transactions < 10, "{transactions} transactions");
    });
}

#[test]
fn an_element_that_the_first_dump_lacks_is_deleted() {
    with_set(async |sets| {
        change("add", "0");
        let late = Once::new();
        let deleted = sets.delete("s", |key| {
            late.call_once(|| change("add", "1"));
            key != [0; 4]
        });
        deleted.await.expect("a deletion");
        let left = sets.keys("s").await.expect("the keys");
        assert_eq!(Vec::from_iter(left), [[0; 4]]);
    });
}

#[test]
fn a_deletion_fails_if_elements_vanish_during_every_attempt() {
    with_set(async |sets| {
        change("add", "1");
        let deleted = sets.delete("s", |key| {
            let key = u32::from_ne_bytes(key.try_into().expect("a mark"));
            assert!(key < 100, "the deletion does not end");
            change("delete", &key.to_string());
            change("add", &(key + 1).to_string());
            true
        });
        let error = deleted.await.expect_err("an element is left");
        assert!(matches!(error, NftError::Rejected { errno, .. } if errno == Errno::ENOENT as i32));
    });
}
