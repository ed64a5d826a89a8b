//! The code that the `viaduct-cni` plugin shares with the agent. Start at [`protocol::CniRequest`],
//! the message that the plugin sends over the control socket. The plugin itself is in `main.rs`.

#![forbid(unsafe_code)]

pub mod hash;
pub mod protocol;
pub mod startup;
