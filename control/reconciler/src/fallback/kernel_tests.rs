//! Tests of the nftables table against a real kernel, each in a network namespace of its own.

#[path = "../../../../tests/common/needs.rs"]
mod needs;

use std::time::Instant;

use nix::sched::{CloneFlags, unshare};
use viaduct_nftables::{Table, owner_comment, query};

use crate::firewall::Firewall;

/// Runs `test` on a thread that has a new network namespace.
fn in_namespace(test: impl AsyncFnOnce() + Send + 'static) {
    needs::root();
    let thread = std::thread::spawn(move || {
        unshare(CloneFlags::CLONE_NEWNET).expect("a network namespace");
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().build().expect("a runtime");
        runtime.block_on(test());
    });
    thread.join().expect("the test passes");
}

/// Writes an empty table that belongs to `node`.
async fn install_table(node: &str) -> Firewall {
    let mut firewall = Firewall::new(viaduct_nftables::LiveSets::default());
    let table = Table::new(owner_comment(node));
    firewall.table.set_desired(table, Instant::now());
    firewall.wait_until_settled().await;
    assert!(firewall.table.is_in_sync());
    firewall
}

/// A rewrite is postponed for a second after the previous one, and no event marks that time.
#[test]
fn waiting_for_the_table_starts_a_postponed_rewrite() {
    in_namespace(async || {
        let mut firewall = install_table("a").await;
        query::delete_table().await.expect("a deletion");
        let event = firewall.next().await;
        firewall.handle_event(event);
        assert!(firewall.table.retry_at().is_some());
        firewall.wait_until_settled().await;
        assert_eq!(query::table_comment().await, Ok(Some(owner_comment("a"))));
    });
}
