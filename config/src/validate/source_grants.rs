//! Validates the `[[source_grants]]` tables.

use ipnet::IpNet;
use toml::Spanned;

use super::prefix;
use super::values::required_list;
use crate::model::{Config, SourceGrantConfig};
use crate::raw::SourceGrant;
use crate::source::ErrorCollector;

pub(super) fn source_grant(
    entry: &Spanned<SourceGrant>,
    config: &Config,
    problems: &mut ErrorCollector<'_>,
) -> SourceGrantConfig {
    let (at, raw) = (entry.span(), entry.get_ref());
    if !config.kernel_fallback.enabled {
        let message =
            "source grants need the kernel fallback; remove kernel_fallback.enabled = false";
        problems.report(&at, message.to_owned());
    }
    let (mut pods, mut prefixes) = (Vec::new(), Vec::new());
    let example = "pods = [\"vpn/gateway-*\"]";
    for (pod, at) in required_list(raw.pods.as_ref(), &at, example, problems) {
        if pod.split('/').any(str::is_empty)
            || pod.matches('/').count() > 1
            || pod.strip_suffix('*').unwrap_or(pod).contains('*')
        {
            let message = format!(
                "{pod:?} is not a pod; write NAMESPACE/NAME or NAME, with * only at the end"
            );
            problems.report(&at, message);
        }
        pods.push(pod.to_owned());
    }
    let example = "prefixes = [\"10.8.0.0/24\"]";
    for (text, at) in required_list(raw.prefixes.as_ref(), &at, example, problems) {
        let Some(net) = prefix::parse(text, &at, problems) else {
            continue;
        };
        let mut cluster = config
            .networks
            .iter()
            .take(1)
            .flat_map(|it| &it.cluster_prefixes);
        if let Some(taken) = cluster.find(|it: &&IpNet| it.contains(&net) || net.contains(*it)) {
            let message = format!("{net} overlaps the pods' {taken}; use addresses outside it");
            problems.report(&at, message);
        }
        prefixes.push(net);
    }
    SourceGrantConfig { pods, prefixes }
}
