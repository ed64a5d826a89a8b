//! Lists one kind of object, from the API server's watch cache where that is safe.

use std::collections::BTreeMap;
use std::pin::pin;

use futures::AsyncBufReadExt;
use kube::api::{ListParams, VersionMatch};
use kube::core::{ListMeta, Request};
use kube::{Api, Error, Resource};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use viaduct_model::{Cluster, ObjectName, Problem};

use super::items::ItemSplitter;
use crate::decode::{RawObject, StoredKind};

/// The number of objects per page of a consistent list.
const PAGE_SIZE: u32 = 500;

/// How recent a list must be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Freshness {
    /// Any state of the watch cache.
    Any,
    /// At least this resourceVersion.
    NotOlderThan(String),
    /// The current state, which the server may have to read from etcd.
    Consistent,
}

/// The result of a list request for kind `K`.
pub(crate) struct Listed<K: StoredKind> {
    /// The objects, reduced to the fields that Viaduct uses.
    pub(crate) cluster: Cluster,
    /// The list's resourceVersion.
    pub(crate) version: String,
    /// The problem to report for each object that could not be decoded.
    pub(crate) problems: BTreeMap<ObjectName, Problem>,
    /// The names of the objects that could not be decoded and have no fail-closed replacement in
    /// `cluster`.
    pub(crate) skipped: Vec<K::Name>,
}

impl<K: StoredKind> Listed<K> {
    pub(crate) fn empty() -> Self {
        Self {
            cluster: Cluster::default(),
            version: String::new(),
            problems: BTreeMap::new(),
            skipped: Vec::new(),
        }
    }
}

/// Lists the objects that match the field selector `fields`. If the watch cache is not fresh
/// enough, the function falls back to a consistent list.
///
/// # Errors
/// Fails if a request fails.
pub(crate) async fn list<K>(
    api: &Api<K>,
    fields: Option<&str>,
    freshness: Freshness,
) -> Result<Listed<K>, Error>
where
    K: StoredKind + Resource<DynamicType = ()> + Clone + DeserializeOwned,
{
    let all = ListParams {
        field_selector: fields.map(str::to_owned),
        ..ListParams::default()
    };
    list_selected(api, all, freshness).await
}

/// Like [`list`], with the field selector and the label selector in `all`.
pub(crate) async fn list_selected<K>(
    api: &Api<K>,
    all: ListParams,
    freshness: Freshness,
) -> Result<Listed<K>, Error>
where
    K: StoredKind + Resource<DynamicType = ()> + Clone + DeserializeOwned,
{
    let oldest = match &freshness {
        Freshness::Any => "0",
        Freshness::NotOlderThan(version) => version,
        Freshness::Consistent => return list_consistent(api, all).await,
    };
    // With a `limit`, the server would read from etcd.
    let cached = all.clone().at(oldest).matching(VersionMatch::NotOlderThan);
    let mut listed = Listed::empty();
    match add_page(api, &cached, &mut listed).await {
        Ok(None) if !is_older(&listed.version, oldest) => return Ok(listed),
        Ok(_) => drop(listed),
        // The server rejects the version, has expired it, or has not reached it. It never reaches
        // it if etcd was restored from a backup.
        Err(Error::Api(status)) if matches!(status.code, 400 | 410 | 504) => drop(listed),
        Err(error) => return Err(error),
    }
    list_consistent(api, all).await
}

fn is_older(version: &str, other: &str) -> bool {
    matches!((version.parse::<u128>(), other.parse()), (Ok(version), Ok(other)) if version < other)
}

/// Lists the current objects in pages, or all at once if the continue token expires (410).
async fn list_consistent<K>(api: &Api<K>, all: ListParams) -> Result<Listed<K>, Error>
where
    K: StoredKind + Resource<DynamicType = ()> + Clone + DeserializeOwned,
{
    let mut page = all.clone().limit(PAGE_SIZE);
    let mut listed = Listed::empty();
    loop {
        match add_page(api, &page, &mut listed).await {
            Ok(None) => return Ok(listed),
            Ok(next) => page.continue_token = next,
            Err(Error::Api(status)) if status.code == 410 && page.continue_token.is_some() => {
                listed = Listed::empty();
                page = all.clone();
            }
            Err(error) => return Err(error),
        }
    }
}

/// Requests one page and adds its objects to `listed`. Returns the continue token, or `None` after
/// the last page.
async fn add_page<K>(
    api: &Api<K>,
    page: &ListParams,
    listed: &mut Listed<K>,
) -> Result<Option<String>, Error>
where
    K: StoredKind + Resource<DynamicType = ()> + Clone + DeserializeOwned,
{
    #[derive(Deserialize)]
    struct Envelope {
        metadata: ListMeta,
    }

    let request = Request::new(api.resource_url()).list(page);
    let request = request.map_err(Error::BuildRequest)?;
    let client = api.clone().into_client();
    let mut body = pin!(Box::pin(client.request_stream(request)).await?);
    let mut splitter = ItemSplitter::default();
    loop {
        let chunk = body.fill_buf().await.map_err(Error::ReadEvents)?;
        let length = chunk.len();
        if length == 0 {
            break;
        }
        let added = splitter.feed(chunk, |item| add_item(item, listed));
        added.map_err(Error::SerdeError)?;
        body.consume_unpin(length);
    }
    let Envelope { metadata } =
        serde_json::from_slice(splitter.envelope()).map_err(Error::SerdeError)?;
    listed.version = metadata.resource_version.unwrap_or_default();
    Ok(metadata.continue_.filter(|it| !it.is_empty()))
}

fn add_item<K>(item: &[u8], listed: &mut Listed<K>) -> serde_json::Result<()>
where
    K: StoredKind + Resource<DynamicType = ()> + Clone + DeserializeOwned,
{
    // Watches parse strings. Parsing bytes here would compile a second parser for every kind.
    if let Ok(Ok(object)) = str::from_utf8(item).map(serde_json::from_str::<K>) {
        object.add(&mut listed.cluster);
    } else if let Some(decoded) = serde_json::from_slice::<RawObject>(item)?.decode::<K>() {
        if let Some(problem) = decoded.problem {
            listed.problems.insert(decoded.name, problem);
        }
        if decoded.is_usable {
            decoded.object.add(&mut listed.cluster);
        } else {
            listed.skipped.extend(decoded.object.name());
        }
    }
    Ok(())
}
