//! Handles the requests on the control socket. `viaduct_api` defines the requests and replies.

mod changes;
mod dispatch;
pub(crate) mod handlers;
mod periodic;
