//! Detects a container runtime that does not call the plugin, for example because it looks for
//! plugins in another directory. The agent's pod cannot read the runtime's configuration, so the
//! evidence is a pod that keeps waiting for an IP although no CNI ADD has ever arrived.

use std::sync::Mutex;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

use viaduct_model::ObjectName;

use crate::orchestrator::StateSnapshot;

/// How long a pod may wait. The kubelet tries to create its sandbox several times meanwhile.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The evidence on whether the container runtime uses the plugin.
#[derive(Default)]
pub(super) struct PluginUse(Mutex<Evidence>);

#[derive(Default)]
enum Evidence {
    #[default]
    None,
    /// This pod has been waiting since this time.
    Waiting(ObjectName, Instant),
    /// The runtime has called the plugin.
    Used,
}

impl PluginUse {
    /// Records a CNI ADD, successful or not.
    pub(super) fn record_add(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Evidence::Used;
    }

    /// Returns a pod of this node that has waited too long for the first CNI ADD.
    pub(super) fn overdue_pod(&self, state: &StateSnapshot) -> Option<ObjectName> {
        let mut evidence = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let config = state.desired.config();
        let cluster = state.cluster.as_ref().filter(|_| config.has_api_servers());
        let pods = &cluster?.cluster.pods;
        match &*evidence {
            Evidence::Used => {}
            _ if state.desired.containers().next().is_some() => *evidence = Evidence::Used,
            Evidence::Waiting(pod, since) if pods.get(pod).is_some_and(|it| it.awaits_ip) => {
                return (since.elapsed() >= TIMEOUT).then(|| pod.clone());
            }
            Evidence::Waiting(..) | Evidence::None => {
                let here = Some(config.node.name.as_str());
                let mut pods = pods.iter();
                let first = pods.find(|(_, it)| it.awaits_ip && it.node.as_deref() == here);
                *evidence = first.map_or(Evidence::None, |(pod, _)| {
                    Evidence::Waiting(pod.clone(), Instant::now())
                });
            }
        }
        None
    }
}
