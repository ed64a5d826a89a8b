//! Waits for absent CRDs by polling API discovery, with one request for all kinds of an API group.
//!
//! Every authenticated client may read discovery, whereas watching CRDs would need a permission.

use std::collections::HashMap;
use std::time::Duration;

use kube::{Client, Error, Resource};
use rand::RngExt;
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

use super::cluster_cidrs::{elements, get};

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
        let (version, plural) = (K::version(&()), K::plural(&()));
        let group = format!("/apis/{}", K::group(&()));
        let resources = format!("{group}/{version}");
        loop {
            let polls = self.started.elapsed().as_millis() / self.interval.as_millis() + 1;
            let poll = self.started + self.interval * u32::try_from(polls).unwrap_or(u32::MAX);
            sleep_until(poll).await;
            if self
                .may_list(poll, &group, ["versions", "version"], &version)
                .await
                && self
                    .may_list(poll, &resources, ["resources", "name"], &plural)
                    .await
            {
                return;
            }
        }
    }

    /// Returns `false` if the document at `path` is missing, or if no element of its `array` has
    /// `name` in its `field`.
    async fn may_list(
        &self,
        poll: Instant,
        path: &str,
        [array, field]: [&str; 2],
        name: &str,
    ) -> bool {
        let mut responses = self.responses.lock().await;
        if responses.get(path).is_none_or(|(at, _)| *at < poll) {
            let names = match get(&self.client, path).await {
                Ok(document) if document[array].is_array() => {
                    let names = elements(&document[array]).map(|it| &it[field]);
                    Some(names.filter_map(Value::as_str).map(str::to_owned).collect())
                }
                Err(Error::Api(status)) if status.code == 404 => Some(Vec::new()),
                Ok(_) | Err(_) => None,
            };
            responses.insert(path.to_owned(), (poll, names));
        }
        let names = responses.get(path).and_then(|(_, names)| names.as_ref());
        names.is_none_or(|names| names.iter().any(|it| it == name))
    }
}
