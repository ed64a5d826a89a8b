//! Tests of the agent's life cycle: start, reload, failure and cleanup.

mod agent_down;
mod cleanup;
mod config_errors;
mod control_socket;
mod failover;
mod health;
mod interface_binding;
mod live_updates;
mod logs;
mod readiness;
mod reload;
mod start;
mod state_recovery;
mod storage_problems;
