//! Checks the other plugins in the CNI chain. A plugin receives only its own configuration, so this
//! module reads the configuration files in `/etc/cni/net.d`. Like `cnitool`, it uses the directory
//! in `NETCONFPATH` instead if that variable is set.

use std::path::PathBuf;
use std::{env, fs};

use serde_json::Value;
use viaduct_cni::protocol::{Bandwidth, CniError, code};

/// Fails if the CNI network configuration called `name` chains a `bandwidth` plugin that may shape
/// this container. That plugin would not see the pod's packets, so its limit would be skipped.
/// `requested` has the limits that the runtime passed to this plugin.
pub(crate) fn check(name: &str, requested: Option<Bandwidth>) -> Result<(), CniError> {
    let directory =
        env::var_os("NETCONFPATH").map_or_else(|| "/etc/cni/net.d".into(), PathBuf::from);
    let files = fs::read_dir(directory).into_iter().flatten().flatten();
    let lists = files.filter_map(|file| serde_json::from_slice(&fs::read(file.path()).ok()?).ok());
    let mut ours = lists.filter(|list: &Value| list["name"] == name);
    let is_limited = requested.is_some_and(|it| it.ingress_rate > 0 || it.egress_rate > 0);
    if !ours.any(|list| may_shape(&list, is_limited)) {
        return Ok(());
    }
    let text = format!(
        "the CNI configuration {name} chains the `bandwidth` plugin, which would not see these \
         containers' packets: remove it, and give viaduct-cni the capability \"bandwidth\""
    );
    Err(CniError::new(code::INVALID_CONFIGURATION, text))
}

/// Returns whether a `bandwidth` plugin in a chain with Viaduct's may get a limit, from the runtime
/// or from its own keys. Without one, it changes nothing.
fn may_shape(list: &Value, is_limited: bool) -> bool {
    let Some(viaduct) = plugins(list, "viaduct-cni").next() else {
        return false;
    };
    // The runtime tells only the plugins that have the capability.
    let may_be_limited = is_limited || viaduct["capabilities"]["bandwidth"] != true;
    plugins(list, "bandwidth").any(|plugin| {
        let mut keys = plugin.as_object().into_iter().flat_map(|it| it.keys());
        may_be_limited || keys.any(|it| !matches!(it.as_str(), "type" | "name" | "capabilities"))
    })
}

fn plugins<'a>(list: &'a Value, kind: &'a str) -> impl Iterator<Item = &'a Value> {
    let all = list["plugins"].as_array().into_iter().flatten();
    all.filter(move |it| it["type"] == kind)
}
