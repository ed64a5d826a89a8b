//! Encodes responses to clients, with name compression and truncation (RFC 1035, section 4.1).
//!
//! hickory's encoder compresses only the first 120 names of a message. This one compresses all of
//! them, so that about 4,000 A records fit into a response over TCP.

use std::borrow::Cow;
use std::collections::HashMap;

use hickory_proto::op::{Header, HeaderCounts, Message, Metadata, Query};
use hickory_proto::rr::{Record, RecordType};
use hickory_proto::serialize::binary::{BinEncodable, BinEncoder, NameEncoding};

use crate::counters::Outcome;
use crate::decode::{embedded_names, name_bytes, opaque_data};
use crate::query::{MAX_UDP_PAYLOAD, QueryResult, dnssec_ok};

/// The size of a DNS header, in bytes.
const HEADER_SIZE: usize = 12;
/// The size of an OPT record without options, in bytes.
const OPT_SIZE: usize = 11;
/// The highest offset that a compression pointer can hold.
const MAX_POINTER: u16 = 0x3fff;

/// Encodes the response to `request` in at most `max_size` bytes. If required records do not fit,
/// the TC bit tells the client to retry over TCP.
pub(crate) fn encode_response(
    request: &Message,
    result: &QueryResult,
    max_size: u16,
) -> Option<Vec<u8>> {
    let has_edns = request.edns.is_some();
    let mut encoder = Encoder {
        bytes: vec![0; HEADER_SIZE],
        limit: usize::from(max_size) - if has_edns { OPT_SIZE } else { 0 },
        question: request.queries.first(),
        suffixes: HashMap::new(),
    };
    let mut counts = HeaderCounts {
        queries: encoder.write_question()?,
        ..HeaderCounts::default()
    };
    let mut metadata = Metadata::response_from_request(&request.metadata);
    metadata.response_code = result.code;
    metadata.recursion_available = true;
    metadata.authoritative = matches!(result.outcome, Outcome::Cluster | Outcome::Hosts);
    // Only a client that shows interest gets the AD bit (RFC 6840, section 5.8).
    metadata.authentic_data = result.authentic && (request.authentic_data || dnssec_ok(request));
    metadata.truncation = result.truncated;

    // Omitting extra information must not set the TC bit (RFC 2181, section 9).
    let is_ns = |it: &Record| it.record_type() == RecordType::NS;
    let needs_authorities = result.answers.is_empty() || !result.authorities.iter().all(is_ns);
    for (records, count, is_required) in [
        (&result.answers, &mut counts.answers, true),
        (
            &result.authorities,
            &mut counts.authorities,
            needs_authorities,
        ),
        (&result.additionals, &mut counts.additionals, false),
    ] {
        let start = encoder.bytes.len();
        *count = encoder.write_records(records)?;
        if usize::from(*count) < records.len() {
            if is_required {
                metadata.truncation = true;
            } else {
                encoder.bytes.truncate(start);
                *count = 0;
            }
            break;
        }
    }

    let mut bytes = encoder.bytes;
    if has_edns {
        // The OPT record (RFC 6891, section 6.1.2) echoes the DO bit (RFC 3225, section 3).
        let flags = if dnssec_ok(request) { 0x80 } else { 0 };
        bytes.push(0);
        bytes.extend(u16::from(RecordType::OPT).to_be_bytes());
        bytes.extend(MAX_UDP_PAYLOAD.to_be_bytes());
        bytes.extend([result.code.high(), 0, flags, 0, 0, 0]);
        counts.additionals += 1;
    }
    let header = Header { metadata, counts };
    bytes[..HEADER_SIZE].copy_from_slice(&header.to_bytes().ok()?);
    Some(bytes)
}

/// A message that is being written. Its methods return `None` for data that cannot be encoded.
struct Encoder<'a> {
    bytes: Vec<u8>,
    /// The maximum length of `bytes`.
    limit: usize,
    question: Option<&'a Query>,
    /// The table for DNS name compression. It maps the uncompressed wire format of each written
    /// name and name suffix to its offset in `bytes`.
    suffixes: HashMap<Vec<u8>, u16>,
}

impl Encoder<'_> {
    /// Writes the question section, and returns the number of questions.
    fn write_question(&mut self) -> Option<u16> {
        let Some(question) = self.question else {
            return Some(0);
        };
        self.write_name(&name_bytes(question.name())?)?;
        self.write_u16(question.query_type().into());
        self.write_u16(question.query_class().into());
        Some(1)
    }

    /// Writes `records` in order until one does not fit, and returns the number written. If a
    /// record did not fit, the caller must not write any more names, because a compression pointer
    /// could refer to the discarded record.
    fn write_records(&mut self, records: &[Record]) -> Option<u16> {
        let mut count = 0;
        for record in records {
            let start = self.bytes.len();
            self.write_record(record)?;
            if self.bytes.len() > self.limit {
                self.bytes.truncate(start);
                break;
            }
            count += 1;
        }
        Some(count)
    }

    fn write_record(&mut self, record: &Record) -> Option<()> {
        // A cached record may have the letter case of an earlier query.
        let queried = self.question.map(Query::name);
        let owner = queried.filter(|it| **it == record.name);
        self.write_name(&name_bytes(owner.unwrap_or(&record.name))?)?;
        let kind = record.record_type();
        self.write_u16(kind.into());
        self.write_u16(record.dns_class.into());
        self.bytes.extend(record.ttl.to_be_bytes());
        self.write_u16(0);

        let start = self.bytes.len();
        let data = uncompressed_data(record)?;
        let mut rest: &[u8] = &data;
        // Names in newer record types must not be compressed (RFC 3597, section 4).
        if matches!(
            kind,
            RecordType::CNAME | RecordType::MX | RecordType::NS | RecordType::PTR | RecordType::SOA
        ) {
            let (offset, count) = embedded_names(kind, rest)?;
            let (fixed, names) = rest.split_at_checked(offset)?;
            self.bytes.extend(fixed);
            rest = names;
            for _ in 0..count {
                rest = self.write_name(rest)?;
            }
        }
        self.bytes.extend(rest);
        let length = u16::try_from(self.bytes.len() - start).ok()?;
        self.bytes[start - 2..start].copy_from_slice(&length.to_be_bytes());
        Some(())
    }

    /// Compresses and writes the name at the start of `data`. Returns the bytes after that name.
    fn write_name<'d>(&mut self, data: &'d [u8]) -> Option<&'d [u8]> {
        let mut end = 0;
        while *data.get(end)? != 0 {
            end += 1 + usize::from(data[end]);
        }
        let (mut name, rest) = data.split_at(end + 1);
        while name.len() > 1 {
            if let Some(&offset) = self.suffixes.get(name) {
                self.write_u16(0xc000 | offset);
                return Some(rest);
            }
            if let Ok(offset @ ..=MAX_POINTER) = u16::try_from(self.bytes.len()) {
                self.suffixes.insert(name.to_vec(), offset);
            }
            let (label, suffix) = name.split_at(1 + usize::from(name[0]));
            self.bytes.extend(label);
            name = suffix;
        }
        self.bytes.push(0);
        Some(rest)
    }

    fn write_u16(&mut self, value: u16) {
        self.bytes.extend(value.to_be_bytes());
    }
}

fn uncompressed_data(record: &Record) -> Option<Cow<'_, [u8]>> {
    if let Some(data) = opaque_data(record) {
        return Some(Cow::Borrowed(data));
    }
    let mut data = Vec::new();
    let mut encoder = BinEncoder::new(&mut data);
    encoder.set_name_encoding(NameEncoding::Uncompressed);
    record.data.emit(&mut encoder).ok()?;
    Some(Cow::Owned(data))
}
