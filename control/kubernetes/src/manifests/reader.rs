//! Parses the text of one file into objects, rejections and warnings. Does no I/O.

use std::net::IpAddr;
use std::ops::Range;

use viaduct_model::{
    DATAPATH_ANNOTATION, MEMIF_ANNOTATION, NotEnforced, ObjectName, ObjectRef, Problem,
};

use super::decode::decode;
use super::endpoint_slices::ServiceSelector;
use super::intent::{self, ObjectIntent, is_policy_field};
use super::ip_families::RequestedFamilies;
use super::kinds::{
    self, CLUSTER_POLICY, KindMatch, ManifestKind, NETWORK_POLICY, SERVICE, classify,
};
use super::store::ManifestStore;
use super::tree::{Finding, Findings, Node, printable};
use super::yaml::{self, SyntaxError};
use super::{cilium, fields, policy_schema, text};
use crate::decode::ServiceObject;
use crate::optional_api::OptionalApi::{self, HostPolicies};

/// The effect that is reported for a `targetPort` that cannot be a port's name.
pub(super) const NO_TARGET: &str = "the Service port selects no pod";

/// The level of validation for reading a file.
#[derive(Clone, Copy)]
pub(super) enum ReadMode<'a> {
    /// Decodes objects without validating them, as is done for objects from an API server.
    Decode,
    /// Decodes and validates. The objects of an optional API are only reported unless it is listed.
    Validate(&'a [OptionalApi]),
    /// Decodes, validates and fills [`ParsedManifest::policies`].
    Check,
    /// Decodes objects that are meant for a cluster, and fills [`ParsedManifest::listed`]. Objects
    /// that come from an API server need no validation.
    List { validates: bool },
}

/// The objects and the errors read from one file.
#[derive(Default)]
pub(super) struct ParsedManifest {
    pub(super) store: ManifestStore,
    pub(super) rejections: Vec<RejectedObject>,
    pub(super) damage: Vec<MalformedDocument>,
    pub(super) warnings: Vec<Warning>,
    /// The valid policies as JSON.
    pub(super) policies: Vec<serde_json::Value>,
    /// The objects of every kind, valid or not.
    pub(super) listed: Vec<ListEntry>,
}

/// An object, with the indices of its entries in `rejections` and `warnings`.
pub(super) struct ListEntry {
    pub(super) line: usize,
    pub(super) json: serde_json::Value,
    pub(super) rejections: Range<usize>,
    pub(super) warnings: Range<usize>,
}

/// An object that failed validation, with its mistakes.
pub(super) struct RejectedObject {
    pub(super) intent: ObjectIntent,
    pub(super) findings: Vec<Finding>,
}

/// A document or List item that cannot be parsed as an object.
pub(super) struct MalformedDocument {
    pub(super) error: SyntaxError,
    /// The objects that the text appears to define.
    pub(super) intents: Vec<ObjectIntent>,
    pub(super) content: MalformedContent,
}

/// How much an unparsable document reveals about the objects that it was meant to hold.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MalformedContent {
    /// The text of the unparsable document names the kinds of the objects in it.
    Recognised,
    /// The text of the unparsable document does not appear to contain a Kubernetes object.
    Unrecognised,
    /// The document's kind cannot be determined. Either the document is binary, or it names a
    /// networking API group and ends before its `kind` field.
    Unknown,
}

/// A mistake that does not cause its object to be rejected.
pub(super) struct Warning {
    pub(super) object: ObjectRef,
    pub(super) finding: Finding,
    pub(super) effect: &'static str,
    pub(super) is_policy: bool,
}

impl Finding {
    pub(super) fn problem(&self, file: &str, object: ObjectRef, effect: &str) -> Problem {
        Problem {
            location: Some(format!("{file}:{}", self.line)),
            ..Problem::new(object, &self.field, &self.cause, effect, &self.fix)
        }
    }
}

/// Parses the text of a manifest file. If `node` is set, the Pods of all other nodes are left out.
pub(super) fn read(text: &str, node: Option<&str>, mode: ReadMode<'_>) -> ParsedManifest {
    let mut reader = Reader {
        node,
        mode,
        reading: ParsedManifest::default(),
    };
    let text = text::normalise(text);
    for document in text::documents(&text) {
        match yaml::parse(document) {
            Ok(root) if root.is_null() => {}
            Ok(root) => reader.value(&root, ("", "")),
            Err(error) => {
                let is_binary = document.text.contains(['\0', char::REPLACEMENT_CHARACTER])
                    && document.text.bytes().any(yaml::is_binary);
                reader.damaged(error, &intent::words(document.text), is_binary);
            }
        }
    }
    reader.reading
}

/// Returns whether the node `own` needs a Pod even without policies and Services.
fn is_pod_needed(pod: &Node<'_>, own: &str) -> bool {
    match pod.text_at(&["spec", "nodeName"]) {
        None => [DATAPATH_ANNOTATION, MEMIF_ANNOTATION]
            .into_iter()
            .any(|key| pod.at(&["metadata", "annotations", key]).is_some()),
        Some(name) => name == own,
    }
}

struct Reader<'a> {
    node: Option<&'a str>,
    mode: ReadMode<'a>,
    reading: ParsedManifest,
}

impl Reader<'_> {
    fn validates(&self) -> bool {
        !matches!(
            self.mode,
            ReadMode::Decode | ReadMode::List { validates: false }
        )
    }

    fn is_turned_off(&self, kind: &ManifestKind) -> bool {
        let ReadMode::Validate(enforced) = self.mode else {
            return false;
        };
        kind.api.is_some_and(|it| !enforced.contains(&it))
    }

    fn lists(&self) -> bool {
        matches!(self.mode, ReadMode::List { .. })
    }

    fn damaged(&mut self, error: SyntaxError, words: &[&str], is_binary: bool) {
        let mut intents = ObjectIntent::from_words(words);
        intents.retain(|it| !self.is_turned_off(it.kind));
        let has_kind = words.windows(3).any(|it| it[0] == "kind");
        let mentions = |part: &str| words.iter().any(|it| it.contains(part));
        let content = if is_binary {
            MalformedContent::Unknown
        } else if !intents.is_empty() || has_kind {
            MalformedContent::Recognised
        } else if mentions("networking.k8s") || mentions("NetworkPolicy") {
            MalformedContent::Unknown
        } else {
            MalformedContent::Unrecognised
        };
        self.reading.damage.push(MalformedDocument {
            error,
            intents,
            content,
        });
    }

    /// Records an error for a value that has valid syntax but is not a Kubernetes object. The error
    /// is reported at the line of `at`.
    fn malformed(&mut self, at: &Node<'_>, cause: String, words: &[&str]) {
        let (line, column) = (at.line, 1);
        let error = SyntaxError {
            line,
            column,
            cause,
        };
        self.damaged(error, words, false);
    }

    /// Reads a document or an item of a List. For an item of a typed list such as `PodList`,
    /// `implied` holds the apiVersion and kind that the list implies.
    fn value(&mut self, node: &Node<'_>, implied: (&str, &str)) {
        if !node.is_map() {
            let cause = node.type_mismatch("an object with `apiVersion` and `kind`");
            let words = node
                .text()
                .map_or_else(|| intent::words_of(node), intent::words);
            return self.malformed(node, cause, &words);
        }
        if let Some(second) = node.entries().iter().filter(|it| it.0 == "kind").nth(1) {
            let cause = "duplicate field `kind`; put `---` between two objects".to_owned();
            return self.malformed(&second.1, cause, &intent::words_of(node));
        }
        let api_version = node.text_at(&["apiVersion"]).unwrap_or(implied.0);
        let kind = node.text_at(&["kind"]).unwrap_or(implied.1);
        let class = classify(api_version, kind);
        let item_kind = kind.strip_suffix("List");
        let is_read =
            |it: &str| it.is_empty() || !matches!(classify(api_version, it), KindMatch::Other);
        let has_items = node.get("items").is_some_and(Node::is_list);
        if item_kind.is_some_and(is_read) || (has_items && !matches!(class, KindMatch::Known(_))) {
            return self.list(node, (api_version, item_kind.unwrap_or_default()));
        }
        let (rejections, warnings) = (self.reading.rejections.len(), self.reading.warnings.len());
        self.classified(node, class, api_version, kind);
        if self.lists()
            && let Some(json) = to_json(node, api_version, kind)
        {
            self.reading.listed.push(ListEntry {
                line: node.line,
                json,
                rejections: rejections..self.reading.rejections.len(),
                warnings: warnings..self.reading.warnings.len(),
            });
        }
    }

    fn classified(&mut self, node: &Node<'_>, class: KindMatch, api_version: &str, kind: &str) {
        match class {
            KindMatch::Known(it) | KindMatch::Resembles(it) if self.is_turned_off(it) => {
                if it.is_policy() {
                    self.unsupported(node, api_version, it.name, true);
                }
            }
            KindMatch::Known(kind) => self.object(kind, node, api_version),
            _ if !kind.is_empty() && matches!(self.mode, ReadMode::Decode) => {}
            KindMatch::Resembles(meant) => self.misnamed(meant, node, kind),
            KindMatch::ForeignPolicy => self.unsupported(node, api_version, kind, true),
            // Endpoints that a cluster generated have a UID, and a matching EndpointSlice.
            KindMatch::Other if kind == "Endpoints" && node.at(&["metadata", "uid"]).is_none() => {
                self.unsupported(node, api_version, kind, false);
            }
            KindMatch::Other => match policy_by_shape(node) {
                Some(meant) if !kinds::is_third_party(api_version) => {
                    self.misnamed(meant, node, kind);
                }
                _ if kind.is_empty() => {
                    let cause = "the object has no `kind`".to_owned();
                    self.malformed(node, cause, &intent::words_of(node));
                }
                _ if kinds::is_nonexistent(api_version, kind) => {
                    let cause = format!("kind: {api_version} has no kind \"{}\"", printable(kind));
                    self.malformed(node, cause, &intent::words_of(node));
                }
                _ => {}
            },
        }
    }

    fn list(&mut self, list: &Node<'_>, implied: (&str, &str)) {
        for (key, value) in list.entries() {
            let cause = match &key[..] {
                "items" if value.is_list() || value.is_null() => {
                    for item in value.items() {
                        self.value(item, implied);
                    }
                    continue;
                }
                "apiVersion" | "kind" | "metadata" => continue,
                "items" => format!("items: {}", value.type_mismatch("a list")),
                _ => format!("{}: unknown field; a List has `items`", printable(key)),
            };
            self.malformed(value, cause, &intent::words_of(value));
        }
    }

    fn misnamed(&mut self, meant: &'static ManifestKind, node: &Node<'_>, kind: &str) {
        let field = if kind == meant.name {
            "apiVersion"
        } else {
            "kind"
        };
        let cause = match node.text_at(&[field]) {
            Some(text) => format!("\"{}\" is not a supported {field}", printable(text)),
            None => format!("`{field}` is required"),
        };
        let (api_version, kind) = (meant.api_version(), meant.name);
        let fix = format!("write `apiVersion: {api_version}` and `kind: {kind}`");
        let mut errors = Findings::new(node);
        errors.add(node.get(field).unwrap_or(node), &cause, &fix);
        self.reject(meant, node, errors);
    }

    fn unsupported(&mut self, node: &Node<'_>, api_version: &str, kind: &str, is_policy: bool) {
        let text = |field: &str| printable(node.text_at(&["metadata", field]).unwrap_or_default());
        let name = ObjectName {
            namespace: text("namespace").into(),
            name: text("name").into(),
        };
        let object = ObjectRef::new(&printable(api_version), &printable(kind), name);
        let cause = format!("{} of {} is not supported", object.kind, object.api_version);
        let (effect, fix) = if is_policy {
            (
                "the policy is not enforced",
                "rewrite it as a NetworkPolicy or a ClusterNetworkPolicy",
            )
        } else {
            ("the object is ignored", "rewrite it as an EndpointSlice")
        };
        let mut findings = Findings::new(node);
        let reason = if kind == viaduct_model::egress::KIND {
            NotEnforced::egress_turned_off()
        } else if ManifestKind::named(kind).is_some_and(ManifestKind::is_cilium) {
            NotEnforced::cilium_turned_off()
        } else {
            let fix = fix.to_owned();
            NotEnforced { cause, fix }
        };
        findings.add(node.get("kind").unwrap_or(node), &reason.cause, &reason.fix);
        self.warn(&object, findings, effect, is_policy);
    }

    fn reject(&mut self, kind: &'static ManifestKind, node: &Node<'_>, errors: Findings<'_>) {
        self.reading.rejections.push(RejectedObject {
            intent: ObjectIntent::from_object(kind, node),
            findings: errors.all,
        });
    }

    fn warn(
        &mut self,
        object: &ObjectRef,
        findings: Findings<'_>,
        effect: &'static str,
        is_policy: bool,
    ) {
        let warnings = findings.all.into_iter().map(|finding| Warning {
            object: object.clone(),
            finding,
            effect,
            is_policy,
        });
        self.reading.warnings.extend(warnings);
    }

    fn object(&mut self, kind: &'static ManifestKind, node: &Node<'_>, api_version: &str) {
        if kind.name == "Pod" && self.node.is_some_and(|own| !is_pod_needed(node, own)) {
            return;
        }
        let mut errors = Findings::new(node);
        if self.validates() {
            let hosts = matches!(self.mode, ReadMode::Validate(it) if it.contains(&HostPolicies));
            validate(kind, node, hosts, &mut errors);
        }
        let name = node.text_at(&["metadata", "name"]);
        if name.is_none() && errors.all.is_empty() {
            let metadata = node.get("metadata").unwrap_or(node);
            errors.add(metadata, "`metadata.name` is required", "add a name");
        }
        let mut converted = Findings::new(node);
        if errors.all.is_empty()
            && let Err(error) = (kind.add)(node, &mut converted, &mut self.reading.store.cluster)
        {
            errors.add_by_id(
                error.node.unwrap_or(node.id()),
                &error.cause,
                "correct the value",
            );
        }
        let Some(name) = name.filter(|_| errors.all.is_empty()) else {
            return self.reject(kind, node, errors);
        };
        let namespace = node
            .text_at(&["metadata", "namespace"])
            .unwrap_or("default");
        let name = ObjectName {
            namespace: if kind.namespaced { namespace } else { "" }.into(),
            name: name.into(),
        };
        if kind.name == SERVICE.name {
            self.service(&name, node);
        }
        let earlier = self
            .reading
            .store
            .lines
            .insert((kind.name, name.clone()), node.line);
        if self.validates() {
            let object = kind.reference(name);
            self.warn(
                &object,
                converted,
                "the value is converted",
                kind.is_policy(),
            );
            self.warn_about(kind, node, &object, earlier);
        }
        if matches!(self.mode, ReadMode::Check) && (kind.is_policy() || kind.is_cilium()) {
            let json = to_json(node, api_version, kind.name);
            self.reading.policies.extend(json);
        }
    }

    /// Records a Service's selector and IP families. They are used later to generate the Service's
    /// EndpointSlices and to assign its ClusterIP.
    fn service(&mut self, name: &ObjectName, node: &Node<'_>) {
        let store = &mut self.reading.store;
        let service = decode::<ServiceObject>(node, &mut Findings::new(node)).ok();
        store.selectors.remove(name);
        let selecting = service.as_ref().and_then(ServiceSelector::read);
        store
            .selectors
            .extend(selecting.map(|it| (name.clone(), it)));
        store.unassigned.remove(name);
        store
            .unassigned
            .extend(RequestedFamilies::read(node).map(|it| (name.clone(), it)));
    }

    /// Adds the warnings for an object that was accepted. If the object replaces an earlier
    /// definition in the file, `earlier` is the line of that definition.
    fn warn_about(
        &mut self,
        kind: &ManifestKind,
        node: &Node<'_>,
        object: &ObjectRef,
        earlier: Option<usize>,
    ) {
        let findings = || Findings::new(node);
        if kind.is_policy() || kind.is_cilium() {
            let mut replaced = findings();
            if let Some(line) = earlier.filter(|_| !self.lists()) {
                replaced.add(
                    node,
                    &format!("also defined at line {line}"),
                    "rename one of them",
                );
            }
            self.warn(
                object,
                replaced,
                "the earlier definition is not enforced",
                true,
            );
            return;
        }
        let (mut unknown, mut duplicates, mut node_ports) = (findings(), findings(), findings());
        fields::check(node, kind.name, &mut unknown);
        self.warn(object, unknown, "the field is ignored", false);
        duplicates.duplicates(node);
        self.warn(object, duplicates, "the last value is used", false);
        // An API server assigns NodePorts.
        let is_service = kind.name == SERVICE.name && !self.lists();
        if is_service && node.text_at(&["spec", "type"]) == Some("NodePort") {
            let ports = node
                .at(&["spec", "ports"])
                .map(Node::items)
                .unwrap_or_default();
            for port in ports.iter().filter(|it| it.get("nodePort").is_none()) {
                node_ports.add(port, "`nodePort` is not set", "add `nodePort`");
            }
        }
        self.warn(object, node_ports, "the port has no NodePort", false);
        if kind.name == SERVICE.name {
            let mut quoted = findings();
            quoted_target_ports(node, &mut quoted);
            self.warn(object, quoted, NO_TARGET, false);
        }
    }
}

/// Reports each `targetPort` that is a number in quotes. A string refers to a port by name, and a
/// port's name needs a letter. A Service without a selector does not use `targetPort`.
fn quoted_target_ports(service: &Node<'_>, findings: &mut Findings<'_>) {
    let spec = service
        .get("spec")
        .filter(|it| it.get("selector").is_some());
    let ports = spec.map(|it| it.items_of("ports")).unwrap_or_default();
    for target in ports.iter().filter_map(|it| it.get("targetPort")) {
        if let Some(number) = target.string().and_then(|it| it.parse::<u32>().ok()) {
            let cause = format!("\"{number}\" in quotes is a port name, which no port can have");
            findings.add(target, &cause, &format!("write `targetPort: {number}`"));
        }
    }
}

/// Converts an object to JSON, with the `apiVersion` and `kind` that its list may only imply.
fn to_json(node: &Node<'_>, api_version: &str, kind: &str) -> Option<serde_json::Value> {
    let mut json = decode::<serde_json::Value>(node, &mut Findings::new(node)).ok()?;
    (json["apiVersion"], json["kind"]) = (api_version.into(), kind.into());
    Some(json)
}

/// Reports the mistakes that cause an object to be rejected, other than decoding errors.
fn validate(kind: &ManifestKind, node: &Node<'_>, hosts: bool, errors: &mut Findings<'_>) {
    if kind.is_cilium() {
        cilium::validate(kind, node, hosts, errors);
    } else if kind.is_policy() {
        errors.duplicates(node);
        let schema = if kind.namespaced {
            policy_schema::NETWORK_POLICY
        } else {
            policy_schema::CLUSTER_POLICY
        };
        schema.check(node, errors);
    } else if kind.name == SERVICE.name
        && let Some(spec) = node.get("spec")
    {
        let is_valid = |it: &str| matches!(it, "" | "None") || it.parse::<IpAddr>().is_ok();
        for address in spec
            .items_of("clusterIPs")
            .iter()
            .chain(spec.get("clusterIP"))
        {
            if !address.text().is_some_and(is_valid) {
                errors.wrong_type(address, "an IP address or None");
            }
        }
    }
}

/// Identifies the kind of a policy from the fields of its `spec`, for use when `kind` is missing or
/// badly misspelt.
fn policy_by_shape(node: &Node<'_>) -> Option<&'static ManifestKind> {
    let spec = node.get("spec")?;
    if spec.get("tier").is_some() && spec.get("subject").is_some() {
        return Some(CLUSTER_POLICY);
    }
    let has_policy_fields = spec.entries().iter().any(|it| is_policy_field(&it.0));
    has_policy_fields.then_some(NETWORK_POLICY)
}
