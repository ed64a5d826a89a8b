//! `NODE.bgp`: this node's peers, and the addresses that it announces to each.
//!
//! The next agent resumes these routes even if it is not ready, or has no objects.
//! `viaduct cleanup` withdraws them without the configuration. The file has the paths of passwords,
//! not the passwords.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use viaduct_bgp::{Attributes, Peer, Routes, flush_stale_routes};
use viaduct_config::RuntimeConfig;
use viaduct_reconciler::NetnsId;
use viaduct_router::set_tcp_md5_key;

use crate::util::files::replace;

const EFFECT: &str = "the routes expire after the restart time";

#[derive(Serialize, Deserialize)]
enum PeerFile {
    #[serde(rename = "v1")]
    V1 {
        boot_id: String,
        peers: Vec<Announced>,
    },
}

/// A peer, and the addresses that it routes to this node.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Announced {
    pub(super) peer: Peer,
    /// Sorted and aggregated, so that a pool's consecutive addresses take a few entries.
    pub(super) prefixes: Vec<IpNet>,
    /// The exact routes, grouped by their attributes. Older releases omit and ignore them.
    #[serde(default)]
    routes: Vec<(Arc<Attributes>, Vec<IpNet>)>,
}

impl Announced {
    pub(super) fn new(peer: &Peer, routes: &Routes) -> Self {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (prefix, attributes) in routes {
            groups
                .entry(Arc::clone(attributes))
                .or_default()
                .push(*prefix);
        }
        Self {
            peer: peer.clone(),
            routes: groups.into_iter().collect(),
            prefixes: IpNet::aggregate(&routes.keys().copied().collect()),
        }
    }

    /// Returns the stored routes that `prefixes` still covers.
    pub(super) fn routes(&self) -> Routes {
        let groups = self.routes.iter();
        let all = groups.flat_map(|(attributes, prefixes)| {
            prefixes.iter().map(move |it| (*it, Arc::clone(attributes)))
        });
        all.filter(|(prefix, _)| self.covers(prefix)).collect()
    }

    pub(super) fn covers(&self, prefix: &IpNet) -> bool {
        let end = self.prefixes.partition_point(|it| it <= prefix);
        self.prefixes[..end]
            .last()
            .is_some_and(|it| it.contains(prefix))
    }
}

fn boot_id() -> String {
    NetnsId::in_current_boot(0).boot
}

pub(crate) fn path(runtime: &RuntimeConfig, node: &str) -> PathBuf {
    runtime.directory.join(format!("{node}.bgp"))
}

/// Reads the peers. The prefixes of another boot are dropped: the kernel does not forward them.
pub(super) fn load(runtime: &RuntimeConfig, node: &str) -> Result<Vec<Announced>, String> {
    let path = path(runtime, node);
    match fs::read(&path).and_then(|it| Ok(serde_json::from_slice(&it)?)) {
        Ok(PeerFile::V1 {
            boot_id: stored,
            mut peers,
        }) => {
            if stored != boot_id() {
                for peer in &mut peers {
                    peer.prefixes.clear();
                }
            }
            Ok(peers)
        }
        Err(why) if why.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(why) => Err(format!(
            "cannot read the BGP peers in {}: {why}; {EFFECT}",
            path.display()
        )),
    }
}

/// Stores the peers. Removes the file if there are none.
pub(super) fn store(
    runtime: &RuntimeConfig,
    node: &str,
    peers: &[Announced],
) -> Result<(), String> {
    let path = path(runtime, node);
    let stored = if !peers.is_empty() {
        let file = PeerFile::V1 {
            boot_id: boot_id(),
            peers: peers.to_vec(),
        };
        let json = serde_json::to_vec(&file).map_err(io::Error::from);
        json.and_then(|it| replace(&path, &it, 0o600))
    } else if path.exists() {
        fs::remove_file(&path)
    } else {
        Ok(())
    };
    stored.map_err(|why| format!("cannot update {}: {why}", path.display()))
}

/// Makes a peer without a session remove this node's stale routes. Returns a warning on failure.
pub(super) async fn flush(peer: Peer) -> Option<String> {
    // Without graceful restart, the routes have ended with the session.
    peer.restart_time?;
    let address = peer.address.ip();
    let why = flush_stale_routes(peer, set_tcp_md5_key).await.err()?;
    Some(format!(
        "cannot withdraw the BGP routes from {address}: {why}; {EFFECT}"
    ))
}

/// Makes the stored peers remove the stopped agent's routes, and removes the file. Returns a
/// warning for each failure.
pub(crate) async fn withdraw(runtime: &RuntimeConfig, node: &str) -> Vec<String> {
    let mut warnings = match load(runtime, node) {
        Ok(peers) => {
            let tasks: JoinSet<_> = peers.into_iter().map(|it| flush(it.peer)).collect();
            tasks.join_all().await.into_iter().flatten().collect()
        }
        Err(why) => vec![why],
    };
    warnings.extend(store(runtime, node, &[]).err());
    warnings
}
