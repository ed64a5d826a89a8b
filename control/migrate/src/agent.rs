//! Runs the agent's size limits, address assignment and compiler on Services and policies.

use std::fmt::Write;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use anyhow::anyhow;
use serde_json::json;
use viaduct_api::finding::Verdict;
use viaduct_config::{Config, LoadBalancerConfig};
use viaduct_daemon::load_balancer::{
    AddressAssigner, AssignedServices, IGNORED_VALUE, ServiceAddresses, allocation,
};
use viaduct_ir::Frontend;
use viaduct_model::{Admission, Cluster, ServiceDnsTarget};

use super::verdicts::{Verdicts, finding};

/// The kinds that the agent's problems depend on.
const KINDS: [&str; 10] = [
    "Node",
    "Namespace",
    "Service",
    "EndpointSlice",
    "NetworkPolicy",
    "ClusterNetworkPolicy",
    "CiliumNetworkPolicy",
    "CiliumClusterwideNetworkPolicy",
    "CiliumCIDRGroup",
    "CiliumEgressGatewayPolicy",
];
/// The first address of 240.0.0.0/4, which supplies the ClusterIPs that files leave open.
const PLACEHOLDERS: u32 = 0xf000_0000;

/// Adds the problems that an agent with `config` would report.
///
/// # Errors
/// Fails if the accepted objects cannot be decoded again.
pub(super) fn check(verdicts: &mut Verdicts, mut config: Config) -> anyhow::Result<()> {
    let mut cluster = decode(verdicts)?;
    Admission::default().apply(&mut cluster);
    if let Some(network) = config.networks.first_mut() {
        let prefixes = cluster.nodes.values().flat_map(|it| &it.prefixes);
        network.cluster_prefixes.extend(prefixes);
    }
    cluster.cilium.hosts = config.host_policies.then(Arc::default);
    super::cilium::check(verdicts, &cluster, &config);
    super::cilium::check_egress(verdicts, &cluster, &config);
    let of_policies = cluster.policy_problems(config.policies).into_iter();
    for problem in of_policies.chain(cluster.refused_services().filter(|_| config.services)) {
        verdicts.add_problem(Verdict::Refused, &problem);
    }
    let mut allocator = AddressAssigner::for_this_host(&config);
    let served = allocator.update(&config, &cluster);
    let assigned = allocator.assigned();
    for problem in &assigned.problems {
        let verdict = match &*problem.effect {
            IGNORED_VALUE => Verdict::Differs,
            _ => Verdict::Refused,
        };
        verdicts.add_problem(verdict, problem);
    }
    if let Some(balancer) = &config.load_balancer {
        check_allocation(verdicts, balancer, &assigned);
        check_other_controllers(verdicts, &cluster);
    } else if cluster.services.values().any(|it| it.balancing.is_some()) {
        verdicts.note("there are no pools, so the allocation of load-balancer IPs is not checked");
    }
    if config.services {
        check_frontends(verdicts, &served, config.external_ips);
    } else {
        verdicts.note("`services` is off, so kube-proxy keeps serving the Services");
    }
    Ok(())
}

/// Decodes the objects, with the defaults that an API server would add to those from files.
fn decode(verdicts: &Verdicts) -> anyhow::Result<Cluster> {
    let mut manifest = String::new();
    let all = verdicts.accepted().map(|it| it.1);
    for object in all.filter(|it| KINDS.contains(&&*it.reference.kind)) {
        let mut json = object.json.clone();
        let policy = json["spec"]["ipFamilyPolicy"].as_str();
        let is_dual = policy.is_some_and(|it| it.ends_with("DualStack"));
        if is_dual && json["spec"]["ipFamilies"].is_null() && json["spec"]["clusterIPs"].is_null() {
            json["spec"]["ipFamilies"] = json!(["IPv4", "IPv6"]);
        }
        writeln!(manifest, "{json}")?;
    }
    let decoded = viaduct_kubernetes::decode_manifest(&manifest);
    let mut cluster = decoded.map_err(|why| anyhow!("cannot decode the objects{why}"))?;
    for ((name, service), bits) in cluster.services.clone().iter().zip(PLACEHOLDERS..) {
        if service.addresses.is_empty()
            && service.target == ServiceDnsTarget::Addresses
            && let Some(service) = cluster.services.get_mut(name)
        {
            Arc::make_mut(service).addresses = vec![Ipv4Addr::from_bits(bits).into()];
        }
    }
    Ok(cluster)
}

/// Reports the Services that would lack a load-balancer IP, or lose the one that they have.
fn check_allocation(
    verdicts: &mut Verdicts,
    balancer: &LoadBalancerConfig,
    assigned: &AssignedServices,
) {
    const FIELD: &str = "status.loadBalancer";
    let result = allocation(balancer, assigned, &ServiceAddresses::new());
    for (name, why) in &result.problems {
        let cause = format!("the Service {why}");
        let effect = "the request is not met";
        let fix = "add addresses to a pool in [load_balancer] (chart value loadBalancer.pools), \
                   or change what the Service requests";
        let texts = [FIELD, &cause, effect, fix];
        verdicts.add_named(&format!("Service {name}"), finding(Verdict::Refused, texts));
    }
    for (name, new) in result.addresses.iter().filter(|it| !it.1.is_empty()) {
        let had = assigned.services.get(name).into_iter();
        for old in had.flat_map(|it| &it.balanced) {
            if !new.contains(old) {
                let new: Vec<_> = new.iter().map(IpAddr::to_string).collect();
                let cause = format!("the Service cannot keep {old}");
                let effect = format!("it moves to {}", new.join(" and "));
                let fix =
                    "put the IP in a pool that the Service may use, and check its annotations";
                let texts = [FIELD, &cause, &effect, fix];
                verdicts.add_named(&format!("Service {name}"), finding(Verdict::Refused, texts));
            }
        }
    }
}

/// Reports the LoadBalancer Services that Viaduct leaves to another controller.
fn check_other_controllers(verdicts: &mut Verdicts, cluster: &Cluster) {
    let others = verdicts.accepted().filter(|(_, it)| {
        let service = cluster.services.get(&it.reference.name);
        it.reference.kind == "Service"
            && it.json["spec"]["type"] == "LoadBalancer"
            && service.is_some_and(|it| it.balancing.is_none())
    });
    for index in others.map(|it| it.0).collect::<Vec<_>>() {
        let texts = [
            "spec.loadBalancerClass",
            "the class, or a hostname in the status, belongs to another controller",
            "Viaduct neither assigns nor announces its IP",
            "keep that controller, or recreate the Service without the class",
        ];
        verdicts.add(index, finding(Verdict::Differs, texts));
    }
}

/// Reports the addresses and ports that the Service compiler gives to another Service.
fn check_frontends(verdicts: &mut Verdicts, cluster: &Cluster, external_ips: bool) {
    let compiled = viaduct_services::services(cluster, "", external_ips);
    for (name, service) in cluster.services.iter().filter(|it| !it.1.other_proxy) {
        let own = name.to_string();
        let external = service.external.iter().filter(|_| external_ips);
        let addresses = service.addresses.iter().chain(&service.balanced);
        for &address in addresses.chain(external) {
            let lost = service.ports.iter().find_map(|port| {
                let frontend = Frontend {
                    address,
                    protocol: port.protocol,
                    port: port.port,
                };
                let owner = compiled.get(&frontend)?.name.split(':').next()?;
                (owner != own).then_some((port.port, owner))
            });
            if let Some((port, owner)) = lost {
                let cause = format!("Service {owner} also has port {port} of {address}");
                let effect = "the Service is not served there";
                let texts = [
                    "spec.ports",
                    &cause,
                    effect,
                    "change the address or the port",
                ];
                verdicts.add_named(&format!("Service {name}"), finding(Verdict::Refused, texts));
            }
        }
    }
}
