//! The statuses and Events that this process should write to the Kubernetes API.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use serde_json::Value;
use viaduct_model::{ObjectName, ObjectRef, Problem, Vtep};

/// The Node annotations, statuses and Events that this process should write to the Kubernetes API.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DesiredStatus {
    /// This node's VTEP. `None` if it is not known yet, which leaves the Node's annotations
    /// unchanged.
    pub vtep: Option<Vtep>,
    /// Whether to publish flannel's annotations too, so that nodes running flannel can reach this
    /// one.
    pub flannel: bool,
    /// Whether the pod network is ready, or the reason why not. `None` if that is not known yet.
    pub network: Option<Result<(), String>>,
    /// The refused claims to list on the Node. `None` leaves the annotation unchanged.
    pub refusals: Option<BTreeSet<String>>,
    /// The current problems. Each one becomes an Event if it persists.
    pub problems: Vec<EventProblem>,
    /// The pending updates of Services' load-balancer statuses.
    pub services: LbStatusUpdates,
    /// The pending writes for Ingresses and the Gateway API.
    pub gateways: GatewayUpdates,
}

/// A problem to report as a Kubernetes Event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventProblem {
    /// The category, which determines the Event's reason.
    pub kind: EventReason,
    /// A stable identifier of the problem. `text` cannot serve as one, because it can contain
    /// numbers that change.
    pub key: String,
    /// The Event's message.
    pub text: String,
    /// The object that the Event regards. `None` means this Node.
    pub object: Option<ObjectRef>,
}

impl From<&Problem> for EventProblem {
    fn from(problem: &Problem) -> Self {
        Self {
            kind: EventReason::Object,
            key: problem.to_string(),
            text: format!("{problem}. To fix it: {}", problem.fix),
            object: Some(problem.object.clone()),
        }
    }
}

/// The category of an Event, which maps to its `reason` field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EventReason {
    /// The node's pod network is ready.
    Ready,
    /// The node's pod network is not ready.
    NotReady,
    /// The node has a problem that does not affect its readiness.
    Problem,
    /// An entry in a Node object is rejected, so Viaduct does not use it.
    Entry,
    /// A Service has no load-balancer IP, or has one that breaks the allocation rules.
    Address,
    /// A part of an object is rejected or ignored.
    Object,
}

/// The pending updates of `status.loadBalancer` for Services.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LbStatusUpdates {
    /// The desired load-balancer IPs, by object name. An object is included only if its current
    /// status lists different IPs.
    pub addresses: Arc<BTreeMap<ObjectName, Vec<IpAddr>>>,
    /// This node's rank in the order in which the nodes attempt to write these load-balancer
    /// statuses. The node with rank 0 writes first.
    pub writer_rank: u32,
}

/// The kind of object that a write of the ingress proxy targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GatewayWriteTarget {
    /// The status of a `GatewayClass`. This kind is cluster-scoped, so the namespace in the
    /// object's name is empty.
    GatewayClass,
    /// The status of a Gateway.
    Gateway,
    /// The status of an `HTTPRoute`.
    HttpRoute,
    /// The status of a `GRPCRoute`.
    GrpcRoute,
    /// The status of a `TLSRoute`.
    TlsRoute,
    /// The status of a `TCPRoute`.
    TcpRoute,
    /// The status of a `UDPRoute`.
    UdpRoute,
    /// The status of a `ListenerSet`.
    ListenerSet,
    /// The status of a `BackendTLSPolicy`.
    BackendTlsPolicy,
    /// The status of an Ingress.
    Ingress,
    /// The annotations of an `IngressClass`.
    IngressClass,
    /// The entire Service that exposes a Gateway.
    Service,
}

/// The pending writes of Ingress and Gateway API statuses, and of the Gateways' Services.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GatewayUpdates {
    /// The desired content of each object to write: the status of a Gateway API object, or the
    /// whole Service of a Gateway. For a Service, a JSON null means that the Service is to be
    /// deleted.
    pub objects: Arc<BTreeMap<(GatewayWriteTarget, ObjectName), Value>>,
    /// This node's rank in the order in which the nodes attempt to write these Gateway API statuses
    /// and Services. The node with rank 0 writes first.
    pub writer_rank: u32,
}
