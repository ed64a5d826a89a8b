//! Tells the fast path to which backends it may open external clients' connections
//! (`router/bpf/nodeport.h`), and hands those connections over to conntrack. Conntrack then NATs
//! their fragments and ICMP errors, and the kernel fallback can forward them.
//!
//! The fast path opens connections only under a short lease. If this task stops, new connections go
//! through the kernel.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::time::sleep;
use viaduct_agent::NetworkOptions;
use viaduct_config::ForwardingMode;
use viaduct_fib::{FAST_PATH_SNAT_PORTS, Protocol};
use viaduct_netlink::{TcpPhase, delete_tcp_connection, insert_nat_connection, translated_tuples};
use viaduct_router::{NodePortConnection, NodePortTable};

use super::nat_offload::IpsecCheck;
use crate::datapath::options::network_options;
use crate::datapath::shared_router::SharedRouter;
use crate::orchestrator::StateSnapshot;

const DNS_PORT: u16 = 53;
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);
const LEASE: Duration = Duration::from_secs(1);
/// The age at which an established connection is handed over.
const HANDOVER_AGE: Duration = Duration::from_secs(1);
/// The age at which an incomplete handshake is given up.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
/// The same while the table is more than half full, as during a scan.
const BUSY_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// The age at which an unanswered SYN is forgotten, so that its retry can get another backend.
const UNANSWERED_TIMEOUT: Duration = Duration::from_secs(5);
/// How often conntrack is listed, to find the source ports that are still in use.
const PORT_SCAN_INTERVAL: Duration = Duration::from_secs(120);
/// How long such a port stays reserved after a scan or a hand-over.
const PORT_HOLD: Duration = Duration::from_secs(300);
/// The pause after an error.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Runs the task. Without `fast_node_ports`, it only drains a previous agent's table.
pub(crate) async fn run(
    router: SharedRouter,
    mut states: watch::Receiver<StateSnapshot>,
) -> Infallible {
    let table = router.lock().take_node_port_table();
    let Some(table) = table else {
        return pending().await;
    };
    let desired = states.borrow().desired.clone();
    let (config, networks) = (desired.config(), network_options(desired.config()));
    // Direct server return handles the same frontends, and must keep their local backends' packets.
    let enabled = config.fast_node_ports && config.forwarding != ForwardingMode::Dsr;
    let mut task = Handover {
        table,
        scanned_at: None,
        repaired_at: Instant::now(),
        ipsec: IpsecCheck::default(),
    };
    states.mark_changed();
    loop {
        let may_open = enabled && router.lock().may_open_node_ports();
        let delay = match task.sweep(may_open).await {
            Ok(0) if !enabled => break,
            Ok(_) => SWEEP_INTERVAL,
            Err(error) => {
                tracing::warn!(%error, "cannot maintain the fast NodePorts; new connections use the kernel");
                RETRY_DELAY
            }
        };
        let mut next_sweep = pin!(sleep(delay));
        loop {
            tokio::select! {
                Ok(()) = states.changed() => {
                    let backends = states.borrow_and_update().remote_backends.clone();
                    (task.table.backends).set(&backends, |it| snat_address(networks.first()?, it));
                }
                () = &mut next_sweep => break,
            }
        }
    }
    if let Err(error) = task.table.unpin() {
        tracing::warn!(%error, "cannot remove the unused table of NodePort connections");
    }
    pending().await
}

/// Returns the address to which nftables SNATs connections to `backend`, if that is another node's
/// pod. Only nftables can tell a pod's port 53 from a node's DNS server, which it protects.
fn snat_address(network: &NetworkOptions, backend: SocketAddr) -> Option<IpAddr> {
    let [in_cluster, is_local] = [&network.cluster_prefixes, &network.pod_prefixes]
        .map(|prefixes| prefixes.iter().any(|it| it.contains(&backend.ip())));
    let own = network.overlay_address_for(backend.ip());
    own.filter(|_| in_cluster && !is_local && backend.port() != DNS_PORT)
}

struct Handover {
    table: NodePortTable,
    /// When the last successful scan of conntrack began.
    scanned_at: Option<Instant>,
    repaired_at: Instant,
    ipsec: IpsecCheck,
}

impl Handover {
    /// Handles the connections that are due, and renews the lease. Returns the number of
    /// connections that were in the table.
    async fn sweep(&mut self, may_open: bool) -> io::Result<usize> {
        let connections = self.table.list()?;
        self.table.recount(&connections)?;
        let mut result = Ok(connections.len());
        let timeout = if connections.len() > NodePortTable::CAPACITY / 2 {
            BUSY_HANDSHAKE_TIMEOUT
        } else {
            HANDSHAKE_TIMEOUT
        };
        for connection in connections.iter().filter(|it| is_due(it, timeout)) {
            if let Err(error) = self.hand_over(connection, timeout).await {
                result = Err(error);
            }
        }
        if self.repaired_at.elapsed() >= REPAIR_INTERVAL {
            self.table.backends.repair();
            self.repaired_at = Instant::now();
        }
        if let Some(problem) = self.table.backends.problem() {
            return Err(io::Error::other(problem));
        }
        if may_open && result.is_ok() && !self.ipsec.may_encrypt().await {
            self.hold_ports_in_conntrack().await?;
            self.table.renew_lease(LEASE)?;
        }
        result
    }

    /// Moves a connection to conntrack, or forgets it if it has failed.
    async fn hand_over(
        &mut self,
        listed: &NodePortConnection,
        handshake_timeout: Duration,
    ) -> io::Result<()> {
        let Some(connection) = self
            .table
            .refresh(listed)?
            .filter(|it| is_due(it, handshake_timeout))
        else {
            return Ok(());
        };
        let phase = match (connection.is_established(), connection.closed_ends()) {
            (false, _) => TcpPhase::Opening,
            (true, 0) => TcpPhase::Established,
            (true, 1) => TcpPhase::HalfClosed,
            (true, _) => TcpPhase::Closing,
        };
        if connection.is_reset() || (phase == TcpPhase::Opening && !connection.is_urgent()) {
            return self.table.remove(&connection).map(drop);
        }
        let (original, translated) = (connection.original(), connection.translated());
        self.table.hold_port(translated, PORT_HOLD)?;
        match insert_nat_connection(original, translated, phase).await {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                // Only a complete handshake proves that the existing entry is an earlier
                // connection's, and not that of the client's current one.
                if phase == TcpPhase::Opening {
                    return self.table.remove(&connection).map(drop);
                }
                delete_tcp_connection(original).await?;
                insert_nat_connection(original, translated, phase).await?;
            }
            result => result?,
        }
        if !self.table.remove(&connection)? {
            // The connection has closed meanwhile, so conntrack will never see its end.
            delete_tcp_connection(original).await?;
        }
        Ok(())
    }

    /// Reserves the source ports that conntrack's entries have in the fast path's range.
    async fn hold_ports_in_conntrack(&mut self) -> io::Result<()> {
        if (self.scanned_at).is_some_and(|at| at.elapsed() < PORT_SCAN_INTERVAL) {
            return Ok(());
        }
        let started = Instant::now();
        let is_ours = |source: std::net::SocketAddr| FAST_PATH_SNAT_PORTS.contains(&source.port());
        for tuple in translated_tuples(Protocol::Tcp, is_ours).await? {
            self.table.hold_port(tuple, PORT_HOLD)?;
        }
        self.scanned_at = Some(started);
        Ok(())
    }
}

fn is_due(connection: &NodePortConnection, handshake_timeout: Duration) -> bool {
    let limit = if connection.is_established() {
        HANDOVER_AGE
    } else if connection.is_answered() {
        handshake_timeout
    } else {
        handshake_timeout.min(UNANSWERED_TIMEOUT)
    };
    connection.is_reset() || connection.is_urgent() || connection.age() >= limit
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_other_nodes_pods_are_fast_backends() {
        let config = viaduct_config::Config::parse(
            "node.name = 'a'\nunderlay.interface = 'eth0'\n[[networks]]\nname = 'default'\nvni = 1\n\
             pod_prefixes = ['10.244.1.0/24']\ncluster_prefixes = ['10.244.0.0/16']",
            "test",
        );
        let networks = network_options(&config.unwrap());
        let source = |backend: &str| snat_address(&networks[0], backend.parse().unwrap());
        assert_eq!(source("10.244.2.2:80"), Some([10, 244, 1, 0].into()));
        for backend in ["10.244.1.2:80", "192.0.2.2:80", "10.244.2.0:53"] {
            assert_eq!(source(backend), None, "{backend}");
        }
    }
}
