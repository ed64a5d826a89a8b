//! Validates and parses the responses of upstream servers.
//!
//! Record data stays opaque (RFC 3597), so every record type is relayed byte for byte. Only
//! compressed names are expanded, because their offsets differ in the relayed message.

use hickory_proto::op::{Header, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::NULL;
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder};

use crate::counters::Outcome;
use crate::query::QueryResult;

/// The result of matching a message from an upstream DNS server against the query that was sent to
/// that server.
pub(crate) enum Received {
    /// The message is not a response to the query. It is late or spoofed.
    Unrelated,
    /// The message has the query's ID, but is cut short or otherwise malformed.
    Malformed,
    Response(UpstreamResponse),
}

/// A parsed response of an upstream server.
pub(crate) struct UpstreamResponse {
    /// The response's content. Its outcome is `Forwarded`, or `UpstreamFailed` if another upstream
    /// server should be tried.
    pub(crate) result: QueryResult,
    /// Whether the response has an OPT record (RFC 6891).
    pub(crate) has_edns: bool,
}

/// Parses `packet` as the response to the query with this `id` and `question` (RFC 5452, section
/// 9.1).
pub(crate) fn parse_response(packet: &[u8], id: u16, question: &Query) -> Received {
    let mut decoder = BinDecoder::new(packet);
    let Ok(header) = Header::read(&mut decoder) else {
        return Received::Unrelated;
    };
    let is_response = header.message_type == MessageType::Response;
    if header.id != id || !is_response || header.op_code != OpCode::Query {
        return Received::Unrelated;
    }
    let response = match header.counts.queries {
        1 => match Query::read(&mut decoder) {
            Ok(echoed) if echoed == *question => read_sections(&mut decoder, &header),
            Ok(_) => return Received::Unrelated,
            Err(_) => None,
        },
        0 if header.truncation || is_error(header.response_code) => None,
        _ => return Received::Unrelated,
    };
    match response {
        Some(response) => Received::Response(response),
        // Old servers report an error with a bare header, or with part of the query.
        None if is_error(header.response_code) => Received::Response(UpstreamResponse {
            result: QueryResult::without_records(Outcome::UpstreamFailed, header.response_code),
            has_edns: false,
        }),
        None => Received::Malformed,
    }
}

/// Returns whether the response code `code` means that the server failed. A code that describes the
/// queried name, such as NXDOMAIN, is not a failure.
fn is_error(code: ResponseCode) -> bool {
    !matches!(
        code,
        ResponseCode::NoError | ResponseCode::NXDomain | ResponseCode::YXDomain
    )
}

fn read_sections(decoder: &mut BinDecoder<'_>, header: &Header) -> Option<UpstreamResponse> {
    let mut opt_ttl = None;
    let mut section = |count: u16| {
        let mut records = Vec::new();
        for _ in 0..count {
            let record = read_record(decoder)?;
            // OPT and TSIG records apply to one hop only.
            match record.record_type() {
                RecordType::OPT => opt_ttl = Some(record.ttl),
                RecordType::TSIG => {}
                _ => records.push(record),
            }
        }
        Some(records)
    };
    let answers = section(header.counts.answers)?;
    let authorities = section(header.counts.authorities)?;
    let additionals = section(header.counts.additionals)?;
    let [high_code, ..] = opt_ttl.unwrap_or(0).to_be_bytes();
    let mut result = QueryResult {
        outcome: Outcome::Forwarded,
        code: ResponseCode::from(high_code, header.response_code.low()),
        authentic: header.authentic_data,
        truncated: header.truncation,
        answers,
        authorities,
        additionals,
    };
    // A server that does not offer recursion responds with a referral to other servers.
    let is_referral = result.code == ResponseCode::NoError
        && !(header.recursion_available || header.authoritative)
        && result.answers.is_empty()
        && !result.has_soa();
    if is_referral || is_error(result.code) {
        result.outcome = Outcome::UpstreamFailed;
    }
    Some(UpstreamResponse {
        result,
        has_edns: opt_ttl.is_some(),
    })
}

fn read_record(decoder: &mut BinDecoder<'_>) -> Option<Record> {
    let name = Name::read(decoder).ok()?;
    let code = RecordType::from(decoder.read_u16().ok()?.unverified());
    let class = DNSClass::from(decoder.read_u16().ok()?.unverified());
    let ttl = decoder.read_u32().ok()?.unverified();
    let length = usize::from(decoder.read_u16().ok()?.unverified());
    let start = decoder.index();
    let raw = decoder.read_slice(length).ok()?.unverified();
    if (code == RecordType::A && length != 4) || (code == RecordType::AAAA && length != 16) {
        return None;
    }
    let (offset, count) = embedded_names(code, raw)?;
    let mut rdata = NULL::new();
    rdata.anything.extend(raw.get(..offset)?);
    let mut names = BinDecoder::clone(decoder, u16::try_from(start + offset).ok()?);
    for _ in 0..count {
        let name = Name::read(&mut names).ok()?;
        rdata.anything.extend(name_bytes(&name)?);
    }
    rdata.anything.extend(raw.get(names.index() - start..)?);
    let mut record = Record::from_rdata(name, ttl, RData::Unknown { code, rdata });
    record.dns_class = class;
    Some(record)
}

/// Finds the domain names inside a DNS record's `data` that the sender might have compressed (RFC
/// 3597, section 4). Returns the offset of the first name and the number of consecutive names, or
/// `None` if `data` is too short.
pub(crate) fn embedded_names(kind: RecordType, data: &[u8]) -> Option<(usize, usize)> {
    Some(match u16::from(kind) {
        // NS, MD, MF, CNAME, MB, MG, MR, PTR, NXT, DNAME
        2..=5 | 7..=9 | 12 | 30 | 39 => (0, 1),
        // SOA, MINFO, RP
        6 | 14 | 17 => (0, 2),
        // MX, AFSDB, RT, KX
        15 | 18 | 21 | 36 => (2, 1),
        // SIG
        24 => (18, 1),
        // PX
        26 => (2, 2),
        // SRV
        33 => (6, 1),
        // NAPTR: two numbers and three strings come first.
        35 => {
            let mut offset = 4;
            for _ in 0..3 {
                offset += 1 + usize::from(*data.get(offset)?);
            }
            (offset, 1)
        }
        _ => (0, 0),
    })
}

/// Returns the uncompressed wire format of `name`, or `None` if a label is too long.
pub(crate) fn name_bytes(name: &Name) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(name.len() + 1);
    for label in name {
        bytes.push(u8::try_from(label.len()).ok()?);
        bytes.extend(label);
    }
    bytes.push(0);
    Some(bytes)
}

/// Returns the raw data of a record that came from an upstream server. Returns `None` for a record
/// that this server built.
pub(crate) fn opaque_data(record: &Record) -> Option<&[u8]> {
    match &record.data {
        RData::Unknown { rdata, .. } => Some(rdata.anything.as_slice()),
        _ => None,
    }
}

/// Returns the target of an upstream's CNAME record, or `None` for any other record.
pub(crate) fn cname_target(record: &Record) -> Option<Name> {
    let data = opaque_data(record).filter(|_| record.record_type() == RecordType::CNAME)?;
    Name::read(&mut BinDecoder::new(data)).ok()
}

/// Returns the MINIMUM field of an upstream's SOA record, or `None` for any other record.
pub(crate) fn soa_minimum(record: &Record) -> Option<u32> {
    let data = opaque_data(record).filter(|_| record.record_type() == RecordType::SOA)?;
    data.last_chunk().copied().map(u32::from_be_bytes)
}
