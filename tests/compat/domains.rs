//! A node with Cilium's policies, learned addresses, a BGP peer and an egress IP restarts on a
//! release's state.

use std::fs::{self, File};
use std::time::UNIX_EPOCH;

use super::agent::CompatAgent;
use super::fixtures::Release;
use super::json::{assert_kept, parse, string};
use super::restart::{assert_cleanup_restores, cluster_cache, install_sysctls};
use crate::common::nftables::lock_table;
use crate::common::wait_for;

pub(super) fn node(release: &Release) {
    cluster_cache(release, "node-i");
    let mut agent = CompatAgent::prepare(release, "node-i");
    let [domains, bgp] = ["domains", "bgp"].map(|it| release.text(&format!("node-i/node-i.{it}")));
    agent.install("domains", &domains);
    // The agent renews the addresses that were valid when the file was last modified.
    let dated = File::open(agent.file("domains")).and_then(|it| it.set_modified(UNIX_EPOCH));
    dated.expect("a modification time");
    // A fresh claim would have epoch 1. The choice of a deleted pod makes the agent rewrite the file.
    let egress = release.has("node-i/node-i.egress").then(|| {
        let text = release.text("node-i/node-i.egress");
        let text = text.replace("\"epoch\":1", "\"epoch\":7");
        let stale = r#""choices":[["10.244.9.99","partner",1],"#;
        agent.install("egress", text.replace(r#""choices":["#, stale));
        parse(&text)
    });
    let originals = install_sysctls(release, &agent);

    // A node that is not ready announces only the stored prefixes. It rewrites the file, because
    // the stored hold time is not the configured one.
    let outdated = bgp.replace("\"hold_time\":30", "\"hold_time\":60");
    agent.install("bgp", &outdated);
    let lock = lock_table(&agent.host);
    agent.start();
    let stored = || fs::read_to_string(agent.file("bgp")).expect("a file");
    wait_for("the BGP peers to be stored", || stored() != outdated);
    assert_eq!(agent.query("status")["ready"], false);
    assert_kept(".bgp", &parse(&bgp), &parse(&stored()));
    drop(lock);

    let learned: Vec<_> = domains.lines().skip(1).map(parse).collect();
    assert!(!learned.is_empty());
    wait_for("the learned addresses", || {
        let rules = agent.host.run("nft list ruleset");
        learned.iter().all(|it| rules.contains(string(&it[3])))
    });
    if let Some(egress) = egress {
        let stored = || fs::read_to_string(agent.file("egress")).expect("a file");
        wait_for("the claims to be stored", || !stored().contains(".99"));
        assert_kept(".egress", &egress, &parse(&stored()));
    }
    let reports = release.json("node-i/reports.json");
    for (words, recorded) in reports.as_object().expect("reports") {
        agent.assert_reports(words, recorded);
    }
    assert_cleanup_restores(&mut agent, &originals);
}
