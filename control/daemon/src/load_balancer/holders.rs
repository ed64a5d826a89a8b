//! Lets the first holder keep an address that several Services claim, through their status or
//! their `externalIPs`.
//!
//! Services conflict if they have the same port at the address. If both get it from a pool, they
//! also conflict unless they may share it. The loser is not served at that address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use viaduct_config::Config;
use viaduct_ir::{Protocol, changes};
use viaduct_kubernetes::RefusalFile;
use viaduct_model::{ObjectName, Objects, Problem, Service, address_refusal};

use super::{allocation_request, service_ref};

/// Claims that have lost, by Service and address.
pub(crate) type LostClaims = BTreeSet<(ObjectName, IpAddr)>;

/// Returns the `externalIPs` at which this node would serve a Service.
pub(super) fn served_external_ips<'a>(config: &Config, service: &'a Service) -> &'a [IpAddr] {
    if config.services && config.external_ips && !service.other_proxy {
        &service.external
    } else {
        &[]
    }
}

/// One Service's claim to one address.
struct Claim<'a> {
    name: &'a ObjectName,
    service: &'a Service,
    is_in_status: bool,
    /// Whether the pools' allocator manages the claim.
    is_allocated: bool,
}

/// The past holders of addresses.
#[derive(Debug, Default)]
pub(super) struct Holders {
    /// The Services of the last complete update, with only the addresses that they held.
    previous: Option<Objects<ObjectName, Service>>,
    /// The refused claims. They stand in for `previous` after a restart.
    refused: BTreeSet<String>,
}

impl Holders {
    /// Loads the previous agent's decisions.
    pub(super) fn load(path: PathBuf) -> Self {
        Self {
            previous: None,
            refused: RefusalFile::open(path).claims().clone(),
        }
    }

    /// Returns whether a Service that claims `address` already held it.
    pub(super) fn held(&self, name: &ObjectName, address: IpAddr) -> bool {
        let Some(previous) = &self.previous else {
            return !self.refused.contains(&address_refusal(name, address));
        };
        let has =
            |it: &Arc<Service>| it.balanced.contains(&address) || it.external.contains(&address);
        previous.get(name).is_some_and(has)
    }

    /// Returns whether a Service has changed so that it may not fit beside its IP's other Services.
    pub(super) fn is_edited(&self, name: &ObjectName, service: &Service) -> bool {
        let Some(old) = self.previous.as_ref().and_then(|it| it.get(name)) else {
            return false;
        };
        let sharing = |it: &Service| {
            let backends = it.local_outside.then(|| it.selector.clone());
            (it.balancing.as_ref().map(|it| it.sharing.clone()), backends)
        };
        sharing(old) != sharing(service)
            || (old.ports != service.ports && !ports(service).is_subset(&ports(old)))
    }

    /// Removes each contested address from the Services that lose it. The `witnessed` refusals take
    /// precedence over this node's own history, which may have gaps.
    pub(super) fn resolve(
        &self,
        config: &Config,
        services: &mut Objects<ObjectName, Service>,
        witnessed: &BTreeSet<String>,
    ) -> (LostClaims, Vec<Problem>) {
        let (mut lost, mut problems) = (LostClaims::new(), Vec::new());
        for (address, mut claims) in contested(config, services) {
            // A port on a pool's IP cannot be reserved against the Service that has the IP.
            claims.sort_by_cached_key(|it| {
                let has_lost = witnessed.contains(&address_refusal(it.name, address));
                let is_new = !self.held(it.name, address);
                let is_edited = !is_new && self.is_edited(it.name, it.service);
                (
                    has_lost,
                    is_new,
                    !it.is_allocated,
                    is_edited,
                    it.service.created,
                )
            });
            let mut winners = Winners::default();
            for claim in claims {
                if let Err(cause) = winners.add(address, &claim) {
                    problems.push(claim.problem(cause));
                    lost.insert((claim.name.clone(), address));
                }
            }
        }
        for (name, address) in &lost {
            if let Some(service) = services.get_mut(name).map(Arc::make_mut) {
                service.balanced.retain(|it| it != address);
                service.external.retain(|it| it != address);
            }
        }
        (lost, problems)
    }

    /// Records the result of a complete update: the Services as `claimed`, and as `granted`.
    /// Returns the refused claims if they have changed.
    pub(super) fn remember(
        &mut self,
        claimed: &Objects<ObjectName, Service>,
        granted: &Objects<ObjectName, Service>,
        lost: &LostClaims,
    ) -> Option<&BTreeSet<String>> {
        let mut refused = lost.clone();
        // An egress policy can hold an external IP too.
        for (name, claimed, granted) in changes(claimed, granted) {
            if let Some((claimed, granted)) = claimed.zip(granted) {
                let granted: BTreeSet<_> = granted.external.iter().collect();
                let removed = claimed.external.iter().filter(|it| !granted.contains(it));
                refused.extend(removed.map(|it| (name.clone(), *it)));
            }
        }
        self.previous = Some(granted.clone());
        let lines = refused.iter().map(|(name, ip)| address_refusal(name, *ip));
        let before = std::mem::replace(&mut self.refused, lines.collect());
        (before != self.refused).then_some(&self.refused)
    }
}

fn ports(service: &Service) -> BTreeSet<(Protocol, u16)> {
    let all = service.ports.iter();
    all.map(|it| (it.protocol, it.port)).collect()
}

/// Returns the addresses with several claims that this node would serve or announce.
fn contested<'a>(
    config: &Config,
    services: &'a Objects<ObjectName, Service>,
) -> BTreeMap<IpAddr, Vec<Claim<'a>>> {
    let mut all = BTreeMap::<_, Vec<Claim<'_>>>::new();
    for (name, service) in services {
        let is_allocated = config.load_balancer.is_some() && service.balancing.is_some();
        let uses_status = is_allocated || (config.services && !service.other_proxy);
        let in_status = service.balanced.iter().filter(|_| uses_status);
        let external = served_external_ips(config, service).iter();
        for (address, is_in_status) in
            (in_status.map(|it| (it, true))).chain(external.map(|it| (it, false)))
        {
            let claims = all.entry(*address).or_default();
            if claims.last().is_none_or(|it| it.name != name) {
                claims.push(Claim {
                    name,
                    service,
                    is_in_status,
                    is_allocated: is_allocated && is_in_status,
                });
            }
        }
    }
    all.retain(|_, claims| claims.len() > 1);
    all
}

impl Claim<'_> {
    fn problem(&self, cause: String) -> Problem {
        let field = if self.is_in_status {
            "status.loadBalancer.ingress"
        } else {
            "spec.externalIPs"
        };
        Problem::new(
            service_ref(self.name, self.service),
            field,
            cause,
            "the Service is not served at this address",
            "use another address or port",
        )
    }
}

/// The accepted claims to one address.
#[derive(Default)]
struct Winners<'a> {
    ports: BTreeMap<(Protocol, u16), &'a ObjectName>,
    /// The first Service that has the address from a pool.
    allocated: Option<(&'a ObjectName, viaduct_balancer::LoadBalancerService)>,
}

impl<'a> Winners<'a> {
    /// Accepts `claim`, or returns its conflict with an earlier one.
    fn add(&mut self, address: IpAddr, claim: &Claim<'a>) -> Result<(), String> {
        let ports = ports(claim.service);
        if let Some(((protocol, port), holder)) =
            ports.iter().find_map(|it| self.ports.get_key_value(it))
        {
            return Err(format!(
                "port {port} ({protocol}) of {address} belongs to Service {holder}"
            ));
        }
        if let Some(spec) = claim
            .service
            .balancing
            .as_ref()
            .filter(|_| claim.is_allocated)
        {
            let request = allocation_request(claim.name, claim.service, spec, &[]);
            match &self.allocated {
                Some((holder, first)) if !request.can_share_with(first) => {
                    return Err(format!(
                        "{address} belongs to Service {holder}, which does not share it"
                    ));
                }
                Some(_) => {}
                None => self.allocated = Some((claim.name, request)),
            }
        }
        self.ports
            .extend(ports.into_iter().map(|it| (it, claim.name)));
        Ok(())
    }
}
