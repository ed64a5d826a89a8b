//! Validates a Pod's annotation `viaduct/memif-ports`, and the equivalent CNI argument.

use viaduct_config::{Config, MemifPorts, MemifPortsError};
use viaduct_model::{MEMIF_ANNOTATION, ObjectName, ObjectRef, Pod, Problem};

/// The reason why a pod has no memif.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub(crate) cause: String,
    pub(crate) fix: &'static str,
}

impl Refusal {
    pub(crate) fn new(cause: impl Into<String>, fix: &'static str) -> Self {
        let cause = cause.into();
        Self { cause, fix }
    }

    /// Describes the refusal as a problem of the Pod `name`, whose object is `pod` if known.
    pub(crate) fn of_pod(self, name: &ObjectName, pod: Option<&Pod>) -> Problem {
        let annotation = pod.and_then(|it| it.memif_ports.as_ref());
        let field = annotation.map(|_| format!("metadata.annotations[{MEMIF_ANNOTATION}]"));
        Problem::new(
            ObjectRef::new("v1", "Pod", name.clone()).with_uid(pod.and_then(|it| it.uid.clone())),
            field.unwrap_or_default(),
            self.cause,
            "the pod has no memif",
            self.fix,
        )
    }
}

/// A refused request for memif.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MemifProblem {
    /// The annotation of this Pod.
    Annotation(ObjectName, Refusal),
    /// The key or CNI argument of the pod interface with this name.
    Interface(String, Refusal),
}

pub(crate) fn check_enabled(config: &Config) -> Result<(), Refusal> {
    if config.memif.enabled {
        return Ok(());
    }
    let fix = "set `enabled = true` in [memif] (chart value memif.enabled)";
    Err(Refusal::new("memif is off on this node", fix))
}

/// Validates a request for the ports in `text`, from a container in `namespace`. On a node of a
/// cluster, omitting the namespace does not evade the allow-list.
pub(crate) fn check_request(
    config: &Config,
    namespace: Option<&str>,
    text: &str,
) -> Result<MemifPorts, Refusal> {
    check_enabled(config)?;
    let is_exempt = namespace.is_none() && !config.has_api_servers();
    if !is_exempt && !config.memif.allows(namespace.unwrap_or_default()) {
        let fix =
            "add the pod's namespace to `namespaces` in [memif] (chart value memif.namespaces)";
        return Err(Refusal::new(
            "pods in this namespace may not use memif",
            fix,
        ));
    }
    let ports = text.parse::<MemifPorts>();
    ports.map_err(|error| Refusal::new(error.to_string(), MemifPortsError::FIX))
}

/// Validates a Pod's annotation. Returns `None` if the Pod has none, or is on another node.
pub(crate) fn check(
    config: &Config,
    name: &ObjectName,
    pod: &Pod,
) -> Option<Result<MemifPorts, Refusal>> {
    let text = pod.memif_ports.as_deref()?;
    pod.is_on(&config.node.name).then(|| {
        if pod.host_network {
            let fix = "turn `hostNetwork` off";
            return Err(Refusal::new("the pod uses the host's network", fix));
        }
        check_request(config, Some(&*name.namespace), text)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_containers_outside_kubernetes_are_exempt_from_the_allow_list() {
        let cluster = "[kubernetes]\nservers = ['https://192.0.2.1:6443']";
        for (enabled, more, namespace, allowed) in [
            (true, "", Some("voice"), true),
            (true, "", Some("shop"), false),
            (true, "", None, true),
            (true, cluster, None, false),
            (false, "", Some("voice"), false),
            (false, "", None, false),
        ] {
            let text = format!(
                "[memif]\nenabled = {enabled}\nnamespaces = ['voice']\n{more}\n[node]\nname = 'a'\n\
                 [underlay]\ninterface = 'eth0'\n[[networks]]\nname = 'default'\nvni = 1\n\
                 pod_prefixes = ['10.244.1.0/24']\ncluster_prefixes = ['10.244.0.0/16']\n"
            );
            let config = Config::parse(&text, "test").expect("valid");
            let result = check_request(&config, namespace, "udp:2152");
            assert_eq!(result.is_ok(), allowed, "{namespace:?} {text}");
        }
    }
}
