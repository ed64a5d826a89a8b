//! Keeps one accept rule at the end of iptables-nft's `FORWARD` chains.
//!
//! An accept verdict in Viaduct's table cannot override another table's drop policy, so the host's
//! own chain needs a rule. It accepts the packets that have a mark bit, and stays last, so that the
//! chain's explicit drop rules win. It uses an iptables extension, because `iptables-save` refuses
//! or misreads a table with expressions that it does not know.

use std::io;

use crate::error::NftError;
use crate::model::{Hook, Verdict};
use crate::netlink::message::{Encoder, LIST_ITEM, MessageType, TABLE_NAME, comment_data};
use crate::netlink::socket::NftSocket;
use crate::netlink::{
    Batch, CHAIN_HOOK, CHAIN_NAME, HOOK_NUMBER, RULE_CHAIN, RULE_EXPRESSIONS, RULE_USERDATA,
};
use crate::query::blocking;

/// The comment that identifies the rule.
pub const COMMENT: &str = "viaduct-pod-traffic";

const TABLE: &str = "filter";
const CHAIN: &str = "FORWARD";
/// `NFPROTO_IPV4` and `NFPROTO_IPV6`.
const FAMILIES: [u8; 2] = [2, 10];
// `NFTA_CHAIN_POLICY` and `NFTA_RULE_HANDLE`.
const CHAIN_POLICY: u16 = 5;
const RULE_HANDLE: u16 = 3;
/// The policy `NF_DROP`.
const DROP: &[u8] = &[0; 4];

/// Another program's base chain on the forward hook.
struct ForwardChain {
    family: u8,
    is_of_iptables: bool,
    drops: bool,
}

/// Appends a rule that accepts packets with the bit `mark` to each `FORWARD` chain whose policy is
/// `DROP`, or moves the existing rule to the end. With `None`, removes the rule. Returns whether
/// any other program has a chain on the forward hook.
///
/// # Errors
///
/// If the kernel cannot be queried, or rejects the rule.
pub async fn sync(mark: Option<u32>) -> Result<bool, NftError> {
    let sync = move |socket: &NftSocket| {
        let chains = forward_chains(socket)?;
        for chain in chains.iter().filter(|it| it.is_of_iptables) {
            sync_chain(socket, chain, mark)?;
        }
        Ok(!chains.is_empty())
    };
    blocking(NftSocket::open()?, sync).await?
}

fn forward_chains(socket: &NftSocket) -> io::Result<Vec<ForwardChain>> {
    let forward = (Hook::Forward as u32).to_be_bytes();
    socket.dump(
        MessageType::GetChain,
        0,
        |it| it,
        |message, found| {
            let chain = message.attributes();
            let hook = chain
                .nested(CHAIN_HOOK)
                .and_then(|it| it.bytes(HOOK_NUMBER));
            if hook == Some(&forward) && !message.is_about_our_table() {
                let family = message.family().unwrap_or_default();
                found.push(ForwardChain {
                    family,
                    is_of_iptables: FAMILIES.contains(&family)
                        && chain.string(TABLE_NAME).as_deref() == Some(TABLE)
                        && chain.string(CHAIN_NAME).as_deref() == Some(CHAIN),
                    drops: chain.bytes(CHAIN_POLICY) == Some(DROP),
                });
            }
        },
    )
}

fn sync_chain(socket: &NftSocket, chain: &ForwardChain, mark: Option<u32>) -> Result<(), NftError> {
    // Each rule's handle if the rule is Viaduct's, and whether the rule is as Viaduct wrote it.
    let rules = socket.dump(
        MessageType::GetRule,
        chain.family,
        |request| request.string(TABLE_NAME, TABLE).string(RULE_CHAIN, CHAIN),
        |rule, found| {
            // `iptables-restore` moves the comment into an extension.
            let is_ours = (rule.payload.windows(COMMENT.len())).any(|it| it == COMMENT.as_bytes());
            let handle = rule.attributes().u64(RULE_HANDLE).filter(|_| is_ours);
            let comment = rule.attributes().comment(RULE_USERDATA);
            found.push((handle, comment.as_deref() == Some(COMMENT)));
        },
    )?;
    let ours: Vec<u64> = rules.iter().filter_map(|(handle, _)| *handle).collect();
    let mark = mark.filter(|_| chain.drops || !ours.is_empty());
    let is_last = rules.last().is_some_and(|(_, is_intact)| *is_intact);
    if ours.len() == usize::from(mark.is_some()) && is_last == mark.is_some() {
        return Ok(());
    }
    let mut batch = Batch::new(TABLE, &[])?;
    for handle in ours {
        let message = batch.rule_message(MessageType::DeleteRule, chain.family, CHAIN);
        message.bytes(RULE_HANDLE, &handle.to_be_bytes());
    }
    if let Some(mark) = mark {
        let message = batch.rule_message(MessageType::NewRule, chain.family, CHAIN);
        message.nested(RULE_EXPRESSIONS, |list| accept_marked(list, mark));
        message.bytes(RULE_USERDATA, &comment_data(COMMENT));
    }
    socket.commit(batch)
}

/// Appends the expressions of `-m mark --mark MARK/MARK -j ACCEPT`.
fn accept_marked(list: &mut Encoder, mark: u32) {
    let mut expression = |name: &str, data: &dyn Fn(&mut Encoder) -> &mut Encoder| {
        // `NFTA_EXPR_NAME` and `NFTA_EXPR_DATA`.
        list.nested(LIST_ITEM, |item| {
            item.string(1, name).nested(2, |it| {
                data(it);
            });
        });
    };
    // `struct xt_mark_mtinfo1`: the mark, the mask, no inversion, and padding.
    let info = [mark, mark, 0, 0].map(u32::to_ne_bytes);
    // `NFTA_MATCH_NAME`, `NFTA_MATCH_REV` and `NFTA_MATCH_INFO`.
    expression("match", &|it| {
        it.string(1, "mark").u32(2, 1).bytes(3, info.as_flattened())
    });
    expression("counter", &|it| it);
    // `NFTA_IMMEDIATE_DREG`, which is the verdict register, and `NFTA_IMMEDIATE_DATA`.
    expression("immediate", &|it| it.u32(1, 0).verdict(2, &Verdict::Accept));
}
