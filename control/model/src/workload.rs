//! Derives a pod's workload from the names and labels that Kubernetes' controllers give their pods.
//! Unlike `ownerReferences`, that needs no ReplicaSet or Job, which may be deleted with the pod.

use crate::selector::Labels;

/// The label that every pod of a Job has.
pub const JOB_NAME_LABEL: &str = "job-name";
/// The labels that identify an application, the most telling first.
pub const APP_LABELS: [&str; 4] = [
    "app",
    "k8s-app",
    "app.kubernetes.io/name",
    "app.kubernetes.io/component",
];
/// The length of the random suffix of a generated name.
const SUFFIX_LEN: usize = 5;

/// Returns whether a controller sets this label per revision or per run.
pub fn is_revision_label(key: &str) -> bool {
    key.ends_with("-hash")
        || key.starts_with("batch.kubernetes.io/")
        || ["pod-template-generation", "controller-uid", JOB_NAME_LABEL].contains(&key)
}

/// Returns whether a workload's pods, present and future, can be expected to share this label.
pub fn is_stable_label(key: &str) -> bool {
    !is_revision_label(key)
        && !key.starts_with("topology.kubernetes.io/")
        && ![
            "statefulset.kubernetes.io/pod-name",
            "apps.kubernetes.io/pod-index",
        ]
        .contains(&key)
}

/// Returns the kind and the name of a pod's workload. A pod without a known controller is its own.
pub fn workload_of<'a>(pod: &'a str, labels: &'a Labels) -> (&'static str, &'a str) {
    // The API server truncates a long prefix, and then appends the suffix.
    let prefix = pod.get(..pod.len().saturating_sub(SUFFIX_LEN));
    let prefix = prefix.unwrap_or(pod).trim_end_matches('-');
    let label = |key: &str| labels.get(key).map(String::as_str);
    let workload = if let Some(job) = label(JOB_NAME_LABEL) {
        // A CronJob appends the scheduled time, in minutes since 1970.
        match job.rsplit_once('-') {
            Some((name, time)) if time.len() == 8 && time.parse::<u32>().is_ok() => {
                ("CronJob", name)
            }
            _ => ("Job", job),
        }
    } else if let Some(hash) = label("pod-template-hash").or(label("rollouts-pod-template-hash")) {
        let parts = prefix.rsplit_once('-').filter(|it| hash.starts_with(it.1));
        ("Deployment", parts.map_or(prefix, |it| it.0))
    } else if label("statefulset.kubernetes.io/pod-name").is_some() {
        ("StatefulSet", pod.rsplit_once('-').map_or(pod, |it| it.0))
    } else if label("pod-template-generation").is_some() {
        ("DaemonSet", prefix)
    } else {
        ("Pod", pod)
    };
    if workload.1.is_empty() {
        ("Pod", pod)
    } else {
        workload
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_controller_is_recognised() {
        for line in [
            "my-web-7d9f8b6c5-x2x4z pod-template-hash=7d9f8b6c5 Deployment my-web",
            "truncated-7d9x2x4z pod-template-hash=7d9f8b6c5 Deployment truncated",
            "db-12 statefulset.kubernetes.io/pod-name=db-12 StatefulSet db",
            "log-agent-x2x4z pod-template-generation=3 DaemonSet log-agent",
            "report-29979360-x2x4z job-name=report-29979360 CronJob report",
            "migrate-2-x2x4z job-name=migrate-2 Job migrate-2",
            "debug-1 run=debug Pod debug-1",
            "é pod-template-hash=1 Pod é",
        ] {
            let words: Vec<_> = line.split([' ', '=']).collect();
            let labels = Labels::from([(words[1].to_owned(), words[2].to_owned())]);
            assert_eq!(workload_of(words[0], &labels), (words[3], words[4]));
        }
    }
}
