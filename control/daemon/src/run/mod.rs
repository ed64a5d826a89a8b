//! Starts the agent, runs its tasks and shuts it down. This is where the control plane and the
//! datapath are connected.

mod datapath;
mod initial_state;
mod shutdown;

use std::convert::Infallible;
use std::future::pending;
use std::io::{self, Write as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use viaduct_api::finding::Finding;
use viaduct_api::socket::ControlSocket;
use viaduct_cni::startup::StartupNote;
pub use viaduct_cni::startup::describe as describe_startup;
use viaduct_config::Config;
use viaduct_fib::{FibPublisher, FibReaderFactory};
use viaduct_gossip::{Gossip, GossipHandle};
use viaduct_netlink::Kernel;
use viaduct_process::signals::ShutdownSignals;
use viaduct_process::{http, rlimits};
use viaduct_reconciler::{Agent, AgentHandle, StatusHandle, has_fallback, preview};
use viaduct_router::{Router, attached_program_ids, trim_heap};

use self::datapath::{data_plane, finish_takeover, install_steering_filters, record_pin_ownership};
use self::initial_state::{await_cluster, check_machine, recover, start_encryption, start_gossip};
use self::shutdown::{
    abort_startup, announce_exit, apply_exit_policy, await_exit, end_resumed_sessions, exit_result,
    unless_stopped,
};
use crate::bgp::BgpManager;
use crate::cni::CniHandler;
use crate::control_socket::handlers::ControlHandler;
use crate::datapath::options::{agent_options, router_options};
use crate::datapath::shared_router::SharedRouter;
use crate::domains::DomainPolicies;
use crate::encryption::EncryptionManager;
use crate::features::{self, Features};
use crate::gossip::refusals;
use crate::health::health_checks;
use crate::health::node_status::report_node_status;
use crate::health::systemd;
use crate::kubernetes::cluster::{self, ClusterWatch};
use crate::orchestrator::{InitialState, Inputs, Orchestrator, OrchestratorHandle, Planner};
use crate::preflight;
use crate::process::liveness::ControlHeartbeat;
use crate::process::locks::{NamespaceLock, is_running, lock, remove_runtime_files};
use crate::process::{panics, runtime};
use crate::report::not_ready;
use crate::services::maps::ServiceMaps;
use crate::services::{nat_offload, node_ports};
use crate::util::problem_list::ProblemList;
use crate::{dns, flows, metrics, status_page};

/// The delay before retrying to create the control socket when the filesystem is full.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the agent until it receives a shutdown signal. With `install_cni`, installs the CNI plugin
/// once the agent is ready.
///
/// # Errors
/// If a preflight check fails, which leaves the host unchanged. Also if startup fails, an essential
/// thread panics, or the node's podCIDRs change.
pub fn run(config: &Config, install_cni: bool) -> anyhow::Result<()> {
    runtime()?.block_on(async {
        // Catch signals first, so that none can kill the process halfway through startup.
        let mut stop = ShutdownSignals::install()?;
        let hang_up = signal(SignalKind::hangup()).context("cannot catch SIGHUP")?;
        rlimits::raise();
        let name = &config.node.name;
        let running = is_running(&config.runtime, name);
        fail_on_fatal(&preflight::findings(config, running))?;
        // Without the file, the namespace lock still excludes a second agent.
        let _lock = unless_full(lock(&config.runtime, name))?;
        let note = StartupNote::new(&config.runtime.directory, name);
        let mut cluster = cluster::start(config, features::watch_options(config))?;
        let bgp = BgpManager::load(config);
        let complete = async {
            let mut whole = match &mut cluster {
                None => config.clone(),
                Some(cluster) => await_cluster(cluster, config, &note, &bgp).await?,
            };
            cluster::adopt_vtep_macs(&mut whole).await?;
            Ok(whole)
        };
        let completed = unless_stopped(&mut stop, Box::pin(complete)).await;
        let Ok(Some(whole)) = completed else {
            end_resumed_sessions(config, &bgp).await;
            return completed.map(drop);
        };
        let startup = Startup {
            cluster,
            install_cni,
            note,
            bgp: bgp.clone(),
            hang_up,
        };
        panics::install_hook();
        let result = Box::pin(serve(&whole, startup, &mut stop)).await;
        if result.is_err() {
            end_resumed_sessions(config, &bgp).await;
        }
        remove_runtime_files(&config.runtime, name);
        // The file records the network namespace of the attached programs, so keep it while any
        // remain.
        let pins = config.runtime.pin_directory(name);
        if !config.kernel_fallback.enabled && attached_program_ids(&pins).is_empty() {
            let _ = std::fs::remove_file(config.runtime.sysctls_path(name));
        }
        result
    })
}

/// Logs a warning and returns `Ok(None)` if `result` is a failure to create a file on a full
/// filesystem. Any other error is returned unchanged, and a successful value is wrapped in `Some`.
fn unless_full<T>(result: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    let kind = |error: &anyhow::Error| error.downcast_ref::<io::Error>().map(io::Error::kind);
    match result {
        Err(error) if matches!(kind(&error), Some(StorageFull | QuotaExceeded)) => {
            tracing::warn!("{error:#}; starting without it");
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Serves the control socket. If the socket could not be created at startup, first retries creating
/// it until that succeeds.
async fn serve_control(
    mut socket: Option<ControlSocket>,
    config: &Config,
    handler: ControlHandler,
) -> Infallible {
    loop {
        if let Some(socket) = &mut socket {
            let answer = move |request| handler.clone().handle(request);
            return socket.serve(answer).await;
        }
        tokio::time::sleep(BIND_RETRY_INTERVAL).await;
        let _ = std::fs::create_dir_all(&config.runtime.directory);
        socket = bind_control_socket(config).ok();
    }
}

fn bind_control_socket(config: &Config) -> anyhow::Result<ControlSocket> {
    ControlSocket::bind(&config.runtime.socket_path(&config.node.name))
}

/// Handles the findings of the startup checks. Warnings are logged. If any findings are fatal,
/// returns a single error that lists all the fatal findings.
fn fail_on_fatal(findings: &[Finding]) -> anyhow::Result<()> {
    for problem in findings.iter().filter(|finding| !finding.is_error()) {
        tracing::warn!("{}", problem.cause);
    }
    let refused: Vec<&str> = findings
        .iter()
        .filter(|finding| finding.is_error())
        .map(|finding| finding.cause.as_str())
        .collect();
    ensure!(refused.is_empty(), refused.join("\n"));
    Ok(())
}

/// The parts of the agent that exist before its configuration is complete.
struct Startup {
    cluster: Option<ClusterWatch>,
    install_cni: bool,
    note: StartupNote,
    bgp: BgpManager,
    hang_up: Signal,
}

async fn serve(
    config: &Config,
    Startup {
        cluster,
        install_cni,
        note,
        bgp,
        hang_up,
    }: Startup,
    stop: &mut ShutdownSignals,
) -> anyhow::Result<()> {
    let _namespace = NamespaceLock::take(&config.node.name)?;
    let kernel = Kernel::open()?;
    let cluster_state = cluster.as_ref().map(|it| it.states.borrow().clone());
    let mut options = agent_options(config);
    let desired = recover(config, &kernel, cluster_state.as_ref()).await?;
    let host = preview(&kernel, &options).await?;
    let mut inputs = Inputs::new(desired, host.addresses);
    inputs.set_cluster(cluster_state);
    let machine = check_machine(&inputs, &options.underlay.name)?;
    record_pin_ownership(config);
    let encryption = EncryptionManager::new(config)?;
    let mut planner = Planner::load(config, features::planners(config));
    let first = planner.first_advertisement(&inputs);
    let (gossip, announcer) = start_gossip(&inputs, first, &encryption, &machine)?;
    let handle = gossip.as_ref().map(Gossip::handle);

    let (services, (publisher, readers)) = (ServiceMaps::new(config), FibPublisher::new());
    let router = start_router(config, &readers)?;
    let cluster_states = cluster.as_ref().map(|it| it.states.clone());
    let dns = dns::start(config, &kernel, cluster_states.clone()).await?;
    let dns_addresses = dns::serving_addresses(dns.as_deref());
    inputs.dns.clone_from(&dns_addresses.borrow());
    // Gossip has loaded its cached records, so routes are known before any peer responds.
    inputs.read_gossip(handle.as_ref());
    inputs.reads_default_interface = features::needs(config).default_interface;
    inputs.read_host();
    let domains = DomainPolicies::new(config, dns.clone());
    let initial = InitialState::new(inputs, planner, Some(Arc::clone(&domains)), &mut options);
    let initial = Box::pin(initial).await?;
    // Bind before the pods can use up the file descriptors.
    let socket = unless_full(bind_control_socket(config))?;
    drop(note);
    let had_fallback = has_fallback(&kernel).await?;
    let starting = async {
        start_encryption(&encryption, &initial, &mut options).await?;
        let plane = data_plane(config, router.clone(), &services);
        Ok(Box::pin(Agent::start(options, publisher, plane)).await?)
    };
    let started = unless_stopped(stop, Box::pin(starting)).await;
    let Ok(Some(agent)) = started else {
        end_resumed_sessions(config, &bgp).await;
        let error = started.err();
        return abort_startup(config, &kernel, router, &encryption, had_fallback, error).await;
    };
    encryption.confine_vxlan_devices(&agent.status().get());
    let (mut orchestrator, changes) = Orchestrator::new(
        initial,
        handle.clone(),
        agent.status(),
        agent.handle(),
        announcer,
    )?;
    let flow_thread = start_flow_thread(&router, &changes, agent.status())?;
    let (states, nodes) = (changes.states(), handle.as_ref().map(GossipHandle::nodes));
    let encrypting = encryption.run(states, nodes, agent.status(), agent.handle(), &kernel);
    let handler = ControlHandler {
        containers: CniHandler::new(changes.clone(), agent.status(), router.clone()),
        router: router.clone(),
        agent: agent.status(),
        orchestrator: changes,
        gossip: handle,
        services: services.clone(),
        encryption: encryption.clone(),
        features: Features::new(bgp, dns.clone(), Arc::clone(&domains)),
        health: ProblemList::default(),
        metrics: ProblemList::default(),
        page: ProblemList::default(),
        contact: cluster.as_ref().and_then(|it| it.contact.clone()),
        heartbeat: ControlHeartbeat::default(),
        started: Instant::now(),
        history: Arc::default(),
        tables: readers,
        table_sample: watch::Sender::default(),
        flows: flow_thread.as_ref().map(flows::FlowThread::flows),
    };
    let _http = http::HttpThread::start(serve_http(handler.clone()))?;
    finish_takeover(&router);
    notify_ready(config);

    let peer_votes = cluster.as_ref().map(|it| it.peer_votes.clone());
    let node_status = report_node_status(cluster, config, handler.clone(), install_cni);
    let background = background_tasks(config, &handler, &kernel, agent.handle());
    let mut failure = None;
    let stop = async {
        let copy = machine.await_failure(&handler.agent);
        failure = await_exit(stop, &router, node_status, encrypting, copy).await;
        announce_exit(&handler, failure.is_some()).await;
    };
    // Of these tasks, only the reconciler ever returns.
    let plane = tokio::select! {
        plane = agent.run(stop) => plane,
        never = orchestrator.run(cluster_states, dns_addresses, hang_up) => match never {},
        never = refusals::count_votes(config, handler.gossip.clone(), peer_votes) => match never {},
        never = background => match never {},
        never = serve_control(socket, config, handler.clone()) => match never {},
        never = run_gossip(gossip) => match never {},
    };
    apply_exit_policy(config, &kernel, &handler).await;
    drop(plane);
    exit_result(failure)
}

async fn run_gossip(gossip: Option<Gossip>) -> Infallible {
    match gossip {
        Some(gossip) => gossip.run().await,
        None => pending().await,
    }
}

fn start_router(config: &Config, readers: &FibReaderFactory) -> anyhow::Result<SharedRouter> {
    let mut options = router_options(config);
    options.locks_all_pods |= features::needs(config).locks_all_pods;
    let mut router = Router::start(options, readers)?;
    install_steering_filters(&mut router, config)?;
    Ok(SharedRouter::new(router))
}

/// Announces that the agent is ready, by notifying systemd, printing to stdout and writing to the
/// log.
fn notify_ready(config: &Config) {
    // The start has freed about 15 MB of temporary data.
    trim_heap();
    systemd::notify(&[sd_notify::NotifyState::Ready]);
    // Stdout may be closed.
    let _ = writeln!(io::stdout(), "ready");
    tracing::info!(node = config.node.name, "ready");
}

/// Serves the health checks, the metrics and the status page.
async fn serve_http(handler: ControlHandler) -> Infallible {
    tokio::select! {
        never = health_checks::serve(handler.clone()) => never,
        never = metrics::serve(handler.clone()) => never,
        never = status_page::serve(handler) => never,
    }
}

/// Starts the flow recording thread, if flow recording is enabled. Dropping the returned value
/// exports the flows that are still pending.
fn start_flow_thread(
    router: &SharedRouter,
    changes: &OrchestratorHandle,
    agent: StatusHandle,
) -> anyhow::Result<Option<flows::FlowThread>> {
    let observer = router.lock().take_observer();
    let observer = observer.context("cannot start recording flows")?;
    let thread = observer.map(|it| flows::FlowThread::start(it, changes.states(), agent));
    thread.transpose()
}

/// Runs the control thread's background tasks: the features, the Services' BPF maps, counter
/// sampling, problem logging, the heartbeat and the systemd watchdog.
async fn background_tasks(
    config: &Config,
    handler: &ControlHandler,
    kernel: &Kernel,
    reconciler: AgentHandle,
) -> Infallible {
    let states = handler.orchestrator.states();
    let is_ready = async || {
        let services = handler.orchestrator.state().services.clone();
        handler.services.await_frontends(services.as_deref()).await
            && not_ready(&handler.troubles().await).is_none()
    };
    let context = features::Context {
        states: states.clone(),
        status: &handler.agent,
        reconciler: &reconciler,
        gossip: handler.gossip.as_ref(),
        kernel,
        router: &handler.router,
        services: &handler.services,
        is_ready: &|| Box::pin(is_ready()),
    };
    tokio::select! {
        never = handler.features.run(&context) => never,
        never = nat_offload::run(handler.router.clone()) => never,
        never = node_ports::run(handler.router.clone(), config) => never,
        never = handler.services.run(&handler.router, states, &handler.agent) => never,
        never = handler.sample_counters() => never,
        never = handler.sample_tables() => never,
        never = handler.log_object_problems() => never,
        never = handler.heartbeat.beat(&handler.orchestrator.compiling_since) => never,
        never = systemd::report_status(handler) => never,
    }
}
