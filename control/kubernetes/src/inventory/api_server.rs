//! Lists a cluster's objects. API discovery finds the kinds, so unknown policies are found too.

use std::collections::BTreeMap;

use kube::api::ListParams;
use kube::core::Request;
use kube::{Client, Error};
use serde_json::Value;

use crate::client::health::error_message;
use crate::client::servers::ApiServerConfig;
use crate::manifests::{Inventory, is_decoded, is_recognised, is_third_party};

/// The number of objects per page.
const PAGE_SIZE: u32 = 500;

/// Lists the kinds that Viaduct reads or reports, the policies of other projects, and the kinds
/// for which `is_wanted(group, kind)` holds. Pods are left out, and so are the Secrets that the
/// ingress does not watch.
///
/// # Errors
/// Returns the reason if no API server responds.
pub async fn inventory_of_cluster(
    servers: &ApiServerConfig,
    is_wanted: impl Fn(&str, &str) -> bool,
) -> Result<Inventory, String> {
    let (url, client, groups) = connect(servers).await?;
    let mut inventory = Inventory {
        source: url,
        ..Inventory::default()
    };
    // Maps each group and kind to the version and the resource name to request.
    let mut kinds = BTreeMap::<(&str, String), (&str, String)>::new();
    let versions = items(&groups["groups"]).flat_map(|it| items(&it["versions"]));
    let versions = versions.filter_map(|it| it["groupVersion"].as_str());
    // Metrics servers are often unavailable, and serve nothing of interest.
    let versions = versions.filter(|it| !it.contains("metrics.k8s.io/"));
    for version in versions.chain(["v1"]) {
        let group = version.split_once('/').map_or("", |it| it.0);
        let resources = get(&client, &path(version)).await.unwrap_or_else(|error| {
            let why = error_message(&error);
            inventory.unread.push(format!("the API {version}: {why}"));
            Value::Null
        });
        for resource in items(&resources["resources"]) {
            let [kind, name] = ["kind", "name"].map(|it| resource[it].as_str().unwrap_or_default());
            let is_policy = kind.ends_with("Policy") && is_third_party(version);
            let is_relevant = is_recognised(version, kind) || is_policy || is_wanted(group, kind);
            let has_list = items(&resource["verbs"]).any(|it| it == "list");
            if !is_relevant || !has_list || (version, kind) == ("v1", "Pod") {
                continue;
            }
            let known = kinds.entry((group, kind.to_owned()));
            let known = known.or_insert_with(|| (version, name.to_owned()));
            if is_decoded(version, kind) && !is_decoded(known.0, kind) {
                known.0 = version;
            }
        }
    }
    for ((_, kind), (version, name)) in &kinds {
        if let Err(error) = list(&client, [version, kind, name], &mut inventory).await {
            let why = error_message(&error);
            inventory.unread.push(format!("{name} of {version}: {why}"));
        }
    }
    Ok(inventory)
}

/// Returns the URL, a client and the API groups of the first server that responds.
async fn connect(servers: &ApiServerConfig) -> Result<(String, Client, Value), String> {
    let mut errors = Vec::new();
    for server in servers.endpoints(&[]).await.map_err(|it| it.to_string())? {
        let client = server.client();
        let why = match get(&client, "/apis").await {
            Ok(groups) if groups["groups"].is_array() => return Ok((server.url, client, groups)),
            Ok(_) => "it is not an API server".to_owned(),
            Err(error) => error_message(&error),
        };
        errors.push(format!("{}: {why}", server.url));
    }
    Err(errors.join("; "))
}

async fn get(client: &Client, path: &str) -> Result<Value, Error> {
    let request = http::Request::get(path).body(Vec::new());
    Box::pin(client.request(request.map_err(Error::HttpError)?)).await
}

async fn list(
    client: &Client,
    [version, kind, name]: [&str; 3],
    inventory: &mut Inventory,
) -> Result<(), Error> {
    let collection = Request::new(format!("{}/{name}", path(version)));
    let mut params = ListParams::default().limit(PAGE_SIZE);
    if (version, kind) == ("v1", "Secret") {
        params = params.fields(crate::decode::SECRET_SELECTOR);
    }
    loop {
        let request = collection.list(&params).map_err(Error::BuildRequest)?;
        let mut page: Value = Box::pin(client.request(request)).await?;
        let objects = page.get_mut("items").and_then(Value::as_array_mut);
        for object in objects.into_iter().flatten().filter(|it| it.is_object()) {
            (object["apiVersion"], object["kind"]) = (version.into(), kind.into());
            if let Some(metadata) = object["metadata"].as_object_mut() {
                metadata.remove("managedFields");
            }
            inventory.add_served(object);
        }
        match page["metadata"]["continue"].as_str() {
            None | Some("") => return Ok(()),
            Some(token) => params.continue_token = Some(token.to_owned()),
        }
    }
}

fn path(api_version: &str) -> String {
    match api_version {
        "v1" => "/api/v1".to_owned(),
        other => format!("/apis/{other}"),
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
