//! Connects a container's network namespace to the host with a veth pair, and configures the
//! container's end.
//!
//! The agent adds the gateways and routes of the host end, as for any pod interface.

mod interface;

use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};

use ipnet::IpNet;
use nix::sched::{CloneFlags, setns};
use tokio::sync::oneshot;
use viaduct_config::Endpoint;
use viaduct_encap::MacAddr;
use viaduct_netlink::{Kernel, KernelError, LinkInfo};

pub(super) use self::interface::{gateway, remove};

/// The settings of a container's veth pair that are not part of its [`Endpoint`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct VethOptions {
    /// The `ifalias` of the host end.
    pub(super) alias: String,
    /// The MAC of the host end.
    pub(super) host_mac: MacAddr,
    /// The interface name inside the container.
    pub(super) name: String,
    /// The MTU, in bytes.
    pub(super) mtu: u32,
    /// The number of queues, unless it is the default.
    pub(super) queues: Option<u32>,
    /// The GSO and GRO limit of both ends, unless it is the default.
    pub(super) offload_limit: Option<u32>,
    /// The prefixes to route through this interface if the container's default route uses another
    /// interface.
    pub(super) prefixes: Vec<IpNet>,
}

/// A route in a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ContainerRoute {
    /// The destination prefix.
    pub(super) destination: IpNet,
    /// The gateway address.
    pub(super) gateway: IpAddr,
}

/// An error from creating or checking a container's interface.
#[derive(Debug, thiserror::Error)]
pub(super) enum ContainerError {
    /// The container's network namespace cannot be entered.
    #[error("cannot enter the container's network namespace: {0}")]
    Namespace(#[source] io::Error),
    /// The given namespace is the host's network namespace.
    #[error("the container's network namespace is the host's: there is nothing to connect")]
    HostNamespace,
    /// The container already has an interface with this name.
    #[error("the container has an interface {0} already: choose another name, or remove it first")]
    Exists(String),
    /// The host already has an interface with the name of the host end.
    #[error("the host already has an interface {0}, left by another attachment: remove it")]
    HostExists(String),
    /// A netlink request failed.
    #[error("{0}")]
    Kernel(#[from] KernelError),
    /// The container's interface differs from its expected configuration.
    #[error("{0}")]
    Mismatch(String),
}

/// Creates a container's veth pair and brings it up. The container's end of the pair gets the
/// endpoint's MAC and IP addresses, with each address assigned as a /32 or /128. The endpoint must
/// have a MAC. Returns the routes that were added. The addresses and routes are usable immediately.
///
/// # Errors
/// Fails if the namespace cannot be entered, a name is taken or a netlink request fails. A partly
/// configured pair is removed.
pub(super) async fn connect(
    endpoint: Endpoint,
    veth: VethOptions,
    namespace: OwnedFd,
) -> Result<Vec<ContainerRoute>, ContainerError> {
    run_in_netns(namespace, async move |ends| {
        let routes = interface::create(&ends, &endpoint, &veth).await?;
        // Any pod can move to AF_XDP mode while it runs.
        if let Err(error) = viaduct_router::disable_tx_vlan_offload(&veth.name) {
            tracing::warn!(%error, "cannot turn off a new pod's VLAN offload");
        }
        Ok(routes)
    })
    .await
}

/// Checks that the container's interface `name` is up and still has its addresses and routes.
///
/// # Errors
/// Returns the first mismatch, or the error that prevented the check.
pub(super) async fn check(
    name: String,
    addresses: Vec<IpAddr>,
    routes: Vec<ContainerRoute>,
    namespace: OwnedFd,
) -> Result<(), ContainerError> {
    run_in_netns(namespace, async move |ends| {
        interface::check(&ends.container, &name, &addresses, &routes).await
    })
    .await
}

/// Sets the MTU of the container's interface `name`, and of its host end.
///
/// # Errors
/// Fails if the namespace cannot be entered, or a netlink request fails.
pub(super) async fn set_mtu(
    name: String,
    host_end: LinkInfo,
    mtu: u32,
    namespace: OwnedFd,
) -> Result<(), ContainerError> {
    run_in_netns(namespace, async move |ends| {
        let link = ends.container.link_by_name(&name).await?;
        ends.container.set_mtu(&link, mtu).await?;
        Ok(ends.host.set_mtu(&host_end, mtu).await?)
    })
    .await
}

/// Netlink connections to the network namespaces of a container and of the host.
struct VethNamespaces {
    container: Kernel,
    host: Kernel,
    /// An open file for the host's network namespace.
    host_netns: File,
}

/// Runs `task` in a container's network namespace, and also gives the task access to the host's
/// namespace. The task runs on a dedicated thread that exits afterwards, so no thread is left in
/// the wrong namespace.
async fn run_in_netns<T: Send + 'static>(
    namespace: OwnedFd,
    task: impl AsyncFnOnce(VethNamespaces) -> Result<T, ContainerError> + Send + 'static,
) -> Result<T, ContainerError> {
    let (reply, response) = oneshot::channel();
    let work = move || {
        let home = File::open("/proc/thread-self/ns/net").map_err(ContainerError::Namespace)?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(ContainerError::Namespace)?;
        runtime.block_on(async {
            let host = Kernel::open()?;
            enter(&home, &namespace)?;
            let inside = Kernel::open()?;
            let ends = VethNamespaces {
                container: inside,
                host,
                host_netns: home,
            };
            task(ends).await
        })
    };
    let thread = std::thread::Builder::new().name("container".into());
    thread
        .spawn(move || drop(reply.send(work())))
        .map_err(ContainerError::Namespace)?;
    response.await.unwrap_or_else(|_| {
        let ended = io::Error::other("the thread that entered it has ended");
        Err(ContainerError::Namespace(ended))
    })
}

fn enter(host: &File, namespace: &OwnedFd) -> Result<(), ContainerError> {
    let number = |file: io::Result<File>| {
        let data = file.and_then(|file| file.metadata());
        data.map(|data| std::os::unix::fs::MetadataExt::ino(&data))
            .map_err(ContainerError::Namespace)
    };
    let theirs = namespace.try_clone().map(File::from);
    if number(theirs)? == number(host.try_clone())? {
        return Err(ContainerError::HostNamespace);
    }
    let entered = setns(namespace.as_fd(), CloneFlags::CLONE_NEWNET);
    entered.map_err(|error| ContainerError::Namespace(error.into()))
}
