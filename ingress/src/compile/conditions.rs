//! Builds the statuses and conditions of Gateway API objects.

use std::net::IpAddr;

use serde_json::{Value, json};
use viaduct_kubernetes::GatewayWriteTarget;
use viaduct_model::{
    ClassStatus, Condition, GATEWAY_API, GatewayClass, GatewayStatus, ListenerSetStatus,
    ListenerStatus, ObjectName, ParentStatus, RouteKind, StatusAddress,
};

use super::frontend_tls::has_insecure_fallback;
use super::listeners::{GatewayState, ListenerOwner, ListenerState};
use super::ports::requested_addresses;
use super::references::Rejection;
use super::{Compilation, GATEWAY_CONTROLLER};

/// The `supportedFeatures` of the GatewayClass status, in sorted order.
const FEATURES: [&str; 46] = [
    "BackendTLSPolicy",
    "BackendTLSPolicySANValidation",
    "GRPCRoute",
    "GRPCRouteNamedRouteRule",
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayFrontendClientCertificateValidation",
    "GatewayFrontendClientCertificateValidationInsecureFallback",
    "GatewayHTTPListenerIsolation",
    "GatewayHTTPSListenerDetectMisdirectedRequests",
    "GatewayPort8080",
    "GatewayStaticAddresses",
    "HTTPRoute",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendProtocolH2C",
    "HTTPRouteBackendProtocolWebSocket",
    "HTTPRouteBackendRequestHeaderModification",
    "HTTPRouteBackendTimeout",
    "HTTPRouteCORS",
    "HTTPRouteDestinationPortMatching",
    "HTTPRouteHostRewrite",
    "HTTPRouteMethodMatching",
    "HTTPRouteNamedRouteRule",
    "HTTPRouteParentRefPort",
    "HTTPRoutePathRedirect",
    "HTTPRoutePathRewrite",
    "HTTPRoutePortRedirect",
    "HTTPRouteQueryParamMatching",
    "HTTPRouteRequestMirror",
    "HTTPRouteRequestMultipleMirrors",
    "HTTPRouteRequestPercentageMirror",
    "HTTPRouteRequestTimeout",
    "HTTPRouteResponseHeaderModification",
    "HTTPRouteRetry",
    "HTTPRouteRetryBackendTimeout",
    "HTTPRouteRetryConnectionError",
    "HTTPRouteSchemeRedirect",
    "ListenerSet",
    "ReferenceGrant",
    "TCPRoute",
    "TLSRoute",
    "TLSRouteModeMixed",
    "TLSRouteModeTerminate",
    "UDPRoute",
];

/// The condition of a Gateway that admits clients without a valid certificate.
const INSECURE_FRONTEND: &str = "InsecureFrontendValidationMode";

/// The condition types that this controller owns. Conditions of other types are preserved.
const OWNED_CONDITIONS: [&str; 7] = [
    INSECURE_FRONTEND,
    "Accepted",
    "Programmed",
    "ResolvedRefs",
    "Conflicted",
    "PartiallyInvalid",
    "OverlappingTLSConfig",
];

/// A builder for the status conditions of one object.
pub(super) struct ConditionsBuilder<'a> {
    current: &'a [Condition],
    generation: i64,
    rewrites_wording: bool,
    all: Vec<Condition>,
}

impl<'a> ConditionsBuilder<'a> {
    /// Creates an empty builder for an object's status conditions. `current` holds the object's
    /// existing conditions. If a new condition differs from an existing one only in its message,
    /// the builder keeps the existing message. Setting `rewrites_wording` makes the builder use the
    /// new message instead.
    pub(super) fn new(current: &'a [Condition], generation: i64, rewrites_wording: bool) -> Self {
        Self {
            current,
            generation,
            rewrites_wording,
            all: Vec::new(),
        }
    }

    /// Adds a condition with a reason code and a message. If the object already has this condition
    /// with the same status, the existing `lastTransitionTime` is kept.
    pub(super) fn set(
        mut self,
        condition_type: &str,
        is_true: bool,
        reason: &str,
        text: &str,
    ) -> Self {
        let status = if is_true { "True" } else { "False" };
        let mut known = self.current.iter();
        let known = known.find(|it| it.r#type == condition_type && it.status == status);
        let unchanged = known.filter(|it| {
            !self.rewrites_wording
                && it.reason == reason
                && it.observed_generation == self.generation
        });
        self.all.push(Condition {
            r#type: condition_type.to_owned(),
            status: status.to_owned(),
            reason: reason.to_owned(),
            message: unchanged.map_or(text, |it| &it.message).to_owned(),
            observed_generation: self.generation,
            last_transition_time: known.and_then(|it| it.last_transition_time.clone()),
        });
        self
    }

    /// Adds a condition whose status is `False` if there is a `rejection`. Otherwise the status is
    /// `True`, and `condition_type` is also used as the reason code.
    pub(super) fn true_unless(self, condition_type: &str, rejection: Option<&Rejection>) -> Self {
        match rejection {
            Some(rejection) => self.set(condition_type, false, rejection.reason, &rejection.text),
            None => self.set(condition_type, true, condition_type, ""),
        }
    }

    pub(super) fn build(mut self) -> Vec<Condition> {
        let others = self.current.iter();
        let others = others.filter(|it| !OWNED_CONDITIONS.contains(&&*it.r#type));
        self.all.extend(others.cloned());
        self.all
    }
}

impl Compilation<'_> {
    /// Queues a write that replaces the status of an object.
    pub(super) fn queue_status(
        &mut self,
        kind: GatewayWriteTarget,
        name: &ObjectName,
        status: Value,
    ) {
        self.output
            .pending_writes
            .insert((kind, name.clone()), status);
    }

    pub(super) fn update_class_status(&mut self, name: &str, class: &GatewayClass) {
        let parameters = class.spec.parameters_ref.as_ref();
        let text = "spec.parametersRef is not supported";
        let refused = parameters.map(|_| Rejection::new("InvalidParameters", text));
        let known = &class.status;
        let conditions =
            ConditionsBuilder::new(&known.conditions, class.generation, self.rewrites_wording);
        let status = ClassStatus {
            conditions: conditions.true_unless("Accepted", refused.as_ref()).build(),
            supported_features: FEATURES.iter().map(|it| json!({ "name": it })).collect(),
        };
        // Early Gateway API releases have no `supportedFeatures` field.
        let has_features = !self.rewrites_wording
            || known.supported_features == status.supported_features
            || known.supported_features.is_empty();
        if known.conditions != status.conditions || !has_features {
            let name = ObjectName {
                namespace: "".into(),
                name: name.into(),
            };
            self.queue_status(GatewayWriteTarget::GatewayClass, &name, json!(status));
        }
    }

    /// Returns the reason why a Gateway is not `Programmed`, if any.
    fn not_programmed_reason(&self, served: &GatewayState<'_>) -> Option<Rejection> {
        let gateway = served.gateway;
        let balanced = self.addresses(served);
        // Compare parsed addresses, because an IPv6 address has several spellings.
        let is_there = |it: &&str| it.parse().is_ok_and(|it: IpAddr| balanced.contains(&it));
        let wanted = requested_addresses(gateway).into_iter();
        let missing: Vec<_> = wanted.filter(|it| !is_there(it)).collect();
        if served.refused.is_some() {
            Some(Rejection::new("Invalid", "the Gateway is not accepted"))
        } else if !missing.is_empty() {
            let text = format!(
                "its Service has not been assigned {}",
                missing.join(" and ")
            );
            Some(Rejection::new("AddressNotUsable", text))
        } else if balanced.is_empty() {
            let text = "its Service has no address yet; see `kubectl describe service`";
            Some(Rejection::new("AddressNotAssigned", text))
        } else {
            None
        }
    }

    fn addresses(&self, served: &GatewayState<'_>) -> Vec<IpAddr> {
        let service = self.service(served);
        service.map_or_else(Vec::new, |it| it.balanced.clone())
    }

    pub(super) fn update_gateway_status(&mut self, served: &GatewayState<'_>) {
        let gateway = served.gateway;
        let unreached = self.not_programmed_reason(served);
        let conditions = ConditionsBuilder::new(
            &gateway.status.conditions,
            gateway.generation,
            self.rewrites_wording,
        );
        let own = || (served.listeners.iter()).filter(|it| it.owner == ListenerOwner::Gateway);
        let some_refused = own().any(|it| it.refused.is_some());
        let sets = served.sets.iter().filter(|it| it.refused.is_none()).count();
        let sets = if served.refused.is_some() { 0 } else { sets };
        // Earlier Gateway API releases have no `attachedListenerSets` field.
        let has_sets = gateway.spec.allowed_listeners.is_some()
            || gateway.status.attached_listener_sets.is_some();
        let mut conditions = match &served.refused {
            None if some_refused => {
                let text = "some of its listeners are not served";
                conditions.set("Accepted", true, "ListenersNotValid", text)
            }
            refused => conditions.true_unless("Accepted", refused.as_ref()),
        };
        if has_insecure_fallback(gateway) {
            let text = "clients without a valid certificate are admitted";
            conditions = conditions.set(INSECURE_FRONTEND, true, "ConfigurationChanged", text);
        }
        let status = GatewayStatus {
            addresses: (self.addresses(served).iter())
                .map(|it| StatusAddress {
                    r#type: "IPAddress".to_owned(),
                    value: it.to_string(),
                })
                .collect(),
            conditions: conditions
                .true_unless("Programmed", unreached.as_ref())
                .build(),
            listeners: own()
                .map(|it| {
                    let known = (&gateway.status.listeners[..], gateway.generation);
                    listener_status(served, it, known, self.rewrites_wording)
                })
                .collect(),
            attached_listener_sets: has_sets.then_some(sets),
        };
        if status != gateway.status {
            self.queue_status(GatewayWriteTarget::Gateway, served.name, json!(status));
        }
    }

    /// Updates the statuses of a Gateway's `ListenerSet`s.
    pub(super) fn update_listener_set_statuses(&mut self, served: &GatewayState<'_>) {
        let unreached = self.not_programmed_reason(served).map(|it| {
            let text = format!("the Gateway is not programmed: {}", it.text);
            Rejection::new("ParentNotProgrammed", text)
        });
        let parent = served.refused.as_ref();
        let parent =
            parent.map(|_| Rejection::new("ParentNotAccepted", "the Gateway is not accepted"));
        for set in &served.sets {
            let (known, generation) = (&set.object.status, set.object.generation);
            let own = served.listeners.iter();
            let own = own
                .filter(|it| it.owner == ListenerOwner::ListenerSet && it.owner_name == set.name);
            let own: Vec<_> = own.collect();
            let refused = parent.as_ref().or(set.refused.as_ref());
            let conditions =
                ConditionsBuilder::new(&known.conditions, generation, self.rewrites_wording);
            let conditions = if refused.is_none() && own.iter().any(|it| it.is_unusable()) {
                let text = "some of its listeners are not served";
                conditions.set("Accepted", true, "ListenersNotValid", text)
            } else {
                conditions.true_unless("Accepted", refused)
            };
            let mut open = own.iter().filter(|it| it.refused.is_none());
            let closed = open.find_map(|it| it.local_port.as_ref().err());
            let unready = refused.or(unreached.as_ref()).or(closed);
            let listeners = own.iter().map(|it| {
                let known = (&known.listeners[..], generation);
                listener_status(served, it, known, self.rewrites_wording)
            });
            let status = ListenerSetStatus {
                conditions: conditions.true_unless("Programmed", unready).build(),
                listeners: listeners.collect(),
            };
            if status != *known {
                self.queue_status(GatewayWriteTarget::ListenerSet, set.name, json!(status));
            }
        }
    }
}

/// Builds the status of a listener. `known` holds the existing listener statuses of the Gateway or
/// `ListenerSet` that defines the listener, and `generation` is that object's generation.
fn listener_status(
    served: &GatewayState<'_>,
    listener: &ListenerState<'_>,
    (known, generation): (&[ListenerStatus], i64),
    rewrites_wording: bool,
) -> ListenerStatus {
    let name = &listener.asked.name;
    let known = known.iter().find(|it| it.name == *name);
    let known = known.map_or(&[][..], |it| &it.conditions);
    let is_set = listener.owner == ListenerOwner::ListenerSet;
    let invalid = Rejection::new("Invalid", "it is not served");
    let unready = match &listener.local_port {
        // For a conflicted `ListenerSet` listener, the API requires the conflict reason in
        // `Programmed` too.
        _ if listener.conflicts && is_set => listener.refused.as_ref(),
        _ if served.refused.is_some() || listener.is_unusable() => Some(&invalid),
        Ok(_) => None,
        Err(refusal) => Some(refusal),
    };
    let conflict = match &listener.refused {
        Some(refusal) if listener.conflicts => refusal.reason,
        _ => "NoConflicts",
    };
    let conditions = ConditionsBuilder::new(known, generation, rewrites_wording)
        .true_unless("Accepted", listener.refused.as_ref())
        .true_unless("Programmed", unready)
        .true_unless("ResolvedRefs", listener.unresolved.as_ref())
        .set("Conflicted", listener.conflicts, conflict, "");
    ListenerStatus {
        name: name.clone(),
        supported_kinds: (listener.kinds.iter())
            .map(|it| RouteKind {
                group: Some(GATEWAY_API.to_owned()),
                kind: it.name().to_owned(),
            })
            .collect(),
        attached_routes: listener.routes.len(),
        conditions: conditions.build(),
    }
}

/// Returns whether this controller wrote the status entry.
pub(super) fn is_ours(status: &ParentStatus) -> bool {
    status.controller_name == GATEWAY_CONTROLLER
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_node_rewrites_messages() {
        let known = ConditionsBuilder::new(&[], 1, true);
        let known = known.set("Accepted", false, "Invalid", "as before").build();
        for (generation, reason, corrects, text) in [
            (1, "Invalid", true, "anew"),
            (1, "Invalid", false, "as before"),
            (1, "Other", false, "anew"),
            (2, "Invalid", false, "anew"),
        ] {
            let said = ConditionsBuilder::new(&known, generation, corrects);
            let said = said.set("Accepted", false, reason, "anew").build();
            assert_eq!(said[0].message, text, "{generation} {reason} {corrects}");
        }
    }
}
