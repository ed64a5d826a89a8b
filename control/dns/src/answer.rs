//! Resolves cluster names according to the Kubernetes DNS specification 1.1.0.
//!
//! This module does no I/O and reads no clock. Names are compared case-insensitively, and answers
//! preserve the case of the query.
//!
//! A name such as `10-244-1-2.NAMESPACE.pod` resolves to the address in the name. An endpoint
//! without a hostname is named `10-244-1-2.SERVICE.NAMESPACE.svc`. Each ClusterIP has a PTR record.
//! A ready endpoint's first address has one for each of its Services, with headless Services first.

use std::collections::BTreeSet;
use std::net::IpAddr;

use hickory_proto::op::Query;
use hickory_proto::rr::rdata::{A, AAAA, CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use viaduct_ir::Protocol;
use viaduct_model::{Endpoint, ObjectName, Service, ServiceDnsTarget};

use crate::names::ClusterRecords;

/// The TTL of all cluster records and negative responses, in seconds.
pub(crate) const TTL: u32 = 5;
/// The version of the Kubernetes DNS specification, served as `dns-version`.
const VERSION: &str = "1.1.0";
/// The weight of every SRV record.
const WEIGHT: u16 = 100;

/// The result of resolving a query against the cluster's objects.
#[derive(Clone, Debug, PartialEq)]
pub enum ClusterAnswer {
    /// The name is not a cluster name, so the query must be forwarded upstream.
    Elsewhere,
    /// The name is in the cluster zone, but the cluster's objects are not loaded yet.
    NotYet,
    /// The name does not exist (NXDOMAIN).
    Missing,
    /// The queried name exists. If `answers` is empty, the name has no records of the queried type
    /// (NODATA).
    Found {
        /// The records for the answer section.
        answers: Vec<Record>,
        /// The records for the additional section.
        additionals: Vec<Record>,
    },
    /// The queried name is an alias. The fields are the CNAME record and the record's target name.
    Alias(Box<Record>, Name),
}

impl ClusterAnswer {
    pub(crate) fn found(answers: Vec<Record>) -> Self {
        Self::Found {
            answers,
            additionals: Vec::new(),
        }
    }

    /// Returns NODATA: the name exists, but has no records of the queried type.
    fn no_data() -> Self {
        Self::found(Vec::new())
    }
}

/// Resolves a query from the cluster's objects, without contacting upstream servers.
#[must_use]
pub fn answer(names: &ClusterRecords, query: &Query) -> ClusterAnswer {
    if !names.zone.zone_of(query.name()) {
        return reverse(names, query);
    }
    if !names.is_loaded() {
        return ClusterAnswer::NotYet;
    }
    let all = query.name().iter();
    let depth = all.len().saturating_sub(names.zone.iter().len());
    // A label that is not UTF-8 matches no cluster name, even after lossy conversion.
    let labels: Vec<String> = all
        .take(depth)
        .map(|label| String::from_utf8_lossy(label).to_ascii_lowercase())
        .collect();
    let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
    match *labels {
        [] => apex(names, query),
        ["dns-version"] => {
            let wants_txt = matches!(query.query_type(), RecordType::TXT | RecordType::ANY);
            let version = TXT::try_from(VERSION.to_owned()).ok().filter(|_| wants_txt);
            let version = version.map(|it| record(query.name(), RData::TXT(it)));
            ClusterAnswer::found(version.into_iter().collect())
        }
        ["ns", "dns"] => {
            ClusterAnswer::found(address_records(query, names.servers.iter().copied()))
        }
        ["dns" | "svc" | "pod"] => ClusterAnswer::no_data(),
        [namespace, "svc" | "pod"] if names.has_namespace(namespace) => ClusterAnswer::no_data(),
        [pod, namespace, "pod"] if names.has_namespace(namespace) => match pod_address(pod) {
            Some(address) => ClusterAnswer::found(address_records(query, [address])),
            None => ClusterAnswer::Missing,
        },
        [ref below @ .., service, namespace, "svc"] => {
            let name = ObjectName {
                namespace: namespace.into(),
                name: service.into(),
            };
            match names.service(&name) {
                Some(service) => ServiceQuery {
                    names,
                    query,
                    name,
                    service,
                }
                .answer(below),
                None => ClusterAnswer::Missing,
            }
        }
        _ => ClusterAnswer::Missing,
    }
}

/// Returns the SOA record, which also sets the TTL of negative responses (RFC 2308, section 3).
pub(crate) fn soa_record(names: &ClusterRecords, query: &Query) -> Record {
    let below = |labels: &[&str]| subdomain(&names.zone, labels);
    let soa = SOA::new(
        below(&["ns", "dns"]),
        below(&["hostmaster"]),
        1,
        7200,
        1800,
        86400,
        TTL,
    );
    let name = query.name();
    let zone = if names.zone.zone_of(name) {
        name.trim_to(names.zone.iter().len())
    } else {
        name.clone()
    };
    Record::from_rdata(zone, TTL, RData::SOA(soa))
}

fn apex(names: &ClusterRecords, query: &Query) -> ClusterAnswer {
    match query.query_type() {
        RecordType::SOA => ClusterAnswer::found(vec![soa_record(names, query)]),
        RecordType::NS => {
            let server = subdomain(&names.zone, &["ns", "dns"]);
            ClusterAnswer::Found {
                answers: vec![record(query.name(), RData::NS(NS(server.clone())))],
                additionals: names
                    .servers
                    .iter()
                    .map(|it| record(&server, address(*it)))
                    .collect(),
            }
        }
        _ => ClusterAnswer::no_data(),
    }
}

/// Resolves a reverse (PTR) query for a ClusterIP, or else for a ready endpoint of any Service.
fn reverse(names: &ClusterRecords, query: &Query) -> ClusterAnswer {
    let Ok(prefix) = query.name().parse_arpa_name() else {
        return ClusterAnswer::Elsewhere;
    };
    if prefix.prefix_len() != prefix.max_prefix_len() {
        return ClusterAnswer::Elsewhere;
    }
    let services = names.services_at(prefix.addr());
    let mut found: Vec<_> = services.map(|it| service_name(names, it)).collect();
    if found.is_empty() {
        found = endpoint_names(names, prefix.addr());
    }
    if found.is_empty() {
        return ClusterAnswer::Elsewhere;
    }
    let wanted = matches!(query.query_type(), RecordType::PTR | RecordType::ANY);
    let found = found.into_iter().filter(|_| wanted);
    let found = found.map(|it| record(query.name(), RData::PTR(PTR(it))));
    ClusterAnswer::found(found.collect())
}

/// Returns the names of the endpoints at `address`. Those of headless Services come first, because
/// `getnameinfo` uses only the first record, and the pods of a StatefulSet expect their own names.
fn endpoint_names(names: &ClusterRecords, address: IpAddr) -> Vec<Name> {
    let ranked = names.endpoints_at(address).map(|(service, endpoint)| {
        let is_headless = names
            .service(&service)
            .is_some_and(|it| it.target == ServiceDnsTarget::Endpoints);
        (
            !is_headless,
            subdomain(&service_name(names, &service), &[&hostname(endpoint)]),
        )
    });
    let sorted: BTreeSet<_> = ranked.collect();
    sorted.into_iter().map(|it| it.1).collect()
}

/// A DNS query for the name of an existing Service, or for a subdomain of that name.
struct ServiceQuery<'a> {
    names: &'a ClusterRecords,
    query: &'a Query,
    name: ObjectName,
    service: &'a Service,
}

impl ServiceQuery<'_> {
    /// Resolves the query. `labels` are the labels in front of the Service's name.
    fn answer(&self, labels: &[&str]) -> ClusterAnswer {
        if let ServiceDnsTarget::Name(name) = &self.service.target {
            return if labels.is_empty() {
                self.alias(name)
            } else {
                ClusterAnswer::Missing
            };
        }
        let ips = match *labels {
            [] if self.service.target == ServiceDnsTarget::Endpoints => {
                let all: Vec<IpAddr> = self.ready().map(|(it, _)| it.address).collect();
                // A headless Service without ready endpoints is NXDOMAIN (specification, section
                // 2.4.1).
                if all.is_empty() {
                    return ClusterAnswer::Missing;
                }
                all
            }
            [] => self.service.addresses.clone(),
            [protocol] if protocol.starts_with('_') => {
                let mut ports = self.ports().into_iter();
                let exists = ports.any(|it| !it.name.is_empty() && it.protocol == protocol);
                return if exists {
                    ClusterAnswer::no_data()
                } else {
                    ClusterAnswer::Missing
                };
            }
            [endpoint] => {
                let own = self.ready().filter(|(it, _)| hostname(it) == endpoint);
                let own: Vec<IpAddr> = own.map(|(it, _)| it.address).collect();
                if own.is_empty() {
                    return ClusterAnswer::Missing;
                }
                own
            }
            [port, protocol] => {
                let mut ports = self.ports();
                let port = port.strip_prefix('_').unwrap_or_default();
                ports.retain(|it| !port.is_empty() && it.name == port && it.protocol == protocol);
                return if ports.is_empty() {
                    ClusterAnswer::Missing
                } else {
                    self.srv_answer(ports)
                };
            }
            _ => return ClusterAnswer::Missing,
        };
        // Clients of other DNS servers expect an SRV query for the bare Service name to return all
        // ports.
        if labels.is_empty() && self.query.query_type() == RecordType::SRV {
            return self.srv_answer(self.ports());
        }
        ClusterAnswer::found(address_records(self.query, ips))
    }

    fn ready(&self) -> impl Iterator<Item = crate::names::ReadyEndpoint<'_>> {
        self.names.ready_endpoints(&self.name)
    }

    /// Returns the targets of the Service's SRV records. A normal Service has one target per port.
    /// A headless Service has one target per port of each ready endpoint.
    fn ports(&self) -> Vec<SrvTarget> {
        let target = service_name(self.names, &self.name);
        if self.service.target == ServiceDnsTarget::Addresses {
            let ports = self.service.ports.iter();
            let addresses = &self.service.addresses;
            return ports
                .map(|it| SrvTarget::new(&it.name, it.protocol, it.port, &target, addresses))
                .collect();
        }
        let ready = self.ready().flat_map(|(endpoint, ports)| {
            let target = subdomain(&target, &[&hostname(endpoint)]);
            ports.iter().map(move |it| {
                SrvTarget::new(&it.name, it.protocol, it.port, &target, &[endpoint.address])
            })
        });
        ready.collect()
    }

    /// Builds the SRV records (RFC 2782) for `ports`. The addresses of the target hosts are
    /// included as additional records.
    fn srv_answer(&self, ports: Vec<SrvTarget>) -> ClusterAnswer {
        if self.query.query_type() != RecordType::SRV {
            return ClusterAnswer::no_data();
        }
        let (mut answers, mut additionals) = (Vec::new(), Vec::new());
        for port in ports {
            let found = SRV::new(0, WEIGHT, port.number, port.target.clone());
            answers.push(record(self.query.name(), RData::SRV(found)));
            let leads = port.addresses.into_iter();
            additionals.extend(leads.map(|it| record(&port.target, address(it))));
        }
        // A dual-stack endpoint appears twice under the same name.
        for records in [&mut answers, &mut additionals] {
            records.sort_by_cached_key(|it| (it.name.clone(), it.data.to_string()));
            records.dedup();
        }
        ClusterAnswer::Found {
            answers,
            additionals,
        }
    }

    fn alias(&self, target: &str) -> ClusterAnswer {
        // The API accepts an IP address as `externalName`, but it is not a valid CNAME target.
        let target = Some(target).filter(|it| it.parse::<IpAddr>().is_err());
        let Some(Ok(mut target)) = target.map(Name::from_ascii) else {
            return ClusterAnswer::Missing;
        };
        target.set_fqdn(true);
        let found = record(self.query.name(), RData::CNAME(CNAME(target.clone())));
        ClusterAnswer::Alias(Box::new(found), target)
    }
}

/// The data for one SRV record: a port and the host that serves it.
struct SrvTarget {
    name: String,
    protocol: &'static str,
    number: u16,
    target: Name,
    addresses: Vec<IpAddr>,
}

impl SrvTarget {
    fn new(name: &str, protocol: Protocol, number: u16, target: &Name, at: &[IpAddr]) -> Self {
        Self {
            name: name.to_ascii_lowercase(),
            protocol: match protocol {
                Protocol::Tcp => "_tcp",
                Protocol::Udp => "_udp",
                Protocol::Sctp => "_sctp",
            },
            number,
            target: target.clone(),
            addresses: at.to_vec(),
        }
    }
}

/// Returns an endpoint's DNS label. The label is the endpoint's hostname or, if it has none, its IP
/// address written with dashes as separators.
fn hostname(endpoint: &Endpoint) -> String {
    if let Some(name) = &endpoint.hostname {
        return name.to_ascii_lowercase();
    }
    let mut name = endpoint.address.to_string().replace(['.', ':'], "-");
    // A label must not end in a dash, as it would for `fd00::`.
    if name.ends_with('-') {
        name.push('0');
    }
    name
}

/// Parses the IP address that is encoded in a DNS label of a pod's name, such as `10-244-1-2`.
fn pod_address(name: &str) -> Option<IpAddr> {
    let v4 = name.replace('-', ".").parse().map(IpAddr::V4);
    v4.or_else(|_| name.replace('-', ":").parse().map(IpAddr::V6))
        .ok()
}

fn service_name(names: &ClusterRecords, of: &ObjectName) -> Name {
    subdomain(&names.zone, &[&of.name, &of.namespace, "svc"])
}

/// Prepends `labels` to `name`. Returns `name` unchanged if the result would be too long (RFC 1035,
/// section 2.3.4). That cannot happen in practice, because the Kubernetes API limits the length of
/// names.
fn subdomain(name: &Name, labels: &[&str]) -> Name {
    let labels = labels.iter().map(|it| it.as_bytes());
    let all = Name::from_labels(labels).and_then(|it| it.append_domain(name));
    all.unwrap_or_else(|_| name.clone())
}

/// Builds deduplicated A and AAAA records for the addresses that match the query type.
fn address_records(query: &Query, all: impl IntoIterator<Item = IpAddr>) -> Vec<Record> {
    let wanted = query.query_type();
    let mut all: Vec<IpAddr> = all
        .into_iter()
        .filter(|it| match it {
            IpAddr::V4(_) => matches!(wanted, RecordType::A | RecordType::ANY),
            IpAddr::V6(_) => matches!(wanted, RecordType::AAAA | RecordType::ANY),
        })
        .collect();
    all.sort_unstable();
    all.dedup();
    let all = all.into_iter();
    all.map(|it| record(query.name(), address(it))).collect()
}

pub(crate) fn address(it: IpAddr) -> RData {
    match it {
        IpAddr::V4(it) => RData::A(A(it)),
        IpAddr::V6(it) => RData::AAAA(AAAA(it)),
    }
}

pub(crate) fn record(name: &Name, data: RData) -> Record {
    Record::from_rdata(name.clone(), TTL, data)
}
