//! Writes Kubernetes Events about this node and about objects that have a problem. Callers never
//! wait for a write, and a failed write is retried.

mod journal;

use std::cell::RefCell;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::events::v1::{Event, EventSeries};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::api::{Patch, PatchParams, PostParams};
use kube::core::ObjectMeta;
use kube::{Api, Client, Error};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use self::journal::{EventJournal, JournalSeries, SeriesKey};
use super::desired::{DesiredStatus, EventReason};
use crate::client::backoff::JitteredBackoff;
use crate::client::failover::ServerPool;

/// The namespace of Events that regard cluster-scoped objects.
pub(crate) const EVENTS_NAMESPACE: &str = "default";
/// The `reportingController` of every Event.
const CONTROLLER: &str = "viaduct";
/// The `action` of an Event about the node.
const NODE_ACTION: &str = "CarryPackets";
/// The `action` of an Event about a Service's load-balancer IP.
const ADDRESS_ACTION: &str = "GiveAddress";
/// The `action` of an Event about anything other than the node or a Service's load-balancer IP.
const OBJECT_ACTION: &str = "ApplyObject";
/// The interval at which the Event writer checks for problems and for Events that are due to be
/// written.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The initial and the maximum backoff after a failed write.
const BACKOFF_RANGE: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(300)];
/// The API server's limit on an Event's `note`, in bytes.
const MAX_NOTE: usize = 1024;

/// Returns the value of an Event's `reason` field.
fn reason(kind: EventReason) -> String {
    let reason = match kind {
        EventReason::Ready => "ViaductIsReady",
        EventReason::NotReady => "ViaductIsNotReady",
        EventReason::Problem => "ViaductHasProblem",
        EventReason::Entry => "EntryIsNotUsed",
        EventReason::Address => "AddressIsMissing",
        EventReason::Object => "ObjectHasProblem",
    };
    reason.to_owned()
}

/// The writer of Kubernetes Events. It keeps its record of Events across reconnections to the API
/// servers.
#[derive(Default)]
pub(crate) struct EventRecorder(RefCell<EventJournal>);

impl EventRecorder {
    /// Writes Events for the problems in `desired`, and never returns. Failed writes do not affect
    /// the reported health of the API servers.
    pub(crate) async fn run(
        &self,
        servers: &Arc<ServerPool>,
        node: &str,
        desired: watch::Receiver<DesiredStatus>,
    ) {
        let client = servers.client(Arc::default());
        tokio::join!(
            observe_problems(&self.0, desired),
            write(&self.0, &client, node)
        );
    }
}

async fn observe_problems(
    journal: &RefCell<EventJournal>,
    mut desired: watch::Receiver<DesiredStatus>,
) {
    loop {
        let current = desired.borrow_and_update().clone();
        journal.borrow_mut().observe(&current, Instant::now());
        tokio::select! {
            Ok(()) = desired.changed() => {}
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}

async fn write(journal: &RefCell<EventJournal>, client: &Client, node: &str) {
    let mut backoff = JitteredBackoff::new(BACKOFF_RANGE);
    loop {
        let next = journal.borrow().next_due(Instant::now());
        let Some((key, series)) = next else {
            sleep(POLL_INTERVAL).await;
            continue;
        };
        let api = Api::namespaced(client.clone(), namespace(&series));
        let done = create_or_patch(&api, node, &key, &series).await;
        let mut journal = journal.borrow_mut();
        let name = match done {
            Ok(name) => Some(name),
            Err(Error::Api(status)) if status.code == 404 && series.name.is_some() => {
                journal.mark_expired(&key);
                continue;
            }
            // A retry would be rejected too. A namespace that is forbidden to this node, or is
            // being deleted, must not hold up other Events.
            Err(Error::Api(status))
                if matches!(status.code, 400 | 422)
                    || (key.0 == EventReason::Object && matches!(status.code, 403 | 404)) =>
            {
                tracing::warn!("the API server rejected an Event: {}", status.message);
                series.name
            }
            Err(error) => {
                drop(journal);
                if backoff.is_first() {
                    tracing::warn!("cannot write events, and will try again: {error}");
                }
                backoff.wait().await;
                continue;
            }
        };
        backoff.reset();
        journal.mark_written(&key, series.count, name, Instant::now());
    }
}

/// Creates an Event, or patches its `series` field if the Event already exists. Returns the Event's
/// name.
async fn create_or_patch(
    api: &Api<Event>,
    node: &str,
    key: &SeriesKey,
    series: &JournalSeries,
) -> Result<String, Error> {
    let repeated = (series.count > 1).then(|| EventSeries {
        count: series.count,
        last_observed_time: MicroTime(series.times[1]),
    });
    if let Some(name) = &series.name {
        let patch = Patch::Merge(json!({ "series": repeated }));
        api.patch(name, &PatchParams::default(), &patch).await?;
        return Ok(name.clone());
    }
    let event = Event {
        series: repeated,
        ..event(node, key, series)
    };
    match api.create(&PostParams::default(), &event).await {
        // Another node has reported the same problem.
        Err(Error::Api(status)) if status.code == 409 => {}
        created => drop(created?),
    }
    Ok(event.metadata.name.unwrap_or_default())
}

/// Returns the namespace for an Event. This is the namespace of the object that the Event is about,
/// if that object is namespaced.
fn namespace(series: &JournalSeries) -> &str {
    let object = series.object.as_ref();
    let namespace = object.map(|it| &*it.name.namespace);
    namespace
        .filter(|it| !it.is_empty())
        .unwrap_or(EVENTS_NAMESPACE)
}

/// Returns the name for an Event. All nodes choose the same name when they report the same problem
/// with an object, so the cluster has only one Event for that problem.
fn name(node: &str, key: &SeriesKey, series: &JournalSeries) -> String {
    if key.0 != EventReason::Object {
        return format!("{node}.{:x}", series.times[1].as_nanosecond());
    }
    let mut hasher = DefaultHasher::new();
    (&series.object, &key.1).hash(&mut hasher);
    format!("{CONTROLLER}.{:x}", hasher.finish())
}

fn event(node: &str, key: &SeriesKey, series: &JournalSeries) -> Event {
    let (kind, first) = (key.0, series.times[0]);
    let regarding = match &series.object {
        None => ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Node".to_owned()),
            name: Some(node.to_owned()),
            // The kubelet uses the node's name as the UID, and `kubectl describe node` selects by
            // it.
            uid: Some(node.to_owned()),
            ..ObjectReference::default()
        },
        Some(object) => ObjectReference {
            api_version: Some(object.api_version.clone()),
            kind: Some(object.kind.clone()),
            name: Some(object.name.name.to_string()),
            namespace: Some(object.name.namespace.to_string()).filter(|it| !it.is_empty()),
            uid: object.uid.clone(),
            ..ObjectReference::default()
        },
    };
    let action = match kind {
        EventReason::Address => ADDRESS_ACTION,
        EventReason::Object => OBJECT_ACTION,
        _ => NODE_ACTION,
    };
    let is_normal = matches!(kind, EventReason::Ready);
    Event {
        metadata: ObjectMeta {
            name: Some(name(node, key, series)),
            namespace: Some(namespace(series).to_owned()),
            ..ObjectMeta::default()
        },
        event_time: Some(MicroTime(first)),
        type_: Some(if is_normal { "Normal" } else { "Warning" }.to_owned()),
        reason: Some(reason(kind)),
        action: Some(action.to_owned()),
        note: Some(truncate_note(&series.text)),
        regarding: Some(regarding),
        reporting_controller: Some(CONTROLLER.to_owned()),
        reporting_instance: Some(node.to_owned()),
        ..Event::default()
    }
}

/// Truncates a message to the API server's limit for an Event's `note`.
fn truncate_note(text: &str) -> String {
    if text.len() <= MAX_NOTE {
        return text.to_owned();
    }
    let mut ends = (0..=MAX_NOTE - 3).rev();
    let end = ends.find(|end| text.is_char_boundary(*end));
    format!("{}...", &text[..end.unwrap_or(0)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_are_truncated_to_the_api_limit() {
        for length in [0, MAX_NOTE, MAX_NOTE + 1, 5000] {
            let text = truncate_note(&"a".repeat(length));
            assert_eq!(text.len(), length.min(MAX_NOTE));
            let text = truncate_note(&"é".repeat(length));
            assert!(text.len() <= MAX_NOTE && text.len() + 2 > MAX_NOTE.min(2 * length));
        }
    }
}
