//! Static hosts: configured names with fixed addresses, like the entries of `/etc/hosts`.

use std::collections::HashMap;
use std::net::IpAddr;

use hickory_proto::op::Query;
use hickory_proto::rr::rdata::PTR;
use hickory_proto::rr::{Name, RData, Record, RecordType};

use crate::answer::{address, record};

/// A DNS name with statically configured addresses. These addresses take precedence over the
/// cluster's records and over responses from upstream servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StaticHost {
    /// The fully qualified name. Its subdomains are not affected.
    pub name: Name,
    /// The addresses for the name's A and AAAA records. Each also gets a PTR record.
    pub addresses: Vec<IpAddr>,
}

/// The record data of all static hosts, by owner name.
pub(crate) struct StaticHosts(HashMap<Name, Vec<RData>>);

impl StaticHosts {
    pub(crate) fn new(hosts: &[StaticHost]) -> Self {
        let mut records = HashMap::<Name, Vec<RData>>::new();
        for host in hosts {
            for ip in &host.addresses {
                let forward = records.entry(host.name.clone()).or_default();
                forward.push(address(*ip));
                let reverse = records.entry(Name::from(*ip)).or_default();
                reverse.push(RData::PTR(PTR(host.name.clone())));
            }
        }
        Self(records)
    }

    /// Returns the records of the queried type, or `None` if the name is not a static host.
    pub(crate) fn answer(&self, query: &Query) -> Option<Vec<Record>> {
        let kind = query.query_type();
        let all = self.0.get(query.name())?.iter();
        let wanted = all.filter(|it| kind == RecordType::ANY || it.record_type() == kind);
        Some(wanted.map(|it| record(query.name(), it.clone())).collect())
    }
}
