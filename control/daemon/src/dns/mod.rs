//! Starts the node-local DNS server, and maintains the dedicated interface that holds its
//! addresses.

pub(crate) mod heartbeat;

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Context;
use tokio::sync::watch;
use tokio::time::sleep;
use viaduct_config::{Config, DnsConfig, NetworkConfig};
use viaduct_dns::{DnsOptions, DnsServer, DnsServerStatus, Name, StaticHost, StubZone, Upstreams};
use viaduct_fib::DNS_HEARTBEAT;
use viaduct_kubernetes::ClusterState;
use viaduct_netlink::Kernel;
use viaduct_reconciler::{ensure_server_interface, remove_server_interface};

use self::heartbeat::Heartbeat;
use crate::kubernetes::dns_service::{PORT, overlay_addresses};

/// The interval between checks that the server has its addresses and responds.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the agent, while shutting down, keeps serving the DNS queries that it has already
/// received.
pub(crate) const DRAIN: Duration = Duration::from_millis(500);
/// The file that lists the upstream resolvers if none are configured.
const RESOLV_CONF: &str = "/etc/resolv.conf";

/// The node-local DNS server and the state of its interface.
pub(crate) struct NodeLocalDns {
    node: String,
    addresses: Vec<IpAddr>,
    pub(crate) server: DnsServer,
    heartbeat: Arc<Heartbeat>,
    /// The error from the last attempt to configure the interface, if it failed.
    problem: Mutex<Option<String>>,
    serving: watch::Sender<Vec<IpAddr>>,
}

/// Starts the DNS server if it is configured. Otherwise removes the DNS server's interface, if a
/// previous run of the agent has left one behind.
pub(crate) async fn start(
    config: &Config,
    kernel: &Kernel,
    cluster: Option<watch::Receiver<ClusterState>>,
) -> anyhow::Result<Option<Arc<NodeLocalDns>>> {
    let (Some(dns), Some(cluster)) = (&config.dns, cluster) else {
        remove_server_interface(kernel).await?;
        return Ok(None);
    };
    let options = options(dns, config.networks.first())?;
    let heartbeat = Arc::new(Heartbeat::new(DNS_HEARTBEAT));
    let (sender, states) = (Arc::clone(&heartbeat), cluster.clone());
    let beat = Box::new(move |_| {
        // Until the cluster's objects are loaded, the fallback servers know more names.
        let synced = states.borrow().synced;
        sender.beat(synced);
    });
    let server = DnsServer::start(options, cluster, beat);
    let server = server.context("cannot start the DNS server")?;
    let dns = NodeLocalDns {
        node: config.node.name.clone(),
        addresses: dns.listen.clone(),
        server,
        heartbeat,
        problem: Mutex::default(),
        serving: watch::Sender::default(),
    };
    dns.reconcile(kernel).await;
    Ok(Some(Arc::new(dns)))
}

fn options(dns: &DnsConfig, network: Option<&NetworkConfig>) -> anyhow::Result<DnsOptions> {
    let name = |text: &str| {
        let name = Name::from_ascii(format!("{text}."));
        name.with_context(|| format!("{text:?} is not a valid DNS name"))
    };
    let stubs = dns.stubs.iter().map(|stub| {
        Ok(StubZone {
            zone: name(&stub.zone)?,
            servers: stub.servers.clone(),
        })
    });
    let hosts = dns.hosts.iter().map(|host| {
        Ok(StaticHost {
            name: name(&host.name)?,
            addresses: host.addresses.clone(),
        })
    });
    Ok(DnsOptions {
        zone: name(&dns.zone)?,
        listen: dns
            .listen
            .iter()
            .map(|it| SocketAddr::new(*it, PORT))
            .collect(),
        failover: overlay_addresses(network, PORT),
        cluster_prefixes: network
            .map(|it| it.cluster_prefixes.clone())
            .unwrap_or_default(),
        upstreams: match &dns.upstreams[..] {
            [] => Upstreams::File(RESOLV_CONF.into()),
            servers => Upstreams::Servers(servers.to_vec()),
        },
        stubs: stubs.collect::<anyhow::Result<_>>()?,
        hosts: hosts.collect::<anyhow::Result<_>>()?,
    })
}

/// Returns a watch channel that lists the addresses at which the DNS server responds. The list is
/// empty if there is no server.
pub(crate) fn serving_addresses(dns: Option<&NodeLocalDns>) -> watch::Receiver<Vec<IpAddr>> {
    dns.map_or_else(
        || watch::channel(Vec::new()).1,
        |dns| dns.serving.subscribe(),
    )
}

/// Removes the DNS server's interface and its addresses. Logs a failure.
pub(crate) async fn remove(kernel: &Kernel) {
    if let Err(error) = remove_server_interface(kernel).await {
        tracing::warn!("cannot remove the DNS server's interface: {error}");
    }
}

/// Directs new queries to the fallback servers at shutdown, and waits for pending queries.
///
/// The nftables rules of the `kube-dns` Service stay as they are. Changing its backends would
/// delete the conntrack entries of queries in flight.
pub(crate) async fn fail_over(dns: Option<&NodeLocalDns>) {
    if let Some(dns) = dns {
        dns.heartbeat.stop();
        sleep(DRAIN).await;
    }
}

impl NodeLocalDns {
    /// Periodically restores the DNS server's interface, and publishes the addresses at which the
    /// server responds.
    pub(crate) async fn maintain(&self, kernel: &Kernel) -> Infallible {
        loop {
            sleep(CHECK_INTERVAL).await;
            self.reconcile(kernel).await;
        }
    }

    async fn reconcile(&self, kernel: &Kernel) {
        let kept = ensure_server_interface(kernel, &self.node, &self.addresses).await;
        // After a netlink error the last list stays in use.
        if let Ok(local) = kernel.all_addresses().await {
            let local = local.iter().map(|it| it.address.addr());
            self.server.set_local_addresses(local.collect());
        }
        let problem = kept.err().map(|error| error.to_string());
        let answering = match &problem {
            None => self.server.listening_addresses(),
            Some(_) => Vec::new(),
        };
        let known = &mut *self.problem.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(problem) = problem.as_ref().filter(|it| known.as_ref() != Some(it)) {
            tracing::error!("cannot assign the addresses of this node's DNS server: {problem}");
        }
        *known = problem;
        self.serving.send_if_modified(|before| {
            let changed = *before != answering;
            *before = answering;
            changed
        });
    }

    /// Returns the server's status, including any problem with its interface.
    pub(crate) fn status(&self) -> DnsServerStatus {
        let mut status = self.server.status();
        let problem = self.problem.lock().unwrap_or_else(PoisonError::into_inner);
        status.problems.extend(problem.clone());
        status.problems.extend(self.heartbeat.problem());
        status
    }
}
