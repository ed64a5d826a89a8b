//! The pods whose clients and servers use memif. While the agents are down, they use `eth0`.

use viaduct_router::memif::ClientOptions;

use super::axes::Interface;
use super::cluster::Cluster;
use super::model::{CLOSED_PORT, HIGH_PORT, MEMIF_PODS, OPEN_PORT, pod_index};
use crate::common::MemifApp;

impl Cluster {
    /// Connects the application of each memif pod. The first call creates it.
    pub(super) fn connect_memif(&mut self) {
        if self.combination.interface() != Interface::Memif {
            return;
        }
        for (index, name) in MEMIF_PODS.into_iter().enumerate() {
            if self.memif_apps.len() == index {
                let app = (self.topology.bed).memif_app(&self.topology.pods[pod_index(name)]);
                let server = app
                    .namespace
                    .serve(name, &[OPEN_PORT, HIGH_PORT, CLOSED_PORT]);
                self.memif_apps.push((app, server));
            }
            self.memif_apps[index].0.connect(&ClientOptions {
                log2_ring_size: 12,
                ..ClientOptions::default()
            });
        }
    }

    pub(super) fn disconnect_memif(&mut self) {
        for ((app, _), name) in self.memif_apps.iter_mut().zip(MEMIF_PODS) {
            app.disconnect();
            let pod = &self.topology.pods[pod_index(name)].namespace;
            pod.await_no_memif_tap();
        }
    }

    /// Returns a pod's application, while that is connected.
    pub(super) fn memif_app(&self, pod: &str) -> Option<&MemifApp> {
        let (app, _) = self
            .memif_apps
            .get(MEMIF_PODS.iter().position(|it| *it == pod)?)?;
        app.is_connected().then_some(app)
    }
}
