//! `kubectl viaduct`: queries the whole cluster from an administrator's machine. Each node's agent
//! is reached through `kubectl exec`. Nodes that do not respond are reported with the reason.

mod agents;
mod aggregate;
pub(crate) mod connectivity;
mod histories;
mod objects;
mod proxy;
pub(crate) mod report;
mod source_node;
mod subprocess;
mod verbatim;

pub(crate) use self::agents::{AgentSelector, ClusterAgents};
pub(crate) use self::aggregate::{ClusterQuery, DOCTOR, DROPS, FLOWS, PEERS, STATUS};
pub(crate) use self::subprocess::Kubectl;
