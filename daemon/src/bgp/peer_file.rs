//! `NODE.bgp`: the peers that keep this node's routes after the agent has stopped.
//!
//! `viaduct cleanup` needs the file, because it runs without the configuration and the node's
//! labels. The file has the paths of passwords, not the passwords.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use viaduct_bgp::{Peer, flush_stale_routes};
use viaduct_config::RuntimeConfig;
use viaduct_router::set_tcp_md5_key;

use crate::util::files::{replace, with_suffix};

#[derive(Serialize, Deserialize)]
enum PeerFile {
    #[serde(rename = "v1")]
    V1(Vec<Peer>),
}

fn path(runtime: &RuntimeConfig, node: &str) -> PathBuf {
    runtime.directory.join(format!("{node}.bgp"))
}

/// Stores the peers that have graceful restart. Removes the file if there are none.
pub(super) fn store(runtime: &RuntimeConfig, node: &str, peers: &[Peer]) -> Result<(), String> {
    let path = path(runtime, node);
    let peers: Vec<_> = peers
        .iter()
        .filter(|it| it.restart_time.is_some())
        .cloned()
        .collect();
    let stored = if !peers.is_empty() {
        let json = serde_json::to_vec(&PeerFile::V1(peers)).map_err(io::Error::from);
        json.and_then(|it| replace(&path, &with_suffix(&path, "new"), &it, 0o600))
    } else if path.exists() {
        fs::remove_file(&path)
    } else {
        Ok(())
    };
    stored.map_err(|why| format!("cannot update {}: {why}", path.display()))
}

/// Makes the stored peers remove the stopped agent's routes, and removes the file. Returns a
/// warning for each failure.
pub(crate) async fn withdraw(runtime: &RuntimeConfig, node: &str) -> Vec<String> {
    const EFFECT: &str = "the routes expire after the restart time";
    let path = path(runtime, node);
    let mut warnings = match fs::read(&path).and_then(|it| Ok(serde_json::from_slice(&it)?)) {
        Ok(PeerFile::V1(peers)) => {
            let flush = |peer: Peer| async move {
                let address = peer.address.ip();
                let why = flush_stale_routes(peer, set_tcp_md5_key).await.err()?;
                Some(format!(
                    "cannot withdraw the BGP routes from {address}: {why}; {EFFECT}"
                ))
            };
            let tasks: JoinSet<_> = peers.into_iter().map(flush).collect();
            tasks.join_all().await.into_iter().flatten().collect()
        }
        Err(why) if why.kind() == ErrorKind::NotFound => Vec::new(),
        Err(why) => vec![format!(
            "cannot read the BGP peers in {}: {why}; {EFFECT}",
            path.display()
        )],
    };
    warnings.extend(store(runtime, node, &[]).err());
    warnings
}
