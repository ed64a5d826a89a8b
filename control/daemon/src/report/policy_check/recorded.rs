//! Converts the connection history for `viaduct policy check --against-traffic`.

use std::collections::BTreeMap;
use std::sync::Arc;

use viaduct_api::history::{History, HistoryEnd, HistoryPod, HistoryRecord};
use viaduct_api::policy::{RecordedConnection, RecordedPeer};
use viaduct_model::{Cluster, NamedPort, ObjectName, Pod};
use viaduct_policy::{Connection, ConnectionEnd};

use crate::flows::policy_port;

type Record<'a> = HistoryRecord<&'a HistoryPod>;

/// Returns one record for each client, server and port, whatever the outcome.
pub(super) fn distinct(history: &History) -> Vec<Record<'_>> {
    let mut all = BTreeMap::<_, Record<'_>>::new();
    for record in &history.records {
        let record = record.clone().map_pods(|index| history.pods.get(index));
        let ends = [&record.from, &record.to].map(|it| it.pod.map(name_of).ok_or(it.address));
        let entry = all.entry((ends, record.port.map(|it| (record.protocol, it))));
        let entry = entry.and_modify(|it| {
            let counters = record.counters;
            it.counters
                .add(counters.last, counters.connections.cast_signed(), 0);
            it.domains.retain(|name| !record.domains.contains(name));
            it.domains.extend_from_slice(&record.domains);
        });
        entry.or_insert(record);
    }
    all.into_values().collect()
}

fn name_of(pod: &HistoryPod) -> ObjectName {
    ObjectName {
        namespace: pod.namespace.as_str().into(),
        name: pod.name.as_str().into(),
    }
}

/// Returns a record's connection, and a copy of `cluster` in which its pods have their recorded
/// addresses. They may have been deleted or replaced since.
pub(super) fn connection(record: &Record<'_>, cluster: &Cluster) -> (Cluster, Connection) {
    let mut cluster = cluster.clone();
    let [from, to] = [&record.from, &record.to].map(|end| {
        if let Some(pod) = end.pod {
            let object = cluster
                .pods
                .entry(name_of(pod))
                .or_insert_with(|| object(pod, end));
            if !object.addresses.contains(&end.address) {
                Arc::make_mut(object).addresses.push(end.address);
            }
        }
        ConnectionEnd {
            address: end.address,
            pod: end.pod.map(name_of),
        }
    });
    let port = policy_port(record.protocol, record.port.unwrap_or(0));
    let names = record.domains.iter().map(|it| it.as_str().into()).collect();
    (
        cluster,
        Connection {
            from,
            to,
            port,
            names,
        },
    )
}

fn object(pod: &HistoryPod, end: &HistoryEnd<&HistoryPod>) -> Arc<Pod> {
    let ports = pod
        .ports
        .iter()
        .cloned()
        .filter_map(|(name, protocol, port)| {
            policy_port(protocol, port).map(|(protocol, port)| NamedPort {
                name,
                protocol,
                port,
            })
        });
    Arc::new(Pod {
        labels: Arc::new(pod.labels.clone()),
        node: end.node.as_deref().map(Arc::from),
        ports: Arc::new(ports.collect()),
        service_account: pod.service_account.as_deref().map(Arc::from),
        ..Pod::default()
    })
}

pub(super) fn to_reply(record: &Record<'_>, now: u64, policies: Vec<String>) -> RecordedConnection {
    let end = |it: &HistoryEnd<&HistoryPod>, port, domains| RecordedPeer {
        address: it.address.to_string(),
        pod: it.pod.map(|it| name_of(it).to_string()),
        domains,
        port,
    };
    RecordedConnection {
        from: end(&record.from, None, Vec::new()),
        to: end(&record.to, record.port, record.domains.clone()),
        protocol: policy_port(record.protocol, 0).map(|it| it.0.to_string()),
        connections: record.counters.connections.max(1),
        idle_s: now.saturating_sub(record.counters.last),
        policies,
    }
}
