//! The ingress proxy: routes HTTP, TLS, TCP and UDP traffic from external clients to Services, as
//! configured by Ingress and Gateway API objects.
//!
//! Start at [`IngressProxy::serve`]. It watches the cluster and [compiles](compile) the objects
//! into an immutable [routing table](table). hyper implements HTTP. For each request, [`proxy`]
//! matches a rule, runs its filters, picks an endpoint from a [`backend`], and sends the request
//! over a connection from the [`upstream`] pool.

#![forbid(unsafe_code)]

mod annotated;
mod backend;
mod compile;
mod failure;
mod headers;
mod listeners;
mod matching;
mod proxy;
mod proxy_header;
mod report;
mod table;
mod telemetry;
mod tls;
mod transport;
mod upload;
mod upstream;
mod workers;

use std::collections::BTreeSet;
use std::future::pending;
use std::io;
use std::mem;
use std::net::IpAddr;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use ipnet::IpNet;
use jiff::Timestamp;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use tokio::sync::watch;
use tokio::time::{sleep, timeout_at};
use viaduct_api::ingress::{HttpRequest, ProblemReport, RequestOutcome, RouteReport};
use viaduct_config::IngressBehavior;
use viaduct_kubernetes::{ClusterState, EventProblem, GatewayUpdates};
use viaduct_model::{INGRESS_SERVICE, ObjectName, Problem};
use viaduct_process::access::Access;

use self::backend::external_name;
use self::backend::resolver::Resolver;
pub use self::compile::{CONTROLLER, GATEWAY_CONTROLLER};
use self::compile::{Claims, Compiled, TableCompiler};
use self::listeners::{ListenerContext, OpenPorts, bind, listen};
pub use self::report::check::check;
use self::report::explain;
use self::table::RoutingTable;
use self::telemetry::access::AccessLog;
use self::telemetry::metrics::ProxyMetrics;

/// How long the proxy keeps accepting connections after shutdown begins. The delay is needed
/// because new clients are still routed to the proxy for a short time.
const SHUTDOWN_DELAY: Duration = Duration::from_secs(3);
/// The interval between attempts to bind a port that could not be opened.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between checks for certificates that have expired or become valid.
const CERTIFICATE_CHECK: Duration = Duration::from_secs(5);
/// The interval between checks of the addresses of `ExternalName` backends.
const NAME_CHECK: Duration = Duration::from_secs(10);
/// The compile time that a burst of changes may use before rebuilds are throttled to half a CPU.
const REBUILD_BURST: Duration = Duration::from_millis(500);
/// How long requests in flight and the access log may take to finish after the listeners close.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The configuration and identity of a proxy process.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent settings")]
pub struct ProxyOptions {
    /// The Service in front of all proxy pods. The pods' `app.kubernetes.io/name` label has this
    /// Service's name as its value. The Services that are generated for Gateways are created in
    /// this Service's namespace.
    pub service: ObjectName,
    /// The name of the local node.
    pub node: String,
    /// The HTTP port for Ingresses, bound on all addresses.
    pub http: u16,
    /// The HTTPS port for Ingresses, bound on all addresses.
    pub https: u16,
    /// Whether plain HTTP requests are redirected to HTTPS if an Ingress lists their host under
    /// `tls`.
    pub redirect: bool,
    /// The source ranges of proxies whose forwarding headers, such as `X-Forwarded-For`, are
    /// trusted.
    pub trusted: Vec<IpNet>,
    /// The source ranges of load balancers whose connections start with a PROXY protocol header.
    pub proxy_protocol_sources: Vec<IpNet>,
    /// Whether backends also receive the `Forwarded` header.
    pub forwarded: bool,
    /// The maximum number of concurrent client connections.
    pub connections: usize,
    /// The client timeout. It limits three durations: the wait for a client's next request header,
    /// any pause during a body transfer, and the idle time of a UDP session.
    pub client_timeout: Duration,
    /// Whether to write an access log to standard output.
    pub log: bool,
    /// The settings of all Ingresses.
    pub behavior: IngressBehavior,
    /// The configured pod and Service CIDRs.
    pub cluster_prefixes: Vec<IpNet>,
    /// Whether the agent or kube-proxy forwards traffic for a Service's `externalIPs`.
    pub serves_external_ips: bool,
    /// The directory for buffered request bodies.
    pub spool_directory: PathBuf,
    /// The file that keeps the owners of hosts and ports, if no API server does.
    pub owners_file: Option<PathBuf>,
}

impl ProxyOptions {
    /// Returns the default options of a proxy that compiles objects without serving them.
    fn offline() -> Self {
        let [namespace, name] = INGRESS_SERVICE.map(Into::into);
        Self {
            service: ObjectName { namespace, name },
            node: String::new(),
            http: 80,
            https: 443,
            redirect: true,
            trusted: Vec::new(),
            proxy_protocol_sources: Vec::new(),
            forwarded: false,
            connections: 1,
            client_timeout: Duration::ZERO,
            log: false,
            behavior: IngressBehavior::default(),
            cluster_prefixes: Vec::new(),
            serves_external_ips: true,
            spool_directory: PathBuf::new(),
            owners_file: None,
        }
    }

    fn trusts(&self, client: IpAddr) -> bool {
        self.trusted.iter().any(|it| it.contains(&client))
    }

    fn expects_proxy_header(&self, client: IpAddr) -> bool {
        self.proxy_protocol_sources
            .iter()
            .any(|it| it.contains(&client))
    }
}

/// An error that prevents the proxy from starting.
#[derive(Debug, thiserror::Error)]
pub enum IngressError {
    /// The port is in use, or binding it is not permitted.
    #[error("cannot listen at port {0}")]
    Listen(u16, #[source] io::Error),
    /// The access log thread could not be spawned.
    #[error("cannot start a thread for the access log")]
    Log(#[source] io::Error),
    /// The worker threads could not be spawned.
    #[error("cannot start threads for connections")]
    Threads(#[source] io::Error),
    /// rustls rejected the TLS configuration.
    #[error("cannot use TLS")]
    Tls(#[from] rustls::Error),
}

/// State shared by all connections and requests.
#[derive(Debug)]
struct ProxyShared {
    options: ProxyOptions,
    table: ArcSwap<RoutingTable>,
    metrics: ProxyMetrics,
    access: Option<AccessLog>,
    resolver: Resolver,
    /// Becomes `true` at shutdown. From then on, each HTTP/1 connection closes after its current
    /// request.
    is_stopping: AtomicBool,
}

/// The ingress proxy: compiles the cluster's objects into routes and serves clients.
#[derive(Debug)]
pub struct IngressProxy {
    shared: Arc<ProxyShared>,
    compiler: Mutex<TableCompiler>,
    summary: Mutex<CompileSummary>,
    /// The channel that publishes the statuses and Services that are waiting to be
    /// written to the API server.
    pending_writes: watch::Sender<GatewayUpdates>,
}

/// The results of the last compilation, apart from the routing table.
#[derive(Debug, Default)]
struct CompileSummary {
    /// The problems with the cluster's objects. The most serious come first, because the status
    /// report and the Kubernetes Events include only a limited number of problems.
    problems: Vec<Problem>,
    /// The time after which the problems are out of date, as when a certificate expires.
    stale_at: Option<Timestamp>,
    /// The Ingresses and routes that are served.
    served: BTreeSet<String>,
}

/// Converts a problem to the type that control socket replies use.
fn problem_report(problem: &Problem) -> ProblemReport {
    ProblemReport {
        object: problem.object.to_string(),
        text: format!("{}: {}; {}", problem.field, problem.cause, problem.effect),
        field: problem.field.clone(),
        effect: problem.effect.clone(),
        fix: problem.fix.clone(),
    }
}

impl IngressProxy {
    /// Creates a proxy with an empty routing table.
    ///
    /// # Errors
    /// Fails if the access log thread cannot be spawned.
    pub fn new(options: ProxyOptions) -> Result<Self, IngressError> {
        let access = options.log.then(AccessLog::start).transpose();
        let mut compiler = TableCompiler::default();
        if let Some(file) = &options.owners_file {
            compiler.claims = Claims::read(file).unwrap_or_else(|error| {
                let file = file.display();
                tracing::warn!(
                    "cannot read {file}, so the oldest objects own their hosts: {error}"
                );
                Claims::default()
            });
        }
        Ok(Self {
            shared: Arc::new(ProxyShared {
                access: access.map_err(IngressError::Log)?,
                resolver: Resolver::default(),
                options,
                table: ArcSwap::default(),
                metrics: ProxyMetrics::default(),
                is_stopping: AtomicBool::new(false),
            }),
            compiler: Mutex::new(compiler),
            summary: Mutex::default(),
            pending_writes: watch::Sender::default(),
        })
    }

    /// Returns the metrics that a scraper with this `access` may read.
    pub fn metrics(&self, access: Access) -> Registry {
        let log = self.shared.access.as_ref();
        let lost = log.map_or_else(Counter::default, |it| it.lost.clone());
        let mut registry = Registry::default();
        self.shared.metrics.register(&mut registry, access, lost);
        registry
    }

    /// Subscribes to the updates that are waiting to be written to the API server. The updates are
    /// statuses and the Services that are generated for Gateways.
    pub fn pending_writes(&self) -> watch::Receiver<GatewayUpdates> {
        self.pending_writes.subscribe()
    }

    /// Returns the current problems with the cluster's Ingresses, Gateways and routes.
    pub fn problems(&self) -> Vec<ProblemReport> {
        let known = self.summary.lock();
        let known = known.unwrap_or_else(PoisonError::into_inner);
        known.problems.iter().map(problem_report).collect()
    }

    /// Returns the problems that this proxy should publish as Kubernetes Events. The proxies of a
    /// cluster are ranked, and only the first-ranked proxy publishes Events. On all other proxies,
    /// the list is empty.
    pub fn problem_events(&self) -> Vec<EventProblem> {
        if self.pending_writes.borrow().writer_rank > 0 {
            return Vec::new();
        }
        let known = self.summary.lock().unwrap_or_else(PoisonError::into_inner);
        known.problems.iter().map(EventProblem::from).collect()
    }

    /// Keeps the problems of `ExternalName` backends and `auth-url` up to date. Requests cannot do
    /// that, because the proxy that publishes Events may receive none.
    async fn check_external_names(&self) {
        loop {
            let faults = external_name::faults(&self.shared).await;
            if let (Ok(mut compiler), Ok(mut known)) = (self.compiler.lock(), self.summary.lock())
                && compiler.name_faults != faults
            {
                (compiler.name_faults, known.stale_at) = (faults, Some(Timestamp::MIN));
            }
            sleep(NAME_CHECK).await;
        }
    }

    /// Returns whether the problems of the last compilation are out of date.
    fn is_stale(&self) -> bool {
        let known = self.summary.lock().unwrap_or_else(PoisonError::into_inner);
        known.stale_at.is_some_and(|it| Timestamp::now() > it)
    }

    /// Returns all routing rules, sorted by host and path.
    pub fn routes(&self) -> Vec<RouteReport> {
        self.shared.table.load().to_reports()
    }

    /// Predicts how a request would be handled. Returns one outcome for each of the proxy's
    /// addresses that serves the request's host.
    ///
    /// # Errors
    /// Returns a message for the user if the request is malformed or its host is not served.
    pub fn explain(&self, request: &HttpRequest) -> Result<Vec<RequestOutcome>, String> {
        explain::explain(&self.shared.table.load(), request)
    }

    /// Compiles the objects and swaps in the new routing table.
    fn reload(&self, state: &ClusterState) {
        let mut compiler = self.compiler.lock().unwrap_or_else(PoisonError::into_inner);
        compiler.claims.expire_restored(state);
        let cluster = &*state.cluster;
        let options = &self.shared.options;
        let output = compiler.compile_and_publish(cluster, options, |it| {
            it.warnings.extend(compile::orphans(cluster));
            self.publish(it);
        });
        if let Some(file) = &options.owners_file
            && let Err(error) = compiler.claims.write(file)
        {
            tracing::warn!(
                "cannot save the owners of hosts in {}: {error}",
                file.display()
            );
        }
        self.pending_writes.send_replace(GatewayUpdates {
            objects: Arc::new(output.pending_writes),
            writer_rank: output.writer_rank,
        });
    }

    /// Takes the routing table and the problems out of `output`, and makes them current.
    fn publish(&self, output: &mut Compiled) {
        for list in [&mut output.problems, &mut output.warnings] {
            list.sort();
            list.dedup();
        }
        output.problems.append(&mut output.warnings);
        let mut known = self.summary.lock().unwrap_or_else(PoisonError::into_inner);
        let logged: BTreeSet<_> = known.problems.iter().collect();
        for problem in output.problems.iter().filter(|it| !logged.contains(it)) {
            tracing::warn!(fix = problem.fix, "{problem}");
        }
        let count = i64::try_from(output.problems.len()).unwrap_or(i64::MAX);
        self.shared.metrics.problems.set(count);
        let table = Arc::new(mem::take(&mut output.table));
        let previous = self.shared.table.swap(table);
        let served: BTreeSet<_> = output.served.iter().map(ToString::to_string).collect();
        for gone in known.served.difference(&served) {
            self.shared.metrics.requests.forget(gone);
        }
        *known = CompileSummary {
            problems: mem::take(&mut output.problems),
            stale_at: output.stale_at,
            served,
        };
        // Freeing a large table is slow, so release the lock first.
        drop(known);
        drop(previous);
    }

    /// Waits for the initial sync of the cluster's objects, and then serves clients until
    /// `shutdown` completes. Finally drains the requests in flight.
    ///
    /// # Errors
    /// Fails if the HTTP or HTTPS port cannot be bound, or if TLS or the worker threads cannot be
    /// set up.
    pub async fn serve(
        &self,
        mut cluster: watch::Receiver<ClusterState>,
        shutdown: impl Future<Output = ()>,
    ) -> Result<(), IngressError> {
        let ports = [self.shared.options.http, self.shared.options.https];
        let listen_error = |port| move |why| IngressError::Listen(port, why);
        let [http, https] = ports.map(|port| bind(port).map_err(listen_error(port)));
        let (http, https) = (http?, https?);
        let serving = Arc::new(ListenerContext::new(Arc::clone(&self.shared))?);
        let mut shutdown = pin!(shutdown);
        tokio::select! {
            known = cluster.wait_for(|state| state.synced) => if known.is_err() { return Ok(()) },
            () = &mut shutdown => return Ok(()),
        }
        let mut state = cluster.borrow_and_update().clone();
        self.reload(&state);
        let mut listeners = OpenPorts::new(Arc::clone(&serving));
        for (socket, port) in [http, https].into_iter().zip(ports) {
            listeners.add(port, listen(socket).map_err(listen_error(port))?);
        }
        listeners.sync(&self.shared.table.load());
        let reloading = async {
            // The time by which the rebuilds so far average out at half a CPU.
            let mut repaid_at = Instant::now();
            loop {
                tokio::select! {
                    changed = cluster.changed() => if changed.is_err() { break },
                    // The process that holds a needed port may release it.
                    () = sleep(BIND_RETRY_INTERVAL), if listeners.has_failed_ports() => {}
                    () = sleep(CERTIFICATE_CHECK) => {}
                }
                let new = cluster.borrow_and_update().clone();
                let changed = !Arc::ptr_eq(&new.cluster, &state.cluster) || self.is_stale();
                let began = Instant::now();
                if changed {
                    // Keeps the compilation from blocking other tasks.
                    tokio::task::block_in_place(|| self.reload(&new));
                }
                listeners.sync(&self.shared.table.load());
                state = new;
                if changed {
                    // Every change rebuilds the whole table. Changes that arrive during a rebuild
                    // or this pause share the next rebuild.
                    repaid_at = repaid_at.max(began) + began.elapsed() * 2;
                    let debt = repaid_at.saturating_duration_since(Instant::now());
                    sleep(debt.saturating_sub(REBUILD_BURST)).await;
                }
            }
            // The watch has ended. Keep serving the last table.
            pending::<()>().await;
        };
        let ended = async {
            shutdown.await;
            self.shared.is_stopping.store(true, Ordering::Relaxed);
            sleep(SHUTDOWN_DELAY).await;
        };
        tokio::select! {
            () = reloading => {}
            () = self.check_external_names() => {}
            () = ended => {}
        }
        listeners.close().await;
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        serving.drain(DRAIN_TIMEOUT).await;
        if let Some(access) = &self.shared.access {
            let _ = timeout_at(deadline.into(), access.flush()).await;
        }
        Ok(())
    }
}
