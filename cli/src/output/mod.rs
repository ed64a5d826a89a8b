//! Renders the agent's replies as text, with one module per subject.
//!
//! `table` lays out columns, and `print` writes to standard output and standard error.

mod cluster;
mod connectivity;
mod dns;
mod doctor;
mod drops;
mod encryption;
mod explain;
mod flows;
mod ingress;
mod interfaces;
pub(crate) mod json;
mod keys;
mod migrate;
mod peers;
mod policy_check;
mod policy_why;
pub(crate) mod print;
mod routes;
mod services;
mod status;
mod table;

pub(crate) use self::cluster::{
    cluster_doctor_text, cluster_drops_text, cluster_flows_text, cluster_peers_text,
    cluster_status_text, unresponsive_nodes_text,
};
pub(crate) use self::connectivity::connectivity_text;
pub(crate) use self::doctor::doctor_text;
pub(crate) use self::drops::drops_text;
pub(crate) use self::explain::{explain_both_text, explain_text};
pub(crate) use self::flows::{
    endpoint_text, flow_line, flows_text, packet_line, unknown_text, verdict_text,
};
pub(crate) use self::ingress::{explained_url_text, ingress_routes_text};
pub(crate) use self::interfaces::interfaces_text;
pub(crate) use self::keys::keys_text;
pub(crate) use self::migrate::migration_text;
pub(crate) use self::peers::peers_text;
pub(crate) use self::policy_check::{policy_check_text, traffic_check_text};
pub(crate) use self::policy_why::policy_why_text;
pub(crate) use self::routes::routes_text;
pub(crate) use self::services::services_text;
pub(crate) use self::status::status_text;
