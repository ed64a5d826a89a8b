//! Paginated lists of one kind of object.

use std::collections::BTreeMap;
use std::fmt::Debug;

use kube::api::ListParams;
use kube::core::{ObjectList, Request};
use kube::{Api, Error, Resource};
use serde::de::DeserializeOwned;
use viaduct_model::{Cluster, ObjectName, Problem};

use crate::decode::{RawObject, StoredKind};

/// The number of objects per page.
const PAGE_SIZE: u32 = 500;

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

/// Lists the objects that match the field selector `fields`. If the continue token expires (410),
/// the function falls back to an unpaginated list.
///
/// # Errors
/// Fails if a request fails.
pub(crate) async fn list<K>(api: &Api<K>, fields: Option<&str>) -> Result<Listed<K>, Error>
where
    K: StoredKind + Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
{
    let unpaginated = ListParams {
        field_selector: fields.map(str::to_owned),
        ..ListParams::default()
    };
    let mut page = unpaginated.clone().limit(PAGE_SIZE);
    let mut listed = Listed::empty();
    loop {
        match add_page(api, &page, &mut listed).await {
            Ok(None) => return Ok(listed),
            Ok(next) => page.continue_token = next,
            Err(Error::Api(status)) if status.code == 410 && page.continue_token.is_some() => {
                listed = Listed::empty();
                page = unpaginated.clone();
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
    K: StoredKind + Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
{
    let typed = match api.list(page).await {
        Ok(objects) => {
            for object in objects.items {
                object.add(&mut listed.cluster);
            }
            Some(objects.metadata)
        }
        Err(Error::SerdeError(error)) if error.is_data() => None,
        Err(error) => return Err(error),
    };
    let metadata = if let Some(metadata) = typed {
        metadata
    } else {
        // Decoding the objects one by one is slower, so it is the second attempt.
        let request = Request::new(api.resource_url()).list(page);
        let request = request.map_err(Error::BuildRequest)?;
        let client = api.clone().into_client();
        let objects: ObjectList<RawObject> = Box::pin(client.request(request)).await?;
        for decoded in objects.items.into_iter().filter_map(RawObject::decode::<K>) {
            if let Some(problem) = decoded.problem {
                listed.problems.insert(decoded.name, problem);
            }
            if decoded.is_usable {
                decoded.object.add(&mut listed.cluster);
            } else {
                listed.skipped.extend(decoded.object.name());
            }
        }
        objects.metadata
    };
    listed.version = metadata.resource_version.unwrap_or_default();
    Ok(metadata.continue_.filter(|it| !it.is_empty()))
}
