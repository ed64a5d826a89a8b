//! The responses of upstream DNS servers, and their relay to a client.

use hickory_proto::op::{Edns, Header, Message, MessageType, OpCode, Query};
use hickory_proto::rr::Record;
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder};

use crate::included::decode::{Received, cname_target, parse_response, soa_minimum};
use crate::included::encode::encode_response;
use crate::included::query::{MAX_UDP_PAYLOAD, QueryResult};

/// Parses a message as the response to its own question, and relays it over UDP and TCP.
pub(crate) fn check(packet: &[u8]) -> bool {
    let mut decoder = BinDecoder::new(packet);
    let Ok(header) = Header::read(&mut decoder) else {
        return false;
    };
    let question = Query::read(&mut decoder).unwrap_or_default();
    let Received::Response(response) = parse_response(packet, header.id, &question) else {
        return false;
    };
    let result = &response.result;
    for record in result.answers.iter().chain(&result.authorities) {
        let _ = (cname_target(record), soa_minimum(record));
    }
    // A response without a question has no records to relay.
    if header.counts.queries == 1 && question.name().is_fqdn() {
        let mut request = Message::new(header.id, MessageType::Query, OpCode::Query);
        request.add_query(question);
        relay(&request, result, 512);
        request.set_edns(Edns::new());
        relay(&request, result, MAX_UDP_PAYLOAD);
        relay(&request, result, u16::MAX);
    }
    true
}

/// Encodes `result` for a client. Asserts that the response fits in `max_size` bytes, that its
/// records are unchanged, and that the TC bit is set if an answer is missing.
fn relay(request: &Message, result: &QueryResult, max_size: u16) {
    let encoded = encode_response(request, result, max_size).expect("encoded");
    assert!(encoded.len() <= usize::from(max_size));
    let Received::Response(response) = parse_response(&encoded, request.id, &request.queries[0])
    else {
        panic!("the relayed response is invalid: {encoded:02x?}");
    };
    assert_eq!(response.has_edns, request.edns.is_some());
    let relayed = response.result;
    assert_eq!(relayed.code.low(), result.code.low());
    assert_prefix(&relayed.answers, &result.answers);
    assert_prefix(&relayed.authorities, &result.authorities);
    assert_prefix(&relayed.additionals, &result.additionals);
    let is_complete = !result.truncated && relayed.answers.len() == result.answers.len();
    assert!(is_complete || relayed.truncated, "the TC bit is missing");
}

fn assert_prefix(relayed: &[Record], original: &[Record]) {
    assert!(relayed.len() <= original.len());
    for (relayed, original) in relayed.iter().zip(original) {
        // The comparison of records ignores the TTL.
        assert_eq!((relayed, relayed.ttl), (original, original.ttl));
    }
}
