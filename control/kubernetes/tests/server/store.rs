//! The fake API server's objects and their change history.

use std::collections::BTreeMap;
use std::fmt::Write;

use serde_json::{Value, json};

use super::RecordedRequest;

/// A watch event in the change history.
struct Change {
    version: u64,
    /// The API path of the object's collection.
    path: String,
    /// `ADDED`, `MODIFIED` or `DELETED`.
    kind: &'static str,
    object: Value,
}

/// The fake API server's objects, by collection path and name.
#[derive(Default)]
pub(crate) struct FakeObjectStore {
    objects: BTreeMap<String, BTreeMap<String, Value>>,
    version: u64,
    changes: Vec<Change>,
    /// The resource version up to which the history is compacted.
    pub(crate) compacted: u64,
    /// The actions, such as `patch nodes`, that the server denies in its responses to
    /// `SelfSubjectAccessReview` requests.
    pub(crate) denied: Vec<&'static str>,
    /// The value of the `Date` response header, if one is sent.
    pub(crate) date: Option<String>,
    /// Whether watches get no bookmarks, as when etcd sends no progress notifications.
    pub(crate) omits_bookmarks: bool,
}

pub(crate) fn status(code: u16) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Status", "status": "Failure", "code": code,
        "reason": if code == 410 { "Expired" } else { "Other" }, "message": format!("it is {code}"),
    })
}

/// Returns a `BOOKMARK` watch event for `version`.
pub(super) fn bookmark(version: u64) -> String {
    let metadata = json!({ "resourceVersion": version.to_string(), "creationTimestamp": null });
    let object = json!({ "kind": "Any", "apiVersion": "v1", "metadata": metadata });
    format!("{}\n", json!({ "type": "BOOKMARK", "object": object }))
}

impl FakeObjectStore {
    fn record_change(&mut self, path: &str, kind: &'static str, mut object: Value) -> Value {
        self.version += 1;
        object["metadata"]["resourceVersion"] = self.version.to_string().into();
        self.changes.push(Change {
            version: self.version,
            path: path.to_owned(),
            kind,
            object: object.clone(),
        });
        object
    }

    /// Creates or replaces an object.
    pub(crate) fn put(&mut self, path: &str, name: &str, mut object: Value) {
        object["metadata"]["name"] = name.into();
        let known = self.objects.get(path).and_then(|all| all.get(name));
        let kind = known.map_or("ADDED", |_| "MODIFIED");
        let object = self.record_change(path, kind, object);
        let all = self.objects.entry(path.to_owned()).or_default();
        all.insert(name.to_owned(), object);
    }

    pub(crate) fn delete(&mut self, path: &str, name: &str) {
        let all = self.objects.get_mut(path).expect("there are some");
        let object = all.remove(name).expect("it is there");
        self.record_change(path, "DELETED", object);
    }

    /// Discards the change history, like an etcd compaction.
    pub(crate) fn compact(&mut self) {
        self.compacted = self.version;
        self.changes.clear();
    }

    pub(crate) fn all(&self, path: &str) -> Vec<Value> {
        let all = self.objects.get(path).into_iter().flatten();
        all.map(|(_, object)| object.clone()).collect()
    }

    /// Returns the watch events for `path` that are newer than resource version `known`, one per
    /// line. Also returns the current resource version.
    pub(super) fn events_since(&self, path: &str, known: u64) -> (String, u64) {
        let mut lines = String::new();
        if known < self.compacted {
            let error = json!({ "type": "ERROR", "object": status(410) });
            let _ = writeln!(lines, "{error}");
            return (lines, self.version);
        }
        let new = self
            .changes
            .iter()
            .filter(|it| it.version > known && it.path == path);
        for change in new {
            let line = json!({ "type": change.kind, "object": change.object });
            let _ = writeln!(lines, "{line}");
        }
        (lines, self.version)
    }

    pub(super) fn handle(&mut self, request: &RecordedRequest) -> (u16, Value) {
        let path = &all_namespaces_path(&request.path);
        let one = path
            .rsplit_once('/')
            .and_then(|(path, name)| self.objects.get(path)?.get(name));
        match &request.method[..] {
            "GET" => (200, one.cloned().unwrap_or_else(|| self.list(request))),
            "POST" if path.ends_with("/selfsubjectaccessreviews") => {
                (201, self.review(&request.body))
            }
            "POST" => {
                let name = request.body["metadata"]["name"].as_str().unwrap_or("it");
                self.put(path, name, request.body.clone());
                (201, request.body.clone())
            }
            "PATCH" => {
                let (path, name) = path.rsplit_once('/').expect("a path");
                let known = self.objects.get(path).and_then(|all| all.get(name));
                let Some(mut object) = known.cloned() else {
                    return (404, status(404));
                };
                let based_on = &request.body["metadata"]["resourceVersion"];
                if !based_on.is_null() && *based_on != object["metadata"]["resourceVersion"] {
                    return (409, status(409));
                }
                merge(&mut object, &request.body);
                self.put(path, name, object.clone());
                (200, object)
            }
            _ => (405, status(405)),
        }
    }

    /// Responds to a `SelfSubjectAccessReview`.
    fn review(&self, body: &Value) -> Value {
        let what = &body["spec"]["resourceAttributes"];
        let text = |field: &str| what[field].as_str().unwrap_or_default();
        let what = format!("{} {}", text("verb"), text("resource"));
        let allowed = !self.denied.contains(&&what[..]);
        json!({ "spec": body["spec"], "status": { "allowed": allowed } })
    }

    /// Returns one page of a list. The `continue` token is the name of the next object.
    fn list(&self, request: &RecordedRequest) -> Value {
        let from = request.query_param("continue").unwrap_or("");
        let limit = request.query_param("limit").and_then(|it| it.parse().ok());
        let all = self.objects.get(&request.path).into_iter().flatten();
        let mut rest = all.filter(|(name, _)| &name[..] >= from);
        let items: Vec<_> = rest.by_ref().take(limit.unwrap_or(usize::MAX)).collect();
        let items: Vec<_> = items.into_iter().map(|(_, object)| object).collect();
        let next = rest.next().map_or("", |(name, _)| name);
        json!({
            "apiVersion": "v1", "kind": "List", "items": items,
            "metadata": { "resourceVersion": self.version.to_string(), "continue": next },
        })
    }
}

/// Converts the API path of a Service, or of its status, to `/api/v1/services/NAME`, without the
/// namespace. Returns other paths unchanged.
fn all_namespaces_path(path: &str) -> String {
    let part = path.strip_prefix("/api/v1/namespaces/");
    match part.and_then(|part| part.split_once("/services/")) {
        Some((_, name)) => format!("/api/v1/services/{}", name.trim_end_matches("/status")),
        None => path.to_owned(),
    }
}

/// Applies a JSON merge patch (RFC 7396).
fn merge(object: &mut Value, patch: &Value) {
    let Value::Object(changes) = patch else {
        object.clone_from(patch);
        return;
    };
    for (key, change) in changes {
        if change.is_null() {
            object.as_object_mut().and_then(|it| it.remove(key));
        } else {
            merge(&mut object[key], change);
        }
    }
}
