//! The base chains that several features share. Every packet in the kernel pays for each base chain,
//! so the rules that do not concern established connections sit behind one test per hook.

use viaduct_nftables::Field::CtState;
use viaduct_nftables::{Chain, Hook, Rule, Table, Value, priority};
use viaduct_policy::ruleset::UNTRACK_INVALID;
use viaduct_services::ruleset::{NO_BACKEND, SOURCE_FILTER};

use super::conntrack_quota::QuotaRules;
use super::{nat_tracking, pmtu_antispoof};

const INVALID: &str = "invalid_packets";

/// Adds the base chain between conntrack and DNAT, and the one for forwarded packets.
///
/// Established connections survive changes to their Service, as with kube-proxy. Untracked packets
/// are never Service traffic.
pub(super) fn fill(
    table: &mut Table,
    quota: Option<QuotaRules>,
    has_policies: bool,
    has_services: bool,
) {
    let in_state = |states| Rule::new().has_flag(CtState, states);
    let accept_known = in_state(Value::ESTABLISHED | Value::UNTRACKED).accept();

    let untrack = has_policies.then(|| Rule::new().goto(UNTRACK_INVALID));
    let invalid = nat_tracking::invalid_replies().into_iter().chain(untrack);
    table.add_chain(INVALID, Chain::new(invalid));

    let (sample, admit) = quota.map(|it| (it.sample, it.admit)).unzip();
    let received = [
        sample,
        Some(accept_known.clone()),
        Some(in_state(Value::INVALID).jump(INVALID)),
        has_services.then(|| in_state(Value::INVALID | Value::NEW).jump(SOURCE_FILTER)),
    ];
    let rules = received
        .into_iter()
        .flatten()
        .chain(admit.unwrap_or_default());
    table.add_chain(
        "tracked",
        Chain::filter(Hook::Prerouting, priority::MANGLE, rules),
    );

    let related = in_state(Value::RELATED).goto(pmtu_antispoof::AFTER_NAT);
    let refuse = has_services.then(|| Rule::new().goto(NO_BACKEND));
    let rules = [accept_known, related].into_iter().chain(refuse);
    table.add_chain(
        "forwarded",
        Chain::filter(Hook::Forward, priority::FILTER, rules),
    );
}
