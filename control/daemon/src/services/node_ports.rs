//! Hands the connections that the fast path opens for external clients (`router/bpf/services/nodeport.h`)
//! over to conntrack. Conntrack then NATs their fragments and ICMP errors, and the kernel fallback
//! can forward them.
//!
//! The fast path opens connections only under a short lease. If this task stops, new connections go
//! through the kernel.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;
use tokio::time::sleep;
use viaduct_config::{Config, ForwardingMode};
use viaduct_fib::FAST_PATH_SNAT_PORTS;
use viaduct_ir::Protocol;
use viaduct_netlink::{TcpPhase, delete_tcp_connection, insert_nat_connection, translated_tuples};
use viaduct_router::{MapGauge, NodePortConnection, NodePortTable};

use super::nat_offload::IpsecCheck;
use crate::datapath::shared_router::SharedRouter;

const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
/// A sweep reads the whole flow table, so the pause after it grows to this multiple of that time.
const PAUSE_FACTOR: u32 = 50;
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
pub(crate) async fn run(router: SharedRouter, config: &Config) -> Infallible {
    let table = router.lock().programs.node_ports.take();
    let Some(table) = table else {
        return pending().await;
    };
    // Direct server return handles the same frontends, and must keep their local backends' packets.
    let enabled = config.fast_node_ports && config.forwarding != ForwardingMode::Dsr;
    let mut task = Handover {
        table,
        listed_in: Duration::ZERO,
        scanned_at: None,
        ipsec: IpsecCheck::default(),
    };
    let gauge = MapGauge::new("node_port_flows", NodePortTable::CAPACITY);
    loop {
        let may_open = enabled && router.lock().may_open_node_ports();
        let delay = match task.sweep(may_open).await.inspect(|it| gauge.set(*it)) {
            Ok(0) if !enabled => break,
            Ok(_) => (task.listed_in * PAUSE_FACTOR).clamp(SWEEP_INTERVAL, LEASE / 2),
            Err(error) => {
                tracing::warn!(%error, "cannot maintain the fast NodePorts; new connections use the kernel");
                RETRY_DELAY
            }
        };
        sleep(delay).await;
    }
    if let Err(error) = task.table.unpin() {
        tracing::warn!(%error, "cannot remove the unused table of NodePort connections");
    }
    pending().await
}

struct Handover {
    table: NodePortTable,
    /// The time that the last sweep took to list the connections.
    listed_in: Duration,
    /// When the last successful scan of conntrack began.
    scanned_at: Option<Instant>,
    ipsec: IpsecCheck,
}

impl Handover {
    /// Handles the connections that are due, and renews the lease. Returns the number of
    /// connections that were in the table.
    async fn sweep(&mut self, may_open: bool) -> io::Result<usize> {
        let started = Instant::now();
        let connections = spawn_blocking(self.table.lister()).await??;
        self.listed_in = started.elapsed();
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
        if may_open && result.is_ok() && !self.ipsec.may_encrypt() {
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
