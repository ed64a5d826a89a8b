//! Lists objects of every kind, each with the mistakes that the reader finds in it.

use serde_json::Value;
use viaduct_model::{NotEnforced, ObjectName, ObjectRef, Problem};

use super::file::suggests_policy;
use super::kinds::{KindMatch, classify};
use super::reader::{self, ListEntry, MalformedContent, ParsedManifest, ReadMode};
use super::text;

/// The objects of a cluster or of manifest files, including kinds that Viaduct does not read.
#[derive(Debug, Default)]
pub struct Inventory {
    /// The path that was read, or the URL of the API server.
    pub source: String,
    /// The objects, in the order in which they were read.
    pub objects: Vec<ListedObject>,
    /// The files, documents and kinds that could not be read, each with the reason.
    pub unread: Vec<String>,
    /// The files and documents that were skipped, each with the reason.
    pub skipped: Vec<String>,
}

/// An object of an [`Inventory`].
#[derive(Debug)]
pub struct ListedObject {
    /// The object's kind and name.
    pub reference: ObjectRef,
    /// `FILE:LINE`, if the object comes from a file.
    pub location: Option<String>,
    /// The whole object.
    pub json: Value,
    /// Whether Viaduct reads this kind and accepts the object.
    pub is_accepted: bool,
    /// The reasons why the object is rejected, or why a policy of its kind is not enforced.
    pub refusals: Vec<Problem>,
    /// The mistakes despite which the object is accepted.
    pub warnings: Vec<Problem>,
}

/// Returns whether Viaduct reads this version of a kind.
pub(crate) fn is_decoded(api_version: &str, kind: &str) -> bool {
    matches!(classify(api_version, kind), KindMatch::Known(_))
}

/// Returns whether Viaduct reads this kind, or reports it as unsupported.
pub(crate) fn is_recognised(api_version: &str, kind: &str) -> bool {
    !matches!(classify(api_version, kind), KindMatch::Other)
}

impl Inventory {
    /// Validates and adds the objects in the content of the file `path`.
    pub(crate) fn add_file(&mut self, path: &str, bytes: &[u8]) {
        let mode = ReadMode::List { validates: true };
        let mut reading = reader::read(&text::decode(bytes), None, mode);
        let name = path.rsplit('/').next().unwrap_or(path);
        for damage in &reading.damage {
            let error = &damage.error;
            let location = format!("{path}:{}", error.line);
            if damage.content == MalformedContent::Unrecognised && !suggests_policy(name) {
                self.skipped
                    .push(format!("{location}: not a Kubernetes object"));
            } else {
                self.unread.push(format!("{location}: {}", error.cause));
            }
        }
        self.add(&mut reading, Some(path));
    }

    /// Adds an object from an API server.
    pub(crate) fn add_served(&mut self, object: &Value) {
        let mode = ReadMode::List { validates: false };
        let mut reading = reader::read(&object.to_string(), None, mode);
        let (kind, name) = (&object["kind"], &object["metadata"]["name"]);
        let damage = reading.damage.iter();
        (self.unread).extend(damage.map(|it| format!("{kind} {name}: {}", it.error.cause)));
        self.add(&mut reading, None);
    }

    fn add(&mut self, reading: &mut ParsedManifest, path: Option<&str>) {
        let entries = std::mem::take(&mut reading.listed).into_iter();
        let objects = entries.map(|entry| listed_object(entry, reading, path));
        let is_object =
            |it: &ListedObject| !it.reference.kind.is_empty() || !it.refusals.is_empty();
        self.objects.extend(objects.filter(is_object));
    }
}

fn listed_object(entry: ListEntry, reading: &ParsedManifest, path: Option<&str>) -> ListedObject {
    let json = entry.json;
    let text = |pointer: &str| match json.pointer(pointer) {
        Some(Value::String(text)) => text.clone(),
        None | Some(Value::Null) => String::new(),
        Some(other) => other.to_string(),
    };
    let (api_version, kind) = (text("/apiVersion"), text("/kind"));
    let class = classify(&api_version, &kind);
    let namespace = match (class, text("/metadata/namespace")) {
        (KindMatch::Known(kind), _) if !kind.namespaced => String::new(),
        (KindMatch::Known(_), namespace) if namespace.is_empty() => "default".to_owned(),
        (_, namespace) => namespace,
    };
    let name = ObjectName {
        namespace: namespace.into(),
        name: text("/metadata/name").into(),
    };
    let reference = ObjectRef::new(&api_version, &kind, name);
    let file = path.unwrap_or_default();
    let rejections = reading.rejections[entry.rejections].iter();
    let rejections = (rejections.flat_map(|it| &it.findings))
        .map(|it| it.problem(file, reference.clone(), "the object is rejected"));
    let warnings = (reading.warnings[entry.warnings].iter())
        .map(|it| it.finding.problem(file, reference.clone(), it.effect));
    let (mut refusals, warnings): (Vec<_>, Vec<_>) =
        warnings.partition(|it| it.effect == NotEnforced::EFFECT);
    refusals.extend(rejections);
    ListedObject {
        is_accepted: matches!(class, KindMatch::Known(_)) && refusals.is_empty(),
        location: path.map(|path| format!("{path}:{}", entry.line)),
        reference,
        json,
        refusals,
        warnings,
    }
}
