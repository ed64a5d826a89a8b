//! Checks the other plugins in the CNI chain. A plugin receives only its own configuration, so this
//! module reads the configuration files in `/etc/cni/net.d`. Like `cnitool`, it uses the directory
//! in `NETCONFPATH` instead if that variable is set.

use std::path::PathBuf;
use std::{env, fs};

use serde_json::Value;
use viaduct_cni::protocol::{CniError, code};

/// Fails if the CNI network configuration called `name` includes the `bandwidth` plugin in its
/// plugin chain. That plugin cannot work with Viaduct, because it would not see the pod's packets.
pub(crate) fn check(name: &str) -> Result<(), CniError> {
    let directory =
        env::var_os("NETCONFPATH").map_or_else(|| "/etc/cni/net.d".into(), PathBuf::from);
    let files = fs::read_dir(directory).into_iter().flatten().flatten();
    let lists = files.filter_map(|file| serde_json::from_slice(&fs::read(file.path()).ok()?).ok());
    let mut ours = lists.filter(|list: &Value| list["name"] == name);
    if !ours.any(|list| has_plugin(&list, "viaduct-cni") && has_plugin(&list, "bandwidth")) {
        return Ok(());
    }
    let text = format!(
        "the CNI configuration {name} chains the `bandwidth` plugin, which would not see these \
         containers' packets: remove it, and give viaduct-cni the capability \"bandwidth\""
    );
    Err(CniError::new(code::INVALID_CONFIGURATION, text))
}

fn has_plugin(list: &Value, plugin: &str) -> bool {
    let mut plugins = list["plugins"].as_array().into_iter().flatten();
    plugins.any(|it| it["type"] == plugin)
}
