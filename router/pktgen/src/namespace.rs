//! Runs code in other network namespaces. The network namespace is a per-thread setting, so each
//! call runs on a thread of its own.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow};
use nix::ifaddrs::getifaddrs;
use nix::sched::{CloneFlags, setns};
use viaduct_encap::MacAddr;

use crate::sys;
use crate::traffic::SendInterface;

/// The directory in which `ip netns` keeps named namespaces.
const NETNS_DIR: &str = "/run/netns";

/// A reference to a network namespace. The default is the process's own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PktgenNetns(Option<PathBuf>);

impl PktgenNetns {
    /// Refers to a namespace by `ip netns` name, or by path if `name` contains a slash. `None`
    /// means the process's own namespace.
    pub fn new(name: Option<&str>) -> Self {
        Self(name.map(|name| {
            if name.contains('/') {
                PathBuf::from(name)
            } else {
                Path::new(NETNS_DIR).join(name)
            }
        }))
    }

    /// Moves the current thread into the namespace.
    ///
    /// # Errors
    /// Fails if the namespace does not exist or cannot be entered.
    pub fn enter(&self) -> anyhow::Result<()> {
        let Some(path) = &self.0 else {
            return Ok(());
        };
        let namespace = File::open(path)
            .with_context(|| format!("no network namespace at {}", path.display()))?;
        setns(namespace, CloneFlags::CLONE_NEWNET)
            .with_context(|| format!("cannot enter the network namespace {}", path.display()))
    }

    /// Runs `work` on a new thread inside the namespace, and returns its result.
    ///
    /// # Errors
    /// Fails if the namespace cannot be entered, or if `work` fails or panics.
    pub fn with<R: Send>(
        &self,
        work: impl FnOnce() -> anyhow::Result<R> + Send,
    ) -> anyhow::Result<R> {
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                self.enter()?;
                work()
            });
            thread
                .join()
                .map_err(|_| anyhow!("a thread has panicked"))?
        })
    }
}

/// Looks up an interface's index, MAC, addresses and MTU in the current thread's namespace.
pub(crate) fn interface(name: &str) -> anyhow::Result<SendInterface> {
    let missing = || anyhow!("there is no interface {name} in its network namespace");
    let ifindex = nix::net::if_::if_nametoindex(name).map_err(|_| missing())?;
    let addresses: Vec<_> = getifaddrs()
        .context("cannot list addresses")?
        .filter(|a| a.interface_name == name)
        .filter_map(|a| a.address)
        .collect();
    let mac = addresses
        .iter()
        .find_map(|a| a.as_link_addr().and_then(nix::sys::socket::LinkAddr::addr));
    let v4 = addresses.iter().filter_map(|a| a.as_sockaddr_in());
    let v6 = addresses.iter().filter_map(|a| a.as_sockaddr_in6());
    let v6 = v6.filter(|a| !a.ip().is_unicast_link_local());
    Ok(SendInterface {
        name: name.to_owned(),
        ifindex,
        mac: MacAddr(mac.ok_or_else(missing)?),
        addresses: v4
            .map(|a| a.ip().into())
            .chain(v6.map(|a| a.ip().into()))
            .collect(),
        mtu: sys::mtu(name).with_context(|| format!("cannot read the MTU of {name}"))?,
    })
}
