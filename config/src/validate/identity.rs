//! Validates the `namespace` and `labels` keys of `[[pods]]`.

use std::collections::BTreeMap;
use std::ops::Range;

use toml::Spanned;

use crate::model::{KubernetesConfig, PodIdentityConfig};
use crate::raw::Text;
use crate::source::ErrorCollector;

/// The maximum total size of a pod's labels in bytes, including a length byte for each key and
/// value. The limit exists because gossip sends all labels of a pod in one datagram.
const MAX_LABEL_BYTES: usize = 700;

/// Validates a pod's namespace and labels. Returns `None` if the pod's configuration sets neither.
pub(super) fn identity(
    namespace: Option<&Text>,
    labels: Option<&Spanned<BTreeMap<String, String>>>,
    kubernetes: Option<&KubernetesConfig>,
    problems: &mut ErrorCollector<'_>,
) -> Option<PodIdentityConfig> {
    let at = namespace.map(Spanned::span).or(labels.map(Spanned::span))?;
    if matches!(kubernetes, Some(KubernetesConfig::Servers { .. })) {
        let message =
            "pod namespaces and labels come from the API server; remove `namespace` and `labels`";
        problems.report(&at, message.to_owned());
    }
    if let Some(name) = namespace.filter(|it| !is_valid_segment(it.get_ref(), false)) {
        let message = format!(
            "{:?} is not a namespace name: use 1 to 63 lower-case letters, digits and hyphens, \
             like shop",
            name.get_ref()
        );
        problems.report(&name.span(), message);
    }
    if let Some(labels) = labels {
        check_labels(labels, &labels.span(), problems);
    }
    Some(PodIdentityConfig {
        namespace: namespace.map_or("default", |it| it.get_ref()).to_owned(),
        labels: labels.map(|it| it.get_ref().clone()).unwrap_or_default(),
    })
}

fn check_labels(
    labels: &Spanned<BTreeMap<String, String>>,
    at: &Range<usize>,
    problems: &mut ErrorCollector<'_>,
) {
    let labels = labels.get_ref();
    for (key, value) in labels {
        let (prefix, name) = key.split_once('/').unwrap_or(("any", key));
        let prefixed =
            prefix.len() <= 253 && prefix.split('.').all(|it| is_valid_segment(it, false));
        if !prefixed
            || !is_valid_segment(name, true)
            || !(value.is_empty() || is_valid_segment(value, true))
        {
            let message = format!(
                "{key:?} = {value:?} is not a Kubernetes label: use up to 63 letters, digits, \
                 `-`, `_` and `.`, with a letter or digit at each end, like app = \"web\""
            );
            problems.report(at, message);
        }
    }
    let bytes: usize = labels
        .iter()
        .map(|(key, value)| key.len() + value.len() + 2)
        .sum();
    if bytes > MAX_LABEL_BYTES {
        let message = format!(
            "these labels total {bytes} bytes, but only {MAX_LABEL_BYTES} fit in a gossip \
             datagram; use fewer labels"
        );
        problems.report(at, message);
    }
}

/// Validates `text` by one of two sets of rules. If `label` is `false`, returns whether `text` is a
/// valid DNS label. If `label` is `true`, returns whether `text` is a valid name or value of a
/// Kubernetes label (Kubernetes, "Object Names and IDs", "Labels and Selectors").
fn is_valid_segment(text: &str, label: bool) -> bool {
    let plain =
        |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || label && c.is_ascii_uppercase();
    let sign = |c: u8| plain(c) || c == b'-' || label && (c == b'_' || c == b'.');
    let ends = [text.bytes().next(), text.bytes().last()];
    text.len() <= 63 && text.bytes().all(sign) && ends.iter().all(|c| c.is_some_and(plain))
}

#[cfg(test)]
mod tests {
    use crate::model::Config;

    /// Builds a test configuration and returns its validation errors. `kubernetes` is the text of
    /// the `[kubernetes]` table, and `keys` holds additional TOML lines for a pod.
    fn errors_for(kubernetes: &str, keys: &str) -> String {
        let text = format!(
            "[node]\nname = 'a'\n[underlay]\ninterface = 'eth0'\n[kubernetes]\n{kubernetes}\n\
             [[networks]]\nname = 'default'\nvni = 1\npod_prefixes = ['10.244.1.0/24']\ncluster_prefixes = ['10.244.0.0/16']\n\
             [[pods]]\ninterface = 'veth-web'\naddresses = ['10.244.1.2']\n{keys}\n"
        );
        Config::parse(&text, "test").map_or_else(|errors| errors.to_string(), |_| String::new())
    }

    #[test]
    fn pod_namespace_and_labels_are_validated() {
        let files = "manifests = '/etc/manifests'";
        for keys in [
            "namespace = 'shop'",
            "labels = { app = 'web', 'app.kubernetes.io/part-of' = 'Shop_1', empty = '' }",
        ] {
            assert_eq!(errors_for(files, keys), "");
            let why = errors_for("servers = ['https://192.0.2.1:6443']", keys);
            assert!(why.contains("come from the API server"), "{why}");
        }
        let long = format!(
            "labels = {{ {} }}",
            ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"]
                .map(|it| format!("{it} = '{}'", "x".repeat(63)))
                .join(", ")
        );
        for (keys, expected) in [
            ("namespace = 'Shop'", "is not a namespace name"),
            ("namespace = ''", "is not a namespace name"),
            ("labels = { app = '-web' }", "is not a Kubernetes label"),
            (
                "labels = { 'Example/app' = 'web' }",
                "is not a Kubernetes label",
            ),
            ("labels = { '' = 'web' }", "is not a Kubernetes label"),
            (&long, "these labels total 792 bytes"),
        ] {
            let why = errors_for(files, keys);
            assert!(why.contains(expected), "{keys}: {why}");
        }
    }
}
