//! Tests of the commands that check and explain a node.

mod audit;
mod bugreport;
mod check;
mod check_kubernetes;
mod check_manifests;
mod check_migrate;
mod check_migrate_settings;
mod commands;
mod doctor;
mod domain_names;
pub(crate) mod explain;
mod explain_external;
mod kubectl;
mod name_escaping;
mod rule_drops;
