//! The flags that select flows and packets.

use clap::{Args, ValueEnum};
use viaduct_api::flows::{FlowFilter, FlowVerdict};

/// The verdict on a packet or flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum VerdictArg {
    /// Forwarded
    Forwarded,
    /// Dropped by the datapath
    Dropped,
    /// Denied by policy
    Denied,
}

impl From<VerdictArg> for FlowVerdict {
    fn from(verdict: VerdictArg) -> Self {
        match verdict {
            VerdictArg::Forwarded => Self::Forwarded,
            VerdictArg::Dropped => Self::Dropped,
            VerdictArg::Denied => Self::Denied,
        }
    }
}

/// Selects the flows or packets that match all given conditions.
#[derive(Clone, Debug, Default, Args)]
pub(super) struct FilterArgs {
    /// Only traffic from or to this pod: NAMESPACE/NAME, NAME, or a name from `viaduct interfaces`
    #[arg(long)]
    pod: Option<String>,
    /// Only traffic from or to pods in this namespace
    #[arg(long, short)]
    namespace: Option<String>,
    /// Only traffic to this Service or its backends: NAMESPACE/NAME or NAME
    #[arg(long)]
    service: Option<String>,
    /// Only traffic whose other end is this address, prefix, pod, node or domain name
    #[arg(long)]
    peer: Option<String>,
    /// Only traffic with this verdict
    #[arg(long, value_enum)]
    verdict: Option<VerdictArg>,
    /// Only traffic dropped for this reason, as named by `viaduct drops`
    #[arg(long)]
    reason: Option<String>,
}

impl From<FilterArgs> for FlowFilter {
    fn from(args: FilterArgs) -> Self {
        Self {
            pod: args.pod,
            namespace: args.namespace,
            service: args.service,
            peer: args.peer,
            verdict: args.verdict.map(FlowVerdict::from),
            reason: args.reason,
        }
    }
}

impl FilterArgs {
    /// Converts the filter back into command-line options for `viaduct flows`.
    pub(super) fn to_args(&self) -> Vec<String> {
        let verdict = self.verdict.and_then(|it| it.to_possible_value());
        let verdict = verdict.map(|it| it.get_name().to_owned());
        let all = [
            ("pod", &self.pod),
            ("namespace", &self.namespace),
            ("service", &self.service),
            ("peer", &self.peer),
            ("verdict", &verdict),
            ("reason", &self.reason),
        ];
        let given = all.into_iter();
        let given = given.filter_map(|(name, it)| Some(format!("--{name}={}", it.as_ref()?)));
        given.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_are_passed_on_as_options() {
        let filter = FilterArgs {
            namespace: Some("shop".into()),
            verdict: Some(VerdictArg::Denied),
            ..FilterArgs::default()
        };
        assert_eq!(filter.to_args(), ["--namespace=shop", "--verdict=denied"]);
        assert!(FilterArgs::default().to_args().is_empty());
    }
}
