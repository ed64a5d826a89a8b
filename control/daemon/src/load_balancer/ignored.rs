//! Reports the Service fields that this node ignores as problems.

use viaduct_config::Config;
use viaduct_model::{ObjectName, Objects, Problem, Service};

use super::service_ref;

/// The effect of a problem despite which the Service is served.
pub const IGNORED_VALUE: &str = "the value is ignored";

/// Returns a problem for each Service field that the agent ignores. Only the Services that this
/// node proxies or announces are checked.
pub(super) fn problems(config: &Config, services: &Objects<ObjectName, Service>) -> Vec<Problem> {
    let mut all = Vec::new();
    for (name, service) in services {
        let proxied = config.services && !service.other_proxy;
        let announced = config.load_balancer.is_some() && service.balancing.is_some();
        if proxied || announced {
            all.extend(service.mistakes.iter().map(|mistake| {
                Problem::new(
                    service_ref(name, service),
                    &mistake.what,
                    &mistake.why,
                    IGNORED_VALUE,
                    "correct or remove the value",
                )
            }));
        }
        if proxied && !config.external_ips && !service.external.is_empty() {
            all.push(Problem::new(
                service_ref(name, service),
                "spec.externalIPs",
                "`external_ips` is off in [kubernetes]",
                "the Service is not served at these addresses",
                "use a LoadBalancer Service, or set `external_ips = true` if everyone who can \
                 write a Service is trusted",
            ));
        }
    }
    all
}

/// Returns a problem for each load-balancer IP that denies all clients, because the Service's
/// `loadBalancerSourceRanges` has no range of that IP's family. kube-proxy would admit all clients.
pub(super) fn closed_addresses(
    config: &Config,
    services: &Objects<ObjectName, Service>,
) -> Vec<Problem> {
    let mut all = Vec::new();
    for (name, service) in services {
        let proxied = config.services && !service.other_proxy;
        let Some(ranges) = service.clients.as_ref().filter(|_| proxied) else {
            continue;
        };
        for (v6, family, everyone) in [(false, "IPv4", "0.0.0.0/0"), (true, "IPv6", "::/0")] {
            if let Some(address) = service.balanced.iter().find(|it| it.is_ipv6() == v6)
                && !ranges.iter().any(|it| it.addr().is_ipv6() == v6)
            {
                all.push(Problem::new(
                    service_ref(name, service),
                    "spec.loadBalancerSourceRanges",
                    format!("the list has no {family} range"),
                    format!("all clients of {address} are denied"),
                    format!("add an {family} range, or {everyone} to admit all {family} clients"),
                ));
            }
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_family_without_source_ranges_is_a_problem() {
        let config = "[node]\nname = 'a'\n[underlay]\ninterface = 'eth0'\n[[networks]]\n\
                      name = 'default'\nvni = 1\npod_prefixes = ['10.244.1.0/24']\n\
                      cluster_prefixes = ['10.244.0.0/16']\n\
                      [kubernetes]\nmanifests = '/manifests'\nservices = true\n";
        let config = Config::parse(config, "test").expect("valid");
        for (ranges, expected) in [
            ("10.0.0.0/8", "all clients of 2001:db8::7 are denied"),
            ("'fd00::/8'", "all clients of 198.51.100.7 are denied"),
            ("10.0.0.0/8, 'fd00::/8'", ""),
            ("0.0.0.0/0", ""),
            ("", ""),
        ] {
            let service = format!(
                "apiVersion: v1\nkind: Service\nmetadata: {{name: x}}\n\
                 spec: {{type: LoadBalancer, clusterIP: 10.96.0.66, ports: [{{port: 80}}], \
                 loadBalancerSourceRanges: [{ranges}]}}\n\
                 status: {{loadBalancer: {{ingress: [{{ip: 198.51.100.7}}, {{ip: '2001:db8::7'}}]}}}}\n"
            );
            let cluster = viaduct_kubernetes::decode_manifest(&service).expect("valid");
            let problems = closed_addresses(&config, &cluster.services);
            let effects: String = problems.into_iter().map(|it| it.effect).collect();
            assert_eq!(effects, expected, "{ranges}");
        }
    }
}
