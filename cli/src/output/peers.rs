//! Renders `viaduct peers`.

use std::fmt::Write;

use viaduct_api::peers::{Peer, PeerSource, Peers};
use viaduct_api::routes::Rejection;
use viaduct_daemon::report::age;

use super::table::{cell, fixes_text, lines, optional, table, write_labeled};

pub(crate) fn peers_text(reply: &Peers) -> String {
    let mut text = table(
        &reply.peers,
        &[
            ("NODE", |peer| cell(&peer.node)),
            ("STATE", |peer| cell(peer.state)),
            ("ADDRESS", |peer| optional(peer.address.as_ref())),
            ("AGE", |peer| optional(peer.age_s.map(age))),
            ("PREFIXES", |peer| lines(&peer.prefixes)),
            ("WIREGUARD", |peer| {
                optional(peer.encryption.as_ref().map(|it| it.state))
            }),
            ("REASON", |peer| optional(peer.reason())),
        ],
    );
    text += &fixes_text(reply.peers.iter().filter_map(Peer::fix));
    if reply.source == PeerSource::Routes {
        text += "\nThis node's configuration has no [gossip], so these nodes are taken from its \
             routes.\n`viaduct doctor` tests whether they respond.\n";
    }
    for problem in &reply.problems {
        let _ = writeln!(text, "\n{}", problem.text);
        if let Some(fix) = &problem.fix {
            write_labeled(&mut text, "to fix it:", fix);
        }
    }
    if !reply.rejected.is_empty() {
        text += "\nRejected routes and pods:\n";
        text += &rejected_text(&reply.rejected);
    }
    if let Some(address) = &reply.yielded_to {
        let _ = writeln!(
            text,
            "\nThis node announces nothing, because the node at {address} has the same name."
        );
    }
    for (kind, counts) in [
        ("Datagrams", &reply.rejected_datagrams),
        ("Records", &reply.rejected_records),
    ] {
        if counts.is_empty() {
            continue;
        }
        let rows: Vec<_> = (counts.iter())
            .map(|(reason, count)| (*count, reason, reply.descriptions.get(reason)))
            .collect();
        let _ = writeln!(text, "\n{kind} rejected since the agent started:");
        text += &table(
            &rows,
            &[
                ("COUNT", |(count, _, _)| cell(count)),
                ("REASON", |(_, reason, _)| cell(reason)),
                ("MEANING", |(_, _, meaning)| optional(*meaning)),
            ],
        );
    }
    text
}

/// Renders the routes and pods that other nodes announced but this node rejected. The text includes
/// the reason for each rejection and the suggested fixes.
pub(super) fn rejected_text(rejected: &[Rejection]) -> String {
    let mut text = table(
        rejected,
        &[
            ("NODE", |it| cell(&it.node)),
            ("ENTRY", |it| cell(&it.entry)),
            ("REASON", |it| cell(&it.reason)),
        ],
    );
    text += &fixes_text(rejected.iter().filter_map(|it| it.fix.as_deref()));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_datagrams_and_records_are_listed_by_reason() {
        let descriptions = [
            ("forged", "It was changed on its way."),
            ("no-certificate", "It has no certificate."),
        ];
        let reply = Peers {
            rejected_datagrams: [("forged".to_owned(), 2)].into(),
            rejected_records: [("no-certificate".to_owned(), 41)].into(),
            descriptions: descriptions
                .map(|(reason, text)| (reason.to_owned(), text.to_owned()))
                .into(),
            ..Peers::default()
        };
        let text = peers_text(&reply);
        let lines: Vec<Vec<_>> = text
            .lines()
            .map(|line| line.split_whitespace().collect())
            .collect();
        let has = |words: &str| lines.contains(&words.split(' ').collect());
        assert!(has("Datagrams rejected since the agent started:"), "{text}");
        assert!(has("2 forged It was changed on its way."), "{text}");
        assert!(has("41 no-certificate It has no certificate."), "{text}");
        assert!(!peers_text(&Peers::default()).contains("rejected"));
    }
}
