//! Extracts the addresses that a response gives for the queried name.

use std::net::IpAddr;

use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::{DNSClass, Record, RecordType};
use viaduct_ir::domain_name;

use crate::decode::{Received, cname_target, opaque_data, parse_response};

/// The length of the longest CNAME chain that is followed.
const MAX_CNAMES: usize = 16;

/// The addresses at the end of a response's CNAME chain.
#[derive(Debug, PartialEq, Eq)]
pub struct Resolution {
    /// The queried name. A CNAME's target gains nothing: any zone could give it an address.
    pub name: String,
    /// The addresses, each with its TTL in seconds.
    pub addresses: Vec<(IpAddr, u32)>,
}

impl Resolution {
    /// Parses the response to the query with this `id` and `question`. Returns `None` if it has no
    /// address. Records outside the chain are ignored.
    pub(super) fn parse(response: &[u8], id: u16, question: &Query) -> Option<Self> {
        let Received::Response(response) = parse_response(response, id, question) else {
            return None;
        };
        let (code, answers) = (response.result.code, response.result.answers);
        let mut name = question.name().clone();
        for _ in 0..MAX_CNAMES {
            let mut own = answers.iter().filter(|it| it.name == name);
            let Some(target) = own.find_map(cname_target) else {
                break;
            };
            name = target;
        }
        let own = answers.iter().filter(|it| it.name == name);
        let addresses: Vec<_> = own.filter_map(address).collect();
        let name = domain_name(question.name());
        (code == ResponseCode::NoError && !addresses.is_empty()).then_some(Self { name, addresses })
    }
}

fn address(record: &Record) -> Option<(IpAddr, u32)> {
    let data = opaque_data(record).filter(|_| record.dns_class == DNSClass::IN)?;
    let address = match record.record_type() {
        RecordType::A => IpAddr::from(<[u8; 4]>::try_from(data).ok()?),
        RecordType::AAAA => IpAddr::from(<[u8; 16]>::try_from(data).ok()?),
        _ => return None,
    };
    // A TTL with the highest bit set counts as 0 (RFC 2181, section 8).
    let ttl = if record.ttl >> 31 == 0 { record.ttl } else { 0 };
    Some((address.to_canonical(), ttl))
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::{Message, OpCode};
    use hickory_proto::rr::rdata::{A, CNAME};
    use hickory_proto::rr::{Name, RData};

    use super::*;

    #[test]
    fn only_the_end_of_the_chain_counts() {
        let name = |text| Name::from_ascii(text).expect("a name");
        let a = |owner, ttl, n| Record::from_rdata(name(owner), ttl, RData::A(A::new(10, 0, 0, n)));
        let question = Query::query(name("API.a."), RecordType::A);
        let mut response = Message::response(7, OpCode::Query);
        response.add_query(question.clone());
        response.answers = vec![
            a("cdn.b.", 5, 1),
            a("other.b.", 5, 2),
            Record::from_rdata(name("api.a."), 60, RData::CNAME(CNAME(name("CDN.b.")))),
            a("cdn.b.", u32::MAX, 3),
        ];
        response.additionals = vec![a("cdn.b.", 5, 4)];
        let packet = response.to_vec().expect("a message");
        let expected = Resolution {
            name: "api.a".into(),
            addresses: vec![([10, 0, 0, 1].into(), 5), ([10, 0, 0, 3].into(), 0)],
        };
        assert_eq!(Resolution::parse(&packet, 7, &question), Some(expected));
        let other = Query::query(name("other.b."), RecordType::A);
        assert_eq!(Resolution::parse(&packet, 7, &other), None);
        for length in 0..packet.len() {
            assert_eq!(Resolution::parse(&packet[..length], 7, &question), None);
        }
    }
}
