//! Reports the agent's health to Kubernetes, to systemd and to external load balancers.

pub(crate) mod health_checks;
pub(crate) mod node_status;
pub(crate) mod systemd;
