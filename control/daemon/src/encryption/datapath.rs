//! Starts the eBPF programs, the workers and the kernel's device, and applies plans to all three.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use nix::ifaddrs::getifaddrs;
use nix::libc::ARPHRD_ETHER;
use tokio::sync::Notify;
use viaduct_config::{Config, EncryptionConfig, EncryptionEngine, EncryptionMode};
use viaduct_kubernetes::RefusalFile;
use viaduct_netlink::LinkInfo;
use viaduct_router::{EncryptionSteering, KernelWireguard, SteeringOptions, SteeringTable, Tap};
use viaduct_wireguard::{
    Engine, EngineOptions, OVERHEAD, PeerConfig, PrivateKey, PublicKey, SessionStatus, TapQueue,
};

use super::kernel::KernelDevice;
use super::notices::NoticeSender;
use super::plan::{Notices, Plan, PlanInputs};

/// The longest interval between the workers' heartbeats.
const MAX_BEAT_INTERVAL: Duration = Duration::from_millis(100);
/// The largest number of new peers with which handshakes start at once. A larger number occurs when
/// this node joins a large cluster, most of whose nodes it never talks to.
const MAX_EAGER_HANDSHAKES: usize = 256;

/// The parts that encrypt, and the plan that they follow.
pub(super) struct Datapath {
    pub(super) config: EncryptionConfig,
    pub(super) public_key: PublicKey,
    pub(super) steering: EncryptionSteering,
    /// `None` with the kernel engine.
    pub(super) workers: Option<Engine>,
    /// `None` if the kernel has no WireGuard.
    pub(super) kernel: Option<KernelDevice>,
    pub(super) plan: Plan,
    pub(super) sessions: BTreeMap<PublicKey, SessionStatus>,
    /// The file `NODE.refused-keys`.
    refused_keys: RefusalFile,
    notices: Notices,
    notice_sender: NoticeSender,
    /// The ifindex of the device that encrypts, for each worker.
    devices: Vec<u32>,
    peers: Vec<PeerConfig>,
    /// The peers that have not had a handshake since their key became known.
    new_peers: Vec<PublicKey>,
}

impl Datapath {
    /// Starts the datapath without peers. No packet reaches it before [`attach`](Self::attach).
    /// `resumed` is notified when the workers take the traffic back from the standby.
    pub(super) fn start(
        config: &Config,
        encryption: &EncryptionConfig,
        key: PrivateKey,
        resumed: Arc<Notify>,
    ) -> anyhow::Result<Self> {
        let (port, kernel_port) = (encryption.port, encryption.kernel_port());
        let has_workers = encryption.engine == EncryptionEngine::Workers;
        let kernel = (!has_workers || KernelWireguard::is_supported())
            .then(|| KernelDevice::open(&key, kernel_port))
            .transpose()
            .with_context(|| {
                format!("cannot set up the kernel's WireGuard on UDP port {kernel_port}")
            })?;
        let kernel_index = kernel.as_ref().map(|it| it.device.index());
        let vxlan_ports: Vec<_> = config.networks.iter().map(|it| it.port).collect();
        let mut steering = EncryptionSteering::load(SteeringOptions {
            pins: config.runtime.pin_directory(&config.node.name),
            required: encryption.mode == EncryptionMode::Required,
            port,
            kernel_device: kernel_index.map(|index| (index, kernel_port)),
            vxlan_ports: vxlan_ports.clone(),
        })?;
        let (public_key, mut devices, mut workers) = (key.public_key(), Vec::new(), None);
        if has_workers {
            let mut taps = Vec::new();
            for _ in 0..config.workers.count {
                let Tap {
                    file,
                    index,
                    tunnel_gso,
                } = Tap::create()?;
                steering.attach_tap(index)?;
                devices.push(index);
                taps.push(TapQueue {
                    file,
                    tunnel_gso,
                    start_round: steering.round_starter(index),
                });
            }
            let (heartbeat, timeout) = (steering.heartbeat(), config.workers.heartbeat_timeout);
            let engine = Engine::start(EngineOptions {
                private_key: key,
                port,
                taps,
                vxlan_ports,
                pressure: viaduct_router::receive_pressure,
                interval: MAX_BEAT_INTERVAL.min(timeout / 5),
                heartbeat: Box::new(move |age| {
                    let took_back =
                        heartbeat.renew(timeout.saturating_sub(age)) && kernel_index.is_some();
                    if took_back {
                        resumed.notify_one();
                    }
                    took_back
                }),
            });
            workers =
                Some(engine.with_context(|| format!("cannot run WireGuard on UDP port {port}"))?);
        } else {
            devices.extend(kernel_index);
        }
        let refused_keys = format!("{}.refused-keys", config.node.name);
        Ok(Self {
            config: encryption.clone(),
            public_key,
            steering,
            workers,
            kernel,
            plan: Plan::default(),
            sessions: BTreeMap::new(),
            refused_keys: RefusalFile::open(encryption.state.join(refused_keys)),
            notices: Notices::new(),
            notice_sender: NoticeSender::default(),
            devices,
            peers: Vec::new(),
            new_peers: Vec::new(),
        })
    }

    /// Reads the peers' notices, and returns whether they have changed.
    pub(super) fn receive_notices(&mut self) -> bool {
        // After a failure, the previous notices stay in effect.
        let Ok(notices) = self.steering.notices() else {
            return false;
        };
        let has_changed = notices != self.notices;
        self.notices = notices;
        has_changed
    }

    /// Sends this node's notices from its `vteps`. Call this only while the programs are attached.
    pub(super) fn send_notices(&mut self, vteps: &[IpAddr]) {
        (self.notice_sender).send(&self.plan, vteps, self.config.port);
    }

    /// Applies a new plan to the workers and to the maps. The kernel's device follows in `sync_kernel`.
    pub(super) fn update(&mut self, inputs: &PlanInputs) {
        let plan = self
            .plan
            .next(inputs, &self.notices, self.public_key, &self.refused_keys);
        // A starting agent may not know the nodes yet.
        if !plan.nodes.is_empty() {
            self.refused_keys.replace(plan.copied_keys.clone());
        }
        if plan == self.plan {
            return;
        }
        let known: BTreeSet<_> = self.peers.iter().map(|it| it.public_key).collect();
        self.peers = plan.peers(&self.config);
        let keys = self.peers.iter().map(|it| it.public_key);
        self.new_peers.extend(keys.filter(|it| !known.contains(it)));
        if let Some(workers) = &mut self.workers {
            workers.set_peers(&self.peers);
        }
        let mut table = SteeringTable {
            local_prefixes: plan.local_prefixes.clone(),
            own_addresses: plan.own_addresses.clone(),
            vteps: plan.vteps.clone(),
            node_ports: plan.node_ports.clone(),
            own_host_ports: plan.own_host_ports.iter().copied().collect(),
            frontends: [&plan.frontends[..], &plan.host_ports].concat(),
            cluster_ips: plan.cluster_ips.clone(),
            ..SteeringTable::default()
        };
        for node in plan.nodes.values() {
            let device = node
                .key
                .as_ref()
                .ok()
                .map(|it| self.devices[it.worker(self.devices.len())]);
            table
                .nodes
                .extend(node.addresses.iter().map(|it| (*it, device)));
            table.remote_prefixes.extend(&node.prefixes);
        }
        table
            .nodes
            .extend(plan.blocked.iter().map(|it| (*it, None)));
        self.steering.set(&table);
        let addresses: BTreeSet<_> = table.nodes.iter().map(|it| it.0).collect();
        for &sender in self.notices.keys().filter(|it| !addresses.contains(*it)) {
            self.steering.forget_notice(sender);
        }
        self.plan = plan;
    }

    /// Configures the kernel's device, and reads its sessions. `resumed` means that the workers
    /// have just taken the traffic back from that device.
    pub(super) fn sync_kernel(
        &mut self,
        underlay: Option<&LinkInfo>,
        resumed: bool,
    ) -> anyhow::Result<()> {
        let Some(kernel) = &mut self.kernel else {
            return Ok(());
        };
        let doing = "cannot configure the kernel's WireGuard device viaduct-wg";
        self.sessions = kernel
            .sync(&self.peers, resumed && self.workers.is_some())
            .context(doing)?
            .into_iter()
            .collect();
        let mtu = underlay.map(|it| it.mtu.saturating_sub(OVERHEAD.into()));
        mtu.map_or(Ok(()), |it| kernel.device.set_mtu(it))
            .context(doing)
    }

    /// Attaches the programs to the underlay, and to the other NICs that have an `InternalIP`.
    pub(super) fn attach(
        &mut self,
        underlay: &LinkInfo,
        addresses: &[IpAddr],
    ) -> anyhow::Result<()> {
        let mac = underlay
            .mac
            .context("the underlay is not an Ethernet interface")?;
        // Without the list, traffic that needs encryption is dropped on the other NICs.
        let listed = self.nics_with_own_addresses();
        let mut other_nics = listed.clone().unwrap_or_default();
        other_nics.retain(|it| *it != underlay.index);
        (self.steering).attach(underlay.index, mac, addresses, &other_nics)?;
        listed.map(drop).context("cannot list the host's addresses")
    }

    /// Returns the Ethernet interfaces with one of this node's addresses, if encryption is required.
    fn nics_with_own_addresses(&self) -> nix::Result<Vec<u32>> {
        if self.config.mode != EncryptionMode::Required || self.plan.own_addresses.is_empty() {
            return Ok(Vec::new());
        }
        let (mut ethernet, mut holders) = (BTreeMap::new(), BTreeSet::new());
        for (name, address) in getifaddrs()?.filter_map(|it| Some((it.interface_name, it.address?)))
        {
            let v4 = address.as_sockaddr_in().map(|it| IpAddr::V4(it.ip()));
            let ip = v4.or_else(|| address.as_sockaddr_in6().map(|it| it.ip().into()));
            if let Some(link) = address
                .as_link_addr()
                .filter(|it| it.hatype() == ARPHRD_ETHER)
            {
                ethernet.insert(name, link.ifindex());
            } else if ip.is_some_and(|it| self.plan.own_addresses.contains(&it)) {
                // An IPv4 address can have a label, such as `eth1:0`.
                holders.extend(name.split(':').next().map(str::to_owned));
            }
        }
        let index = |name| u32::try_from(*ethernet.get(name)?).ok();
        Ok(holders.iter().filter_map(index).collect())
    }

    /// Starts the handshakes with new peers.
    ///
    /// A new peer may have sent its own initiation before its key was known here, and would repeat
    /// that only after five seconds.
    pub(super) fn start_handshakes(&mut self) {
        let new_peers = std::mem::take(&mut self.new_peers);
        let is_eager = |key: &&PublicKey| {
            new_peers.len() <= MAX_EAGER_HANDSHAKES
                && self.peers.iter().any(|it| it.public_key == **key)
        };
        for key in new_peers.iter().filter(is_eager) {
            match (&self.workers, &self.kernel) {
                (Some(workers), _) => workers.start_handshake(key),
                // If this fails, the first packet starts the handshake.
                (None, Some(kernel)) => drop(kernel.device.start_handshake(&key.0)),
                (None, None) => {}
            }
        }
    }

    /// Returns whether a worker has ended, or a device was deleted.
    pub(super) fn needs_restart(&self) -> bool {
        self.workers.as_ref().is_some_and(Engine::has_lost_worker)
            || self.kernel.as_ref().is_some_and(|it| it.device.is_gone())
    }

    /// Replaces this node's key, which ends all sessions.
    pub(super) fn set_key(&mut self, key: PrivateKey) -> anyhow::Result<()> {
        if let Some(kernel) = &self.kernel {
            let set = kernel.device.set_private_key(key.expose());
            set.context("cannot give the new key to the kernel's WireGuard device")?;
        }
        self.public_key = key.public_key();
        if let Some(workers) = &mut self.workers {
            workers.set_private_key(key);
        }
        Ok(())
    }
}
