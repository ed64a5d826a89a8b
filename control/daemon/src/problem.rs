//! One problem of this node, with its remedy.

use viaduct_api::problem::Problem;

/// The maximum number of pods, routes or nodes that a problem lists by name. Any further ones are only
/// counted.
pub(crate) const MAX_NAMED: usize = 5;

/// A problem on this node. It holds the [`Problem`] that `viaduct status` reports, and a key that
/// identifies the problem in Kubernetes Events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeProblem {
    pub(crate) subject: Subject,
    /// A one-sentence description of the problem.
    pub(crate) text: String,
    /// The suggested fix: a command, or a change to make.
    pub(crate) fix: Option<String>,
    /// Whether the problem makes the node not ready.
    pub(crate) not_ready: bool,
    /// The Kubernetes object at fault, as `Kind namespace/name`.
    pub(crate) object: Option<String>,
    /// The path of the field that causes the problem, within the Kubernetes object at fault.
    pub(crate) field: Option<String>,
    /// The effect that the problem has on the Kubernetes object at fault.
    pub(crate) effect: Option<String>,
    /// A stable key that identifies the problem even when its text changes. If `None`, the text
    /// itself identifies the problem.
    pub(crate) key: Option<String>,
}

impl NodeProblem {
    /// Creates a problem that makes the node not ready.
    pub(crate) fn serious(subject: Subject, text: String, fix: Option<String>) -> Self {
        Self {
            subject,
            text,
            fix,
            not_ready: true,
            object: None,
            field: None,
            effect: None,
            key: None,
        }
    }

    /// Creates a problem that leaves the node ready.
    pub(crate) fn minor(subject: Subject, text: String, fix: Option<String>) -> Self {
        Self {
            not_ready: false,
            ..Self::serious(subject, text, fix)
        }
    }

    /// Sets a stable key that identifies the problem. Use this if the problem's text contains
    /// numbers that change.
    pub(crate) fn with_key(self, key: String) -> Self {
        Self {
            key: Some(key),
            ..self
        }
    }
}

impl From<viaduct_model::Problem> for NodeProblem {
    fn from(problem: viaduct_model::Problem) -> Self {
        let text = problem.to_string();
        Self {
            object: Some(problem.object.to_string()),
            field: Some(problem.field).filter(|it| !it.is_empty()),
            effect: Some(problem.effect),
            ..Self::minor(Subject::Object, text, Some(problem.fix))
        }
    }
}

impl From<NodeProblem> for Problem {
    fn from(problem: NodeProblem) -> Self {
        Self {
            subject: problem.subject.name().to_owned(),
            text: problem.text,
            fix: problem.fix,
            not_ready: problem.not_ready,
            object: problem.object,
            field: problem.field,
            effect: problem.effect,
        }
    }
}

macro_rules! subjects {
    ($($variant:ident: $name:literal, local = $is_local:literal;)*) => {
        /// The component that a problem affects.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Subject { $($variant),* }

        impl Subject {
            pub(crate) const ALL: &[Self] = &[$(Self::$variant),*];

            /// Returns the name in JSON and in metric labels.
            pub(crate) const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name),* }
            }

            /// Checks whether only this node has such a problem, so that it publishes an Event.
            pub(crate) const fn is_local(self) -> bool {
                match self { $(Self::$variant => $is_local),* }
            }
        }
    };
}

subjects! {
    Bgp: "bgp", local = false;
    Dns: "dns", local = true;
    Encryption: "encryption", local = false;
    Entry: "entry", local = true;
    Gossip: "gossip", local = false;
    Kernel: "kernel", local = true;
    Kubernetes: "kubernetes", local = false;
    Metrics: "metrics", local = true;
    Object: "object", local = false;
    Pod: "pod", local = true;
    Prefix: "prefix", local = true;
    Route: "route", local = false;
    Service: "service", local = false;
    StatusPage: "status_page", local = true;
    Underlay: "underlay", local = true;
    Worker: "worker", local = true;
}

/// Combines several failures of the same kind into a single problem. Each failure is a pair of a
/// description and a fix. Returns `None` if there are no failures.
pub(crate) fn summarize(
    subject: Subject,
    what: &str,
    total: usize,
    failures: impl Iterator<Item = (String, String)>,
) -> Option<NodeProblem> {
    let (texts, fixes): (Vec<_>, Vec<_>) = failures.unzip();
    if texts.is_empty() {
        return None;
    }
    let more = if texts.len() > MAX_NAMED { "; ..." } else { "" };
    let named = &texts[..texts.len().min(MAX_NAMED)];
    let text = format!(
        "{} of {total} {what}: {}{more}",
        texts.len(),
        named.join("; ")
    );
    // List each distinct fix once.
    let mut different: Vec<String> = Vec::new();
    for fix in fixes.into_iter().take(MAX_NAMED) {
        if !different.contains(&fix) {
            different.push(fix);
        }
    }
    let fix = Some(different.join("; "));
    Some(NodeProblem::minor(subject, text, fix).with_key(what.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn similar_failures_merge_into_one_problem_with_all_fixes() {
        let pod = |name: &str, fix: &str| (format!("{name}: it is down"), fix.to_owned());
        let none = std::iter::empty();
        assert_eq!(summarize(Subject::Pod, "pods are down", 3, none), None);
        let down = [
            pod("a", "set it up"),
            pod("b", "wait"),
            pod("c", "set it up"),
        ];
        let problem = summarize(Subject::Pod, "pods are down", 5, down.into_iter()).expect("one");
        assert_eq!(
            problem.text,
            "3 of 5 pods are down: a: it is down; b: it is down; c: it is down"
        );
        assert_eq!(problem.fix.as_deref(), Some("set it up; wait"));
        let many = (0..=MAX_NAMED).map(|it| pod(&it.to_string(), "wait"));
        let problem = summarize(Subject::Pod, "pods are down", 9, many).expect("one");
        assert!(problem.text.ends_with("4: it is down; ..."), "{problem:?}");
        assert_eq!(problem.fix.as_deref(), Some("wait"));
    }
}
