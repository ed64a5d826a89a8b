//! Waits for absent CRDs by polling API discovery, with one request for all absent API groups.
//!
//! Every authenticated client may read discovery, whereas watching CRDs would need a permission.

use std::collections::HashMap;
use std::time::Duration;

use http::Request;
use kube::{Client, Resource};
use rand::RngExt;
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

/// The range of the polling interval, in milliseconds. A new CRD is noticed within 30 seconds.
const INTERVAL: std::ops::Range<u64> = 25_000..28_000;

/// The names that a discovery document lists, or `None` if they are unknown.
type Names = Option<Vec<String>>;

/// The poller, which all reflectors of a process share.
pub(crate) struct Discovery {
    client: Client,
    started: Instant,
    interval: Duration,
    /// The last response for each path, and the poll that it belongs to.
    responses: Mutex<HashMap<String, (Instant, Names)>>,
}

impl Discovery {
    pub(crate) fn new(client: Client) -> Self {
        Self {
            client,
            started: Instant::now(),
            interval: Duration::from_millis(rand::rng().random_range(INTERVAL)),
            responses: Mutex::default(),
        }
    }

    /// Waits for the first poll that does not rule out that the API server serves `K`.
    pub(crate) async fn wait_for<K: Resource<DynamicType = ()>>(&self) {
        loop {
            sleep_until(self.last_poll() + self.interval).await;
            if self.may_serve::<K>().await {
                return;
            }
        }
    }

    /// Returns `false` if the current poll shows that the API server does not serve `K`.
    pub(crate) async fn may_serve<K: Resource<DynamicType = ()>>(&self) -> bool {
        let version = K::api_version(&());
        self.may_list("/apis", &version).await
            && self
                .may_list(&format!("/apis/{version}"), &K::plural(&()))
                .await
    }

    fn last_poll(&self) -> Instant {
        let polls = self.started.elapsed().as_millis() / self.interval.as_millis();
        self.started + self.interval * u32::try_from(polls).unwrap_or(u32::MAX)
    }

    /// Returns `false` if the discovery document at `path` does not list `name`.
    async fn may_list(&self, path: &str, name: &str) -> bool {
        let poll = self.last_poll();
        let mut responses = self.responses.lock().await;
        if responses.get(path).is_none_or(|(at, _)| *at < poll) {
            let document = get(&self.client, path).await.ok();
            responses.insert(path.to_owned(), (poll, document.as_ref().and_then(names)));
        }
        let names = responses.get(path).and_then(|(_, names)| names.as_ref());
        names.is_none_or(|names| names.iter().any(|it| it == name))
    }
}

/// Returns the group versions of an `APIGroupList`, or the resources of an `APIResourceList`.
fn names(document: &Value) -> Names {
    let (groups, resources) = (&document["groups"], &document["resources"]);
    let versions = elements(groups).flat_map(|it| elements(&it["versions"]));
    let names =
        (versions.map(|it| &it["groupVersion"])).chain(elements(resources).map(|it| &it["name"]));
    let names = names.filter_map(Value::as_str).map(str::to_owned);
    (groups.is_array() || resources.is_array()).then(|| names.collect())
}

/// Requests the JSON document at `path`.
pub(super) async fn get(client: &Client, path: &str) -> Result<Value, kube::Error> {
    let request = Request::get(path).body(Vec::new());
    Box::pin(client.request(request.map_err(kube::Error::HttpError)?)).await
}

pub(super) fn elements(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}
