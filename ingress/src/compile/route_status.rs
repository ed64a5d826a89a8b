//! Builds the statuses of Gateway API routes.

use serde_json::json;
use viaduct_kubernetes::GatewayWriteTarget;
use viaduct_model::{ObjectName, ParentReference, ParentStatus};

use super::conditions::{ConditionsBuilder, is_ours};
use super::references::Rejection;
use super::{Compilation, GATEWAY_CONTROLLER};

/// The result of attaching a route, from which the route's status is built.
pub(super) struct RouteOutcome<'a> {
    pub(super) kind: GatewayWriteTarget,
    pub(super) name: &'a ObjectName,
    pub(super) generation: i64,
    /// The route's existing status entries, of all controllers.
    pub(super) current: &'a [ParentStatus],
    /// The parents that this controller manages, each with its reason for rejecting the route.
    pub(super) parents: Vec<(&'a ParentReference, Option<Rejection>)>,
    /// The error for the first backend reference that cannot be resolved.
    pub(super) unresolved: Option<Rejection>,
    /// The error of the first unsupported rule, if the route also has a supported rule.
    pub(super) dropped_rule: Option<String>,
}

impl Compilation<'_> {
    /// Queues a write of the route's status, unless the status is up to date.
    pub(super) fn update_route_status(&mut self, route: &RouteOutcome<'_>) {
        let current = route.current;
        let mut ours = Vec::new();
        for (parent, rejection) in &route.parents {
            let parent: &ParentReference = parent;
            let known = current
                .iter()
                .find(|it| is_ours(it) && it.parent_ref == *parent);
            let known = known.map_or(&[][..], |it| &it.conditions);
            let mut conditions =
                ConditionsBuilder::new(known, route.generation, self.rewrites_wording)
                    .true_unless("Accepted", rejection.as_ref())
                    .true_unless("ResolvedRefs", route.unresolved.as_ref());
            if let Some(why) = &route.dropped_rule {
                let text = format!("Dropped Rule: {why}; its requests fail");
                conditions = conditions.set("PartiallyInvalid", true, "UnsupportedValue", &text);
            }
            ours.push(ParentStatus {
                parent_ref: parent.clone(),
                controller_name: GATEWAY_CONTROLLER.to_owned(),
                conditions: conditions.build(),
            });
        }
        if !current.iter().filter(|it| is_ours(it)).eq(&ours) {
            let others = current.iter().filter(|it| !is_ours(it)).cloned();
            let parents: Vec<ParentStatus> = others.chain(ours).collect();
            self.queue_status(route.kind, route.name, json!({ "parents": parents }));
        }
    }
}
