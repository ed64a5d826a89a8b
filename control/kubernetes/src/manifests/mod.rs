//! Reads objects from manifest files, in place of an API server.
//!
//! | Step | Modules |
//! |---|---|
//! | Parse | `content`, `writes`, `text`, `yaml`, `tree` |
//! | Validate and decode | `reader`, `kinds`, `schema`, `policy_schema`, `fields`, `decode` |
//! | Fail closed | `file`, `intent`, `isolation`, `cilium`, `cache` |
//! | Merge | `directory`, `store`, `cluster_ips`, `service_claims`, `ip_families`, `endpoint_slices` |
//! | Report unread files | `skipped` |
//! | List for a migration | `listing` |
//!
//! A mistake affects only its own object. A rejected object keeps its last good version. Without
//! one, the pods that it may have protected are isolated.

mod cache;
mod cilium;
mod cluster_ips;
mod content;
mod decode;
mod directory;
mod endpoint_slices;
mod fields;
mod file;
mod intent;
mod ip_families;
mod isolation;
mod kinds;
mod listing;
mod policy_schema;
mod reader;
mod schema;
mod service_claims;
mod skipped;
mod stamp;
mod store;
mod text;
mod tree;
mod writes;
mod yaml;

use viaduct_model::{Cluster, NotEnforced, ObjectRef};

pub(crate) use self::content::read as read_file;
pub use self::directory::{ManifestConsumer, ManifestDirectory, Manifests};
pub(crate) use self::kinds::is_third_party;
pub use self::listing::{Inventory, ListedObject};
pub(crate) use self::listing::{is_decoded, is_recognised};
use self::reader::ReadMode;
pub(crate) use self::schema::{is_dns_label, is_subdomain};
pub(crate) use self::skipped::holds_objects;
use self::store::ManifestStore;
use self::tree::Finding;

/// Returns whether a problem with this effect is only a warning, which leaves the node healthy.
pub fn is_warning_effect(effect: &str) -> bool {
    [NotEnforced::EFFECT, skipped::NOT_READ, reader::NO_TARGET].contains(&effect)
}

/// The result of validating one manifest file.
#[derive(Debug)]
pub struct ManifestCheck {
    /// The error messages for rejected objects and for all mistakes in policies. Each message gives
    /// the file, the line and a suggested fix.
    pub errors: Vec<String>,
    /// The warnings about mistakes in objects that were accepted despite them. Mistakes in policies
    /// are not included.
    pub warnings: Vec<String>,
    /// The valid policies, as a manifest of JSON objects.
    pub policies: String,
}

impl ManifestCheck {
    /// Validates a file's content as the agent would. `path` is used in messages.
    pub fn of(path: &str, bytes: &[u8]) -> Self {
        let reading = reader::read(&text::decode(bytes), None, ReadMode::Check);
        let describe = |object: &ObjectRef, finding: &Finding| {
            let problem = finding.problem(path, object.clone(), &finding.fix);
            problem.to_string()
        };
        let (mut errors, mut warnings) = (Vec::new(), Vec::new());
        for error in reading.damage.iter().map(|it| &it.error) {
            errors.push(format!(
                "{path}:{}:{}: {}",
                error.line, error.column, error.cause
            ));
        }
        for refusal in &reading.rejections {
            let object = refusal.intent.reference();
            errors.extend(refusal.findings.iter().map(|it| describe(&object, it)));
        }
        for warning in &reading.warnings {
            let list = if warning.is_policy {
                &mut errors
            } else {
                &mut warnings
            };
            list.push(describe(&warning.object, &warning.finding));
        }
        let policies: Vec<_> = reading.policies.iter().map(ToString::to_string).collect();
        Self {
            errors,
            warnings,
            policies: policies.join("\n"),
        }
    }
}

/// Decodes a manifest without validating it, as if an API server had already accepted it. To
/// validate a manifest, use [`ManifestCheck`].
///
/// # Errors
/// Returns the first mistake that prevents decoding. The text starts with `:LINE:`.
pub fn decode_manifest(text: &str) -> Result<Cluster, String> {
    objects(text, None).map(|store| store.cluster)
}

/// Decodes a manifest like [`decode_manifest`]. If `node` is set, the Pods of all other nodes are
/// left out.
fn objects(text: &str, node: Option<&str>) -> Result<ManifestStore, String> {
    let reading = reader::read(text, node, ReadMode::Decode);
    if let Some(error) = reading.damage.first().map(|it| &it.error) {
        return Err(format!(":{}:{}: {}", error.line, error.column, error.cause));
    }
    match reading.rejections.iter().flat_map(|it| &it.findings).next() {
        Some(it) => Err(format!(":{}: {}: {}", it.line, it.field, it.cause)),
        None => Ok(reading.store),
    }
}

#[cfg(test)]
mod tests;
