//! Merges the replies to `flows`.

use serde::Deserialize;
use serde_json::{Value, from_value};
use viaduct_api::flows::{FlowRecord, UnknownFilterName};

use super::{ClusterQuery, PerNode};
use crate::kubectl::report::{ClusterFlows, ClusterReport, NodeFlow};
use crate::kubectl::verbatim::Verbatim;

pub(crate) const FLOWS: ClusterQuery<Reply, ClusterFlows> = ClusterQuery {
    command: "flows",
    summarize: |_, reply, _| decode(reply),
    merge,
};

/// One node's [`viaduct_api::flows::Flows`] reply. Its flow records keep their original JSON, so
/// that they can be printed unchanged.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Reply {
    flows: Vec<Verbatim<FlowRecord>>,
    unknown: Vec<UnknownFilterName>,
}

fn decode(reply: Value) -> serde_json::Result<Reply> {
    // A reply with one flow per line has no enclosing object.
    let flows = match &reply {
        Value::Object(fields) if fields.contains_key("flows") => return from_value(reply),
        Value::Array(_) => from_value(reply)?,
        _ => vec![from_value(reply)?],
    };
    Ok(Reply {
        flows,
        unknown: Vec::new(),
    })
}

/// Concatenates the flow lists of all nodes. If the user's filter contains a name, such as a pod
/// name, the result reports that name as unknown only if no node recognizes it.
fn merge(replies: PerNode<Reply>) -> ClusterReport<ClusterFlows> {
    let first = replies.first().map(|(_, reply)| reply.unknown.clone());
    let mut unknown = first.unwrap_or_default();
    let mut flows = Vec::new();
    for (node, reply) in replies {
        unknown.retain(|name| reply.unknown.contains(name));
        flows.extend(reply.flows.into_iter().map(|flow| NodeFlow {
            flow,
            node: node.clone(),
        }));
    }
    ClusterReport::new(true, ClusterFlows { flows, unknown })
}
