//! Objects from files: what the API server would say, for those who have none.
//!
//! A file is taken whole or not at all: while it is broken, what it had before stays.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use imbl::OrdMap;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::cluster::{Cluster, ObjectName};
use crate::gateways::{
    BackendTlsPolicyObject, GatewayClassObject, GatewayObject, Gateways, GrantObject,
    GrpcRouteObject, HttpRouteObject, ListenerSetObject, TcpRouteObject, TlsRouteObject,
    UdpRouteObject,
};
use crate::objects::{Kept, NamespaceObject, NodeObject, PodObject};
use crate::policies::{ClusterPolicyObject, PolicyObject};
use crate::services::selecting::{Selecting, complete};
use crate::services::{ServiceObject, SliceObject};
use crate::web::{ClassObject, ConfigMapObject, IngressObject, SecretObject, Web};

/// A larger file is hardly a manifest.
const MAX_FILE_BYTES: u64 = 256 << 20;

/// The manifests of a directory, as they were when they were last whole.
#[derive(Debug)]
pub(crate) struct Manifests {
    directory: PathBuf,
    /// The node whose pods are kept; none: all are.
    node: Option<String>,
    files: BTreeMap<PathBuf, File>,
    /// Why the directory cannot be listed, if it cannot.
    problem: Option<String>,
}

#[derive(Debug, Default)]
struct File {
    /// As it was at the last look.
    seen: Option<Stamp>,
    /// As it was when it was read.
    read: Option<Stamp>,
    objects: Objects,
    problem: Option<String>,
}

/// The objects of a file that are kept.
#[derive(Debug, Default)]
pub(crate) struct Objects {
    pub(crate) cluster: Cluster,
    /// Services that say by labels who answers for them.
    pub(crate) selecting: BTreeMap<ObjectName, Selecting>,
}

/// What tells a file from what it was before.
type Stamp = (u64, u64, u64, i64, i64);

fn stamp(it: &Metadata) -> Stamp {
    (it.dev(), it.ino(), it.size(), it.mtime(), it.mtime_nsec())
}

impl Manifests {
    pub(crate) fn new(directory: PathBuf, node: Option<String>) -> Self {
        Self {
            directory,
            node,
            files: BTreeMap::new(),
            problem: None,
        }
    }

    /// Reads what has changed, and has stayed as it is since the look before; true if that made a difference.
    /// The first look does not wait.
    pub(crate) fn look(&mut self, first: bool) -> bool {
        let found = list(&self.directory);
        let problem = found.as_ref().err().map(|error| {
            let directory = self.directory.display();
            format!("cannot read {directory}: {error}; what it had before stays")
        });
        let mut changed = problem != self.problem;
        self.problem = problem;
        let Ok(found) = found else {
            return changed;
        };
        let before = self.files.len();
        self.files.retain(|path, _| found.contains_key(path));
        changed |= self.files.len() != before;
        for (path, stamp) in found {
            let file = self.files.entry(path.clone()).or_default();
            // Somebody may be writing it.
            let settled = first || file.seen == Some(stamp);
            file.seen = Some(stamp);
            if settled && file.read != Some(stamp) {
                file.read = Some(stamp);
                changed = true;
                let read = read(&path).and_then(|text| objects(&text, self.node.as_deref()));
                match read {
                    Ok(objects) => {
                        file.objects = objects;
                        file.problem = None;
                    }
                    Err(why) => file.problem = Some(format!("{}{why}", path.display())),
                }
            }
        }
        changed
    }

    /// All that is known, and what is wrong. Of objects with one name, that of the first file counts.
    pub(crate) fn cluster(&self) -> (Cluster, Vec<String>) {
        let mut all = Cluster::default();
        let mut selecting = BTreeMap::new();
        let mut problems: Vec<String> = self.problem.iter().cloned().collect();
        for (path, file) in &self.files {
            problems.extend(file.problem.clone());
            let Cluster {
                nodes,
                pods,
                namespaces,
                services,
                slices,
                policies,
                cluster_policies,
                web,
                name_servers: _,
            } = &file.objects.cluster;
            for (name, it) in &file.objects.selecting {
                selecting.entry(name.clone()).or_insert_with(|| it.clone());
            }
            let mut twice = Vec::new();
            join("Node", &mut all.nodes, nodes, &mut twice);
            join("Pod", &mut all.pods, pods, &mut twice);
            join("Namespace", &mut all.namespaces, namespaces, &mut twice);
            join("Service", &mut all.services, services, &mut twice);
            join("EndpointSlice", &mut all.slices, slices, &mut twice);
            join("NetworkPolicy", &mut all.policies, policies, &mut twice);
            join(
                "ClusterNetworkPolicy",
                &mut all.cluster_policies,
                cluster_policies,
                &mut twice,
            );
            let Web {
                ingresses,
                classes,
                certificates,
                authorities,
                gateways,
            } = web;
            join("Ingress", &mut all.web.ingresses, ingresses, &mut twice);
            join("IngressClass", &mut all.web.classes, classes, &mut twice);
            join(
                "Secret",
                &mut all.web.certificates,
                certificates,
                &mut twice,
            );
            join(
                "ConfigMap",
                &mut all.web.authorities,
                authorities,
                &mut twice,
            );
            join_gateways(&mut all.web.gateways, gateways, &mut twice);
            let path = path.display();
            let twice = twice.into_iter();
            problems.extend(
                twice.map(|what| format!("{path}: {what} is in another file, too, which counts")),
            );
        }
        complete(&mut all, &selecting);
        (all, problems)
    }
}

fn join_gateways(all: &mut Gateways, more: &Gateways, twice: &mut Vec<String>) {
    let Gateways {
        classes,
        gateways,
        sets,
        http,
        grpc,
        tls,
        tcp,
        udp,
        policies,
        grants,
    } = more;
    join("GatewayClass", &mut all.classes, classes, twice);
    join("Gateway", &mut all.gateways, gateways, twice);
    join("ListenerSet", &mut all.sets, sets, twice);
    join("UDPRoute", &mut all.udp, udp, twice);
    join("HTTPRoute", &mut all.http, http, twice);
    join("GRPCRoute", &mut all.grpc, grpc, twice);
    join("TLSRoute", &mut all.tls, tls, twice);
    join("TCPRoute", &mut all.tcp, tcp, twice);
    join("BackendTLSPolicy", &mut all.policies, policies, twice);
    join("ReferenceGrant", &mut all.grants, grants, twice);
}

fn join<K: Clone + Ord + ToString, V: Clone>(
    kind: &str,
    all: &mut OrdMap<K, V>,
    more: &OrdMap<K, V>,
    twice: &mut Vec<String>,
) {
    for (name, object) in more {
        if all.contains_key(name) {
            twice.push(format!("{kind} {}", name.to_string()));
        } else {
            all.insert(name.clone(), object.clone());
        }
    }
}

/// The manifests of a directory. Volumes of Kubernetes have files whose names begin with a dot beside them.
fn list(directory: &Path) -> io::Result<BTreeMap<PathBuf, Stamp>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let hidden = path
            .file_name()
            .is_none_or(|name| name.as_encoded_bytes().starts_with(b"."));
        let ending = path.extension().and_then(OsStr::to_str);
        if hidden || !matches!(ending, Some("yaml" | "yml" | "json")) {
            continue;
        }
        match fs::metadata(&path) {
            Ok(metadata) if metadata.is_file() => {
                found.insert(path, stamp(&metadata));
            }
            Ok(_) => {}
            // It has gone since.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

fn read(path: &Path) -> Result<String, String> {
    let size = fs::metadata(path).map_or(0, |it| it.len());
    if size > MAX_FILE_BYTES {
        return Err(format!(": it has {size} bytes, which is no manifest"));
    }
    fs::read_to_string(path).map_err(|error| format!(": {error}"))
}

/// What each document says that it is.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Head {
    api_version: String,
    kind: String,
}

#[derive(Debug, Deserialize)]
struct List {
    #[serde(default)]
    items: Vec<Value>,
}

impl Cluster {
    /// What one file says, without what controllers would make of it.
    ///
    /// # Errors
    /// If it is not understood: why, behind its place (`:LINE:COLUMN: `).
    pub fn of_file(text: &str) -> Result<Self, String> {
        objects(text, None).map(|objects| objects.cluster)
    }
}

/// The objects of a file that are kept; of several with one name the last, as if each had been applied. An error
/// begins with its place, `:LINE:COLUMN: `.
pub(crate) fn objects(text: &str, node: Option<&str>) -> Result<Objects, String> {
    let mut objects = Objects::default();
    for (line, text) in documents(text) {
        let says =
            |line: &str| !line.trim_start().is_empty() && !line.trim_start().starts_with('#');
        if !text.lines().any(says) {
            continue;
        }
        let document = Document::Text(text, line);
        let head: Head = document.read()?;
        if head.api_version == "v1" && head.kind == "List" {
            for item in document.read::<List>()?.items {
                let item = Document::Item(item, line);
                add(&item.read()?, &item, node, &mut objects)?;
            }
        } else {
            add(&head, &document, node, &mut objects)?;
        }
    }
    Ok(objects)
}

fn add(
    head: &Head,
    it: &Document<'_>,
    node: Option<&str>,
    objects: &mut Objects,
) -> Result<(), String> {
    let cluster = &mut objects.cluster;
    match (&head.api_version[..], &head.kind[..]) {
        (_, "") => Err(it.wrong("it has no `kind`")),
        ("v1", "Node") => it.keep::<NodeObject>(cluster),
        ("v1", "Namespace") => it.keep::<NamespaceObject>(cluster),
        ("v1", "Service") => {
            let service = it.read::<ServiceObject>()?;
            if let (Some(name), said) = (service.name(), Selecting::read(&service)) {
                // The last of several counts.
                objects.selecting.remove(&name);
                objects.selecting.extend(said.map(|said| (name, said)));
            }
            it.add(service, cluster)
        }
        ("discovery.k8s.io/v1", "EndpointSlice") => it.keep::<SliceObject>(cluster),
        ("networking.k8s.io/v1", "NetworkPolicy") => it.keep::<PolicyObject>(cluster),
        ("policy.networking.k8s.io/v1beta1", "ClusterNetworkPolicy") => {
            it.keep::<ClusterPolicyObject>(cluster)
        }
        ("networking.k8s.io/v1", "Ingress") => it.keep::<IngressObject>(cluster),
        ("networking.k8s.io/v1", "IngressClass") => it.keep::<ClassObject>(cluster),
        ("v1", "Secret") => it.keep::<SecretObject>(cluster),
        ("gateway.networking.k8s.io/v1", "GatewayClass") => it.keep::<GatewayClassObject>(cluster),
        ("gateway.networking.k8s.io/v1", "Gateway") => it.keep::<GatewayObject>(cluster),
        ("gateway.networking.k8s.io/v1", "HTTPRoute") => it.keep::<HttpRouteObject>(cluster),
        ("gateway.networking.k8s.io/v1", "GRPCRoute") => it.keep::<GrpcRouteObject>(cluster),
        ("gateway.networking.k8s.io/v1", "TLSRoute") => it.keep::<TlsRouteObject>(cluster),
        ("gateway.networking.k8s.io/v1", "TCPRoute") => it.keep::<TcpRouteObject>(cluster),
        ("gateway.networking.k8s.io/v1", "ListenerSet") => it.keep::<ListenerSetObject>(cluster),
        ("gateway.networking.k8s.io/v1", "UDPRoute") => it.keep::<UdpRouteObject>(cluster),
        ("gateway.networking.k8s.io/v1", "BackendTLSPolicy") => {
            it.keep::<BackendTlsPolicyObject>(cluster)
        }
        ("v1", "ConfigMap") => it.keep::<ConfigMapObject>(cluster),
        (
            "gateway.networking.k8s.io/v1" | "gateway.networking.k8s.io/v1beta1",
            "ReferenceGrant",
        ) => it.keep::<GrantObject>(cluster),
        ("v1", "Pod") => {
            let pod = it.read::<PodObject>()?;
            if node.is_none() || pod.node() == node {
                it.add(pod, cluster)?;
            }
            Ok(())
        }
        // Others may want it.
        _ => Ok(()),
    }
}

/// An object of a file, with the line at which its document begins.
enum Document<'a> {
    Text(&'a str, usize),
    /// Of a list.
    Item(Value, usize),
}

impl Document<'_> {
    fn read<T: DeserializeOwned>(&self) -> Result<T, String> {
        match self {
            Self::Text(text, first) => serde_saphyr::from_str(text).map_err(|error| {
                let error = error.without_snippet();
                let place = error.location().map_or((*first, 1), |it| {
                    let line = usize::try_from(it.line()).unwrap_or(1);
                    (first + line.max(1) - 1, it.column())
                });
                let why = error.to_string().replace('\n', "; ");
                format!(":{}:{}: {why}", place.0, place.1)
            }),
            Self::Item(item, _) => {
                T::deserialize(item).map_err(|error| self.wrong(&error.to_string()))
            }
        }
    }

    fn wrong(&self, why: &str) -> String {
        match self {
            Self::Text(_, line) => format!(":{line}:1: {why}"),
            Self::Item(item, line) => {
                let name = &item["metadata"]["name"];
                format!(":{line}:1: the list's item {name}: {why}")
            }
        }
    }

    fn keep<T: Kept + DeserializeOwned>(&self, cluster: &mut Cluster) -> Result<(), String> {
        self.add(self.read::<T>()?, cluster)
    }

    fn add(&self, object: impl Kept, cluster: &mut Cluster) -> Result<(), String> {
        if object.name().is_none() {
            return Err(self.wrong("it has no `metadata.name`"));
        }
        object.add(cluster);
        Ok(())
    }
}

/// The documents of a YAML file, each with the line at which it begins, from 1.
fn documents(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut rest = Some((1, text));
    std::iter::from_fn(move || {
        let (first, text) = rest.take()?;
        let mut end = 0;
        for (count, line) in text.split_inclusive('\n').enumerate() {
            let after = line.strip_prefix("---").map(str::trim);
            let marks = after.is_some_and(|it| it.is_empty() || it.starts_with('#'));
            if marks {
                let after = &text[end + line.len()..];
                rest = Some((first + count + 1, after));
                return Some((first, &text[..end]));
            }
            end += line.len();
        }
        Some((first, text))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Node;

    const NODE: &str = "apiVersion: v1\nkind: Node\nmetadata: {name: a, creationTimestamp: null, newField: [1]}\n\
        spec: {podCIDR: 10.244.1.0/24}\n";

    fn manifests(directory: &Path) -> Manifests {
        Manifests::new(directory.to_owned(), Some("a".to_owned()))
    }

    fn names(manifests: &Manifests) -> Vec<String> {
        manifests.cluster().0.nodes.keys().cloned().collect()
    }

    #[test]
    fn objects_of_all_forms_are_read() {
        let text = format!(
            "# A comment.\n---\n{NODE}--- # Another.\nkind: Deployment\napiVersion: apps/v1\nspec: {{podCIDRs: 7}}\n---\n\
             apiVersion: v1\nkind: List\nitems:\n\
             - {{apiVersion: v1, kind: Namespace, metadata: {{name: shop, labels: {{team: web}}}}}}\n\
             - {{apiVersion: v1, kind: Pod, metadata: {{name: one, namespace: shop, labels: {{app: web}}}}, \
                spec: {{nodeName: a}}, status: {{podIP: 10.244.1.2, podIPs: [{{ip: 10.244.1.2}}, {{ip: 'fd00::2'}}]}}}}\n\
             - {{apiVersion: v1, kind: Pod, metadata: {{name: done}}, \
                spec: {{nodeName: a, hostNetwork: true}}, status: {{phase: Succeeded, podIP: 10.244.1.2}}}}\n\
             - {{apiVersion: v1, kind: Pod, metadata: {{name: elsewhere}}, spec: {{nodeName: b}}}}\n---\n"
        );
        let cluster = objects(&text, Some("a")).expect("sound").cluster;
        let node = Node {
            prefixes: vec!["10.244.1.0/24".parse().expect("a prefix")],
            ..Node::default()
        };
        assert_eq!(*cluster.nodes["a"], node);
        assert_eq!(cluster.namespaces["shop"].labels["team"], "web");
        let pods: Vec<_> = cluster.pods.iter().collect();
        let [(done, ended), (one, pod)] = pods[..] else {
            panic!("{pods:?}");
        };
        assert_eq!(
            (done.to_string(), one.to_string()),
            ("default/done".into(), "shop/one".into())
        );
        assert!(
            ended.host_network && ended.addresses.is_empty(),
            "{ended:?}"
        );
        assert_eq!(pod.addresses.len(), 2, "{pod:?}");
        assert_eq!(pod.labels["app"], "web");
        // The same as JSON.
        let json = r#"{"apiVersion":"v1","kind":"Node","metadata":{"name":"a"},"spec":{"podCIDRs":["10.244.1.0/24"]}}"#;
        assert_eq!(
            objects(json, Some("a")).expect("sound").cluster.nodes,
            cluster.nodes
        );
    }

    #[test]
    fn mistakes_have_their_place() {
        for (text, place, why) in [
            ("kind: Node\n x: 1\n".to_owned(), ":2:", ""),
            (format!("{NODE}---\n{NODE}  labels: [\n"), ":", ""),
            (format!("{NODE}---\napiVersion: v1\nkind: Node\nspec:\n  podCIDRs: 7\n"), ":9:", ""),
            (format!("{NODE}---\nmetadata: {{}}\n"), ":6:1: ", "it has no `kind`"),
            ("apiVersion: v1\nkind: Namespace\n".to_owned(), ":1:1: ", "it has no `metadata.name`"),
            (
                "apiVersion: v1\nkind: List\nitems:\n- {apiVersion: v1, kind: Node, metadata: {name: x}, spec: 7}\n".to_owned(),
                ":1:1: ",
                "the list's item \"x\": ",
            ),
        ] {
            let error = objects(&text, Some("a")).expect_err(&text);
            assert!(error.starts_with(place) && error.contains(why), "{text}{error}");
            assert!(!error.contains('\n'), "{error}");
        }
    }

    #[test]
    fn a_file_counts_when_it_is_whole() {
        let directory = tempfile::tempdir().expect("a folder");
        let write =
            |name: &str, text: &str| fs::write(directory.path().join(name), text).expect("written");
        write("a.yaml", NODE);
        write("b.yaml", &NODE.replace("name: a", "name: b"));
        write("..data.yaml", "{");
        write("notes.txt", "{");
        let mut all = manifests(directory.path());
        assert!(all.look(true) && !all.look(false));
        assert_eq!(names(&all), ["a", "b"]);
        // Somebody writes it; then it is broken.
        write("b.yaml", "kind: Node\n  x: 1\n");
        assert!(!all.look(false), "not yet");
        assert!(all.look(false));
        let (cluster, problems) = all.cluster();
        assert_eq!(cluster.nodes.len(), 2, "what it had stays");
        assert!(
            matches!(&problems[..], [it] if it.contains("b.yaml:2:")),
            "{problems:?}"
        );
        // Whole again, with a name that another has.
        write("b.yaml", &NODE.replace(".1.0", ".7.0"));
        assert!(!all.look(false) && all.look(false));
        let (cluster, problems) = all.cluster();
        assert_eq!(cluster.nodes["a"].prefixes[0].to_string(), "10.244.1.0/24");
        assert!(
            matches!(&problems[..], [it] if it.contains("Node a is in another file")),
            "{problems:?}"
        );
        fs::remove_file(directory.path().join("a.yaml")).expect("it was there");
        assert!(all.look(false));
        let (cluster, problems) = all.cluster();
        assert_eq!(cluster.nodes["a"].prefixes[0].to_string(), "10.244.7.0/24");
        assert_eq!(problems, [""; 0]);
        // The whole directory goes away: a mount is missing, perhaps.
        drop(directory);
        assert!(all.look(false) && !all.look(false));
        assert_eq!((names(&all).len(), all.cluster().1.len()), (1, 1));
    }
}
