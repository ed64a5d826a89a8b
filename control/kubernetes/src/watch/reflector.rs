//! Lists and watches one kind of object into the store, like client-go's reflector.
//!
//! Stored objects stay until a server reports a change. A watch that ends is resumed from the last
//! resourceVersion after a backoff. If that resourceVersion has expired, the kind is listed again.
//!
//! A dead connection looks like an idle one, and bookmarks are optional. A watch that stays idle is
//! therefore replaced by short watches. A live server ends each of them, which proves that it lives.

use std::fmt::Debug;
use std::ops::Range;
use std::pin::pin;
use std::time::Duration;

use futures::future::join_all;
use futures::{Stream, StreamExt};
use k8s_openapi::NamespaceResourceScope;
use kube::api::{ListParams, WatchEvent, WatchParams};
use kube::core::Request;
use kube::{Api, Client, Error, Resource};
use rand::RngExt;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};
use viaduct_model::ObjectName;

use super::discovery::Discovery;
use crate::client::backoff::JitteredBackoff;
use crate::client::health::{ApiHealth, HealthKey, error_message};
use crate::client::list::{Freshness, Listed, list_selected};
use crate::decode::{Decoded, RawObject, StoredKind};
use crate::store::ObjectStore;

/// The initial and the maximum backoff between requests.
const BACKOFF_RANGE: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(30)];
/// The maximum delay before retrying the list request for a kind that the agent may not read.
const FORBIDDEN_RETRY: Duration = Duration::from_secs(30);
/// The range of a watch's `timeoutSeconds`, as in client-go.
const WATCH_SECONDS: Range<u32> = 300..600;
/// The `timeoutSeconds` of a short watch.
const SHORT_WATCH_SECONDS: u32 = 75;
/// How long a watch may be idle. A server that sends bookmarks sends one per minute.
const IDLE_LIMIT: Duration = Duration::from_secs(85);
/// The minimum duration of a healthy watch request. A watch that ends sooner counts as failed.
const MIN_HEALTHY_WATCH: Duration = Duration::from_secs(10);

/// A kind that can be listed and watched.
pub(crate) trait Watchable:
    StoredKind + Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + 'static
{
}

impl<K> Watchable for K where
    K: StoredKind + Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + 'static
{
}

/// Starts reflectors that share one client and one store.
#[derive(Clone, Copy)]
pub(crate) struct ReflectorFactory<'a> {
    pub(crate) client: &'a Client,
    pub(crate) store: &'a ObjectStore,
    pub(crate) health: &'a ApiHealth,
    pub(crate) discovery: &'a Discovery,
    /// Whether the store counts as incomplete until the reflectors started by this factory have
    /// listed their objects.
    pub(crate) required: bool,
}

impl<'a> ReflectorFactory<'a> {
    /// Watches the objects that the field selector matches, in all namespaces.
    pub(crate) async fn all<K: Watchable>(self, fields: Option<&'a str>) {
        self.reflector::<K>(fields).run().await;
    }

    /// Runs the watch `key` of the objects that `selectors` match. They replace the stored objects
    /// that the watch `owns`.
    pub(crate) async fn selected<K: Watchable>(
        self,
        key: &str,
        selectors: ListParams,
        owns: impl Fn(&K::Name) -> bool + 'a,
    ) {
        let reflector = KindReflector::<K> {
            selectors,
            owns: Box::new(owns),
            ..self.start(Api::all(self.client.clone()), key.to_owned(), None)
        };
        reflector.run().await;
    }

    /// Watches each of `namespaces` separately, so that no cluster-wide permission is needed. An
    /// empty list means all namespaces.
    pub(crate) async fn within<K>(self, namespaces: &'a [String], fields: Option<&'a str>)
    where
        K: Watchable + StoredKind<Name = ObjectName> + Resource<Scope = NamespaceResourceScope>,
    {
        if namespaces.is_empty() {
            return self.all::<K>(fields).await;
        }
        let reflectors = namespaces.iter();
        join_all(reflectors.map(|it| self.namespaced::<K>(it, None, fields).run())).await;
    }

    /// Watches the object `name`, or all objects, in a namespace. The empty namespace stands for all.
    pub(crate) fn named<K>(
        self,
        namespace: &str,
        name: Option<&str>,
    ) -> impl Future<Output = ()> + use<'a, K>
    where
        K: Watchable + StoredKind<Name = ObjectName> + Resource<Scope = NamespaceResourceScope>,
    {
        let fields = name.map(|name| format!("metadata.name={name}"));
        self.namespaced::<K>(namespace, name, fields.as_deref())
            .run()
    }

    /// Drops the problems and the resourceVersion of a watch that [`Self::named`] started.
    pub(crate) fn forget<K: Watchable>(self, namespace: &str, name: Option<&str>) {
        let key = namespaced_key::<K>(namespace, name);
        self.store.forget(&key);
        self.health.record(HealthKey::Kind(key), None);
    }

    fn namespaced<K>(
        self,
        namespace: &str,
        name: Option<&str>,
        fields: Option<&str>,
    ) -> KindReflector<'a, K>
    where
        K: Watchable + StoredKind<Name = ObjectName> + Resource<Scope = NamespaceResourceScope>,
    {
        let key = namespaced_key::<K>(namespace, name);
        let api = match namespace {
            "" => Api::<K>::all(self.client.clone()),
            _ => Api::<K>::namespaced(self.client.clone(), namespace),
        };
        let (namespace, name) = (namespace.to_owned(), name.map(str::to_owned));
        KindReflector {
            owns: Box::new(move |it: &ObjectName| {
                (namespace.is_empty() || *it.namespace == *namespace)
                    && name.as_deref().is_none_or(|name| *it.name == *name)
            }),
            // A missing RoleBinding in one namespace must not block the others.
            may_be_forbidden: true,
            ..self.start(api, key, fields)
        }
    }

    /// Watches a kind in API version `New`, or in version `Old` if the API server serves only
    /// `Old`. One watch sees all objects, because the server returns every object in each version
    /// that it serves.
    pub(crate) async fn either<New: Watchable, Old: Watchable>(self) {
        let (mut new, mut old) = (self.reflector::<New>(None), self.reflector::<Old>(None));
        loop {
            // When a version is withdrawn, the objects stay until the other one has been tried.
            if !new.while_served().await && !old.while_served().await {
                new.clear();
                tokio::select! {
                    () = self.discovery.wait_for::<New>() => {}
                    () = self.discovery.wait_for::<Old>() => {}
                }
            }
        }
    }

    fn reflector<K: Watchable>(self, fields: Option<&str>) -> KindReflector<'a, K> {
        let mut key = K::plural(&()).into_owned();
        // Other networks reuse the names of Kubernetes' own resources.
        if K::IS_RARE {
            key = format!("{key}.{}", K::group(&()));
        }
        self.start(Api::all(self.client.clone()), key, fields)
    }

    fn start<K: Watchable>(
        self,
        api: Api<K>,
        key: String,
        fields: Option<&str>,
    ) -> KindReflector<'a, K> {
        if self.required {
            self.store.mark_pending(&key);
        }
        KindReflector {
            api,
            key,
            selectors: ListParams {
                field_selector: fields.map(str::to_owned),
                ..ListParams::default()
            },
            owns: Box::new(|_| true),
            may_be_forbidden: K::MAY_BE_FORBIDDEN,
            store: self.store,
            health: self.health,
            discovery: self.discovery,
            backoff: JitteredBackoff::new(BACKOFF_RANGE),
            is_idle: false,
            timed_out: false,
        }
    }
}

/// Returns the name of the watch of the object `name`, or of all objects, in a namespace.
fn namespaced_key<K: Watchable>(namespace: &str, name: Option<&str>) -> String {
    let name = name.map(|it| format!("/{it}")).unwrap_or_default();
    let namespace = if namespace.is_empty() {
        "all namespaces"
    } else {
        namespace
    };
    format!("{}{name} in {namespace}", K::plural(&()))
}

/// Selects objects by name.
type NameFilter<'a, K> = Box<dyn Fn(&<K as StoredKind>::Name) -> bool + 'a>;

/// The list-and-watch loop of one kind, in one namespace or in all.
struct KindReflector<'a, K: StoredKind> {
    api: Api<K>,
    /// The name of the watch, which contains the plural name of the resource kind. If the watch is
    /// limited to one namespace, the name also contains that namespace.
    key: String,
    selectors: ListParams,
    /// Selects the stored objects that belong to this watch.
    owns: NameFilter<'a, K>,
    /// Whether the store counts as complete even if the API server rejects this watch's list
    /// request with 403 Forbidden.
    may_be_forbidden: bool,
    store: &'a ObjectStore,
    health: &'a ApiHealth,
    discovery: &'a Discovery,
    backoff: JitteredBackoff,
    /// Whether a watch has reached [`IDLE_LIMIT`], and nothing has been received since.
    is_idle: bool,
    /// Whether the last watch was a short one, and the server did not end it.
    timed_out: bool,
}

/// The outcome of one watch request.
struct WatchOutcome {
    /// The resourceVersion to resume from. `None` if a relist is needed.
    version: Option<String>,
    /// Whether the watch received any event or bookmark.
    received_event: bool,
    /// Whether the watch reached [`IDLE_LIMIT`].
    went_idle: bool,
    /// The reason why the watch ended, unless [`ApiHealth`] already reports it.
    end_reason: Option<String>,
    /// The resourceVersion that the watch had reached when an undecodable event ended it. `None` if
    /// the watch ended for another reason.
    undecodable_after: Option<String>,
}

impl<K: Watchable> KindReflector<'_, K> {
    async fn run(mut self) {
        if K::IS_RARE && !self.discovery.may_serve::<K>().await {
            self.clear();
            self.discovery.wait_for::<K>().await;
        }
        loop {
            self.while_served().await;
            self.clear();
            self.discovery.wait_for::<K>().await;
        }
    }

    /// Lists and watches the kind until the API server reports that it does not serve the kind.
    /// Returns whether any list request succeeded.
    async fn while_served(&mut self) -> bool {
        let mut served = false;
        loop {
            let mut freshness = self.store.versions.borrow().freshness(&self.key);
            // Another watch may have stored these objects.
            if freshness == Freshness::Any && self.store.holds::<K>(&self.owns) {
                freshness = Freshness::Consistent;
            }
            match list_selected(&self.api, self.selectors.clone(), freshness).await {
                Ok(listed) => {
                    served = true;
                    let version = listed.version.clone();
                    self.store.versions.borrow_mut().set(&self.key, &version);
                    self.store_list(listed);
                    self.health.record_event();
                    let mut next = Some(version);
                    while let Some(version) = next {
                        next = self.watch(version).await;
                    }
                }
                Err(Error::Api(status)) if K::OPTIONAL && status.code == 404 => return served,
                // `ApiHealth` reports the 403, and the stored objects stay.
                Err(Error::Api(status)) if self.may_be_forbidden && status.code == 403 => {
                    self.store.clear_pending(&self.key);
                    JitteredBackoff::new([FORBIDDEN_RETRY; 2]).wait().await;
                }
                Err(error) => {
                    // `ApiHealth` reports all other errors.
                    if matches!(error, Error::SerdeError(_) | Error::ReadEvents(_)) {
                        let why = error_message(&error);
                        self.set_problem(Some(format!("{} cannot be read: {why}", self.key)));
                    }
                    self.backoff.wait().await;
                }
            }
        }
    }

    /// Removes the stored objects of a kind that the API server does not serve.
    fn clear(&self) {
        self.store_list(Listed::empty());
        self.set_problem(None);
    }

    fn store_list(&self, mut listed: Listed<K>) {
        listed.skipped.sort_unstable();
        let is_skipped = |name: &K::Name| listed.skipped.binary_search(name).is_ok();
        let owns = |name: &K::Name| (self.owns)(name) && !is_skipped(name);
        self.store.replace::<K>(listed.cluster, &owns);
        self.store.replace_unreadable(&self.key, listed.problems);
        self.store.clear_pending(&self.key);
    }

    /// Stores an added or modified object. Returns its resourceVersion, if it has one.
    fn store_object(&self, decoded: Decoded<K>) -> Option<String> {
        let version = decoded.object.meta().resource_version.clone();
        if decoded.object.name().is_some_and(|name| (self.owns)(&name)) {
            (self.store).set_unreadable(&self.key, decoded.name, decoded.problem);
            if decoded.is_usable {
                self.store.add(decoded.object);
            }
        }
        version
    }

    /// Removes a deleted object. Returns its resourceVersion, if it has one.
    fn remove_object(&self, decoded: Decoded<K>) -> Option<String> {
        self.store.set_unreadable(&self.key, decoded.name, None);
        self.store.remove(&decoded.object);
        decoded.object.meta().resource_version.clone()
    }

    /// Runs one watch request from resourceVersion `version`, and then waits for a backoff delay.
    /// Returns the resourceVersion to resume from, or `None` if the objects must be listed again.
    async fn watch(&mut self, version: String) -> Option<String> {
        let began = Instant::now();
        let readable = |object: K| Some(Decoded::readable(object));
        let mut outcome = self.stream_events::<K>(version, readable).await;
        if let Some(version) = outcome.undecodable_after.take() {
            // Decoding through untyped JSON is slower, so only the rest of this watch does it.
            let lenient = RawObject::decode::<K>;
            outcome = self.stream_events::<RawObject>(version, lenient).await;
        }
        let WatchOutcome {
            version,
            received_event,
            went_idle,
            end_reason: why,
            ..
        } = outcome;
        let lasted = began.elapsed();
        let was_idle = self.is_idle && !received_event;
        self.timed_out = was_idle && lasted >= IDLE_LIMIT;
        self.is_idle = was_idle || went_idle;
        if lasted >= MIN_HEALTHY_WATCH && !self.timed_out && why.is_some() {
            self.backoff.reset();
            self.set_problem(None);
        } else if let Some(why) = why.filter(|_| self.timed_out || !self.backoff.is_first()) {
            let (kind, seconds) = (&self.key, lasted.as_secs());
            self.set_problem(Some(format!(
                "the watch of {kind} is failing: {why} after {seconds} s"
            )));
        }
        self.backoff.wait().await;
        version
    }

    /// Applies the events of one watch request to the store until the stream ends. Each object is
    /// parsed as a `T` and passed to `decode`. If `decode` returns `None`, all objects must be
    /// listed again.
    async fn stream_events<T: Clone + DeserializeOwned>(
        &mut self,
        version: String,
        decode: fn(T) -> Option<Decoded<K>>,
    ) -> WatchOutcome {
        let mut outcome = WatchOutcome {
            version: Some(version),
            received_event: false,
            went_idle: false,
            end_reason: Some("the server closed the stream".to_owned()),
            undecodable_after: None,
        };
        let from = WatchParams {
            field_selector: self.selectors.field_selector.clone(),
            label_selector: self.selectors.label_selector.clone(),
            timeout: Some(if self.is_idle {
                SHORT_WATCH_SECONDS
            } else {
                rand::rng().random_range(WATCH_SECONDS)
            }),
            ..WatchParams::default()
        };
        let version = outcome.version.as_deref().unwrap_or_default();
        let (client, url) = (self.api.clone().into_client(), self.api.resource_url());
        let changes = match open_watch::<T>(&client, url, &from, version).await {
            Ok(changes) => changes,
            Err(error) => {
                outcome.record_error(&error);
                outcome.end_reason = outcome.end_reason.filter(|_| outcome.version.is_none());
                return outcome;
            }
        };
        let began = Instant::now();
        let mut changes = pin!(changes);
        let mut healthy_after = pin!(sleep(MIN_HEALTHY_WATCH));
        let mut idle = pin!(sleep(IDLE_LIMIT));
        let mut is_open = false;
        loop {
            let change = tokio::select! {
                biased;
                change = changes.next() => change,
                () = &mut idle => {
                    outcome.went_idle = true;
                    outcome.end_reason = Some("it timed out".to_owned());
                    break;
                }
                // A cluster can be idle for long, so a watch that stays open counts as healthy,
                // unless the previous one timed out without events.
                () = &mut healthy_after, if !is_open && !self.timed_out => {
                    is_open = true;
                    self.set_problem(None);
                    continue;
                }
            };
            let Some(change) = change else { break };
            let version = match change {
                Ok(WatchEvent::Added(object) | WatchEvent::Modified(object)) => {
                    decode(object).and_then(|it| self.store_object(it))
                }
                Ok(WatchEvent::Deleted(object)) => {
                    decode(object).and_then(|it| self.remove_object(it))
                }
                Ok(WatchEvent::Bookmark(bookmark)) => Some(bookmark.metadata.resource_version),
                Ok(WatchEvent::Error(status)) => {
                    outcome.record_error(&Error::Api(status));
                    return outcome;
                }
                Err(error) => {
                    if is_undecodable(&error) {
                        outcome.undecodable_after = outcome.version.take();
                    }
                    outcome.record_error(&error);
                    return outcome;
                }
            };
            if let Some(version) = &version {
                self.store.versions.borrow_mut().set(&self.key, version);
            }
            idle.as_mut().reset(Instant::now() + IDLE_LIMIT);
            outcome.version = version;
            outcome.received_event = true;
            self.health.record_event();
            if began.elapsed() >= MIN_HEALTHY_WATCH {
                self.backoff.reset();
                self.set_problem(None);
            }
        }
        outcome
    }

    /// Reports a problem with this watch. Passing `None` clears the reported problem.
    fn set_problem(&self, problem: Option<String>) {
        self.health
            .record(HealthKey::Kind(self.key.clone()), problem);
    }
}

/// Starts a watch of the objects at the path `url`, from resourceVersion `version`.
async fn open_watch<T: Clone + DeserializeOwned>(
    client: &Client,
    url: &str,
    params: &WatchParams,
    version: &str,
) -> Result<impl Stream<Item = Result<WatchEvent<T>, Error>> + use<T>, Error> {
    let request = Request::new(url).watch(params, version);
    let request = request.map_err(Error::BuildRequest)?;
    client.request_events::<T>(request).await
}

/// Returns whether `error` is about a watch event that cannot be decoded. If the JSON of such an
/// event also parses as a Kubernetes `Status`, the API client reports the event as a status with
/// code 0.
fn is_undecodable(error: &Error) -> bool {
    match error {
        Error::Api(status) => status.code == 0,
        error => matches!(error, Error::SerdeError(_)),
    }
}

impl WatchOutcome {
    /// Records the error that ended the watch. An expired resourceVersion forces a relist. An event
    /// that cannot be decoded also forces a relist, because a resumed watch would deliver that
    /// event again.
    fn record_error(&mut self, error: &Error) {
        // A 404 means that the kind is no longer served. An event with 504 means that the server
        // has not reached the resourceVersion, for example after a restore of etcd.
        let is_gone = matches!(error, Error::Api(status) if matches!(status.code, 404 | 410 | 504));
        if is_gone || is_undecodable(error) {
            self.version = None;
        }
        self.end_reason = Some(error_message(error));
    }
}
