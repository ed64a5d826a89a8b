//! Metrics of the BGP sessions.

use viaduct_api::bgp::BgpSession;

use super::exposition::Metrics;

pub(super) fn sessions(all: &mut Metrics, sessions: &[BgpSession]) {
    let family = all.gauge(
        "viaduct_bgp_session_up",
        "Whether the BGP session is established.",
    );
    for it in sessions {
        family.set([("peer", &it.name)], it.established);
    }
    let family = all.gauge(
        "viaduct_bgp_announced_prefixes",
        "Prefixes announced to the BGP peer.",
    );
    for it in sessions {
        family.set([("peer", &it.name)], it.prefixes);
    }
    let family = all.counter(
        "viaduct_bgp_updates",
        "UPDATE messages sent to the BGP peer.",
    );
    for it in sessions {
        family.set([("peer", &it.name)], it.updates);
    }
    let family = all.counter(
        "viaduct_bgp_failures",
        "Lost BGP sessions and failed attempts, by reason.",
    );
    for it in sessions {
        for (reason, count) in &it.failures {
            family.set([("peer", &it.name), ("reason", reason)], *count);
        }
    }
}
