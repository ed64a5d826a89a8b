//! A cache of upstream responses, bounded in entries and bytes, with LRU eviction.
//!
//! This module reads no clock. Negative responses are cached as RFC 2308 describes.
//!
//! The cache holds 10,000 responses or 16 MiB, and a negative response for up to 30 seconds.

use std::collections::{BTreeMap, HashMap};
use std::time::Instant;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{Record, RecordType};

use crate::counters::Outcome;
use crate::decode::{opaque_data, soa_minimum};
use crate::query::{QueryResult, UpstreamQuery};

/// The maximum number of cached responses.
const MAX_ENTRIES: usize = 10_000;
/// The maximum size of all cached records, in bytes.
const MAX_BYTES: usize = 16 << 20;
/// The maximum TTL of a forwarded record, in seconds.
const MAX_TTL: u32 = 3600;
/// The maximum TTL of a negative response, in seconds. It is short because names are often queried
/// before they are created.
const MAX_NEGATIVE_TTL: u32 = 30;

/// The counters and the size of the cache of upstream responses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheStats {
    /// The number of lookups that found a response.
    pub hits: u64,
    /// The number of lookups that found no response, or an expired one.
    pub misses: u64,
    /// The number of responses that were removed before they expired, to make room.
    pub evictions: u64,
    /// The number of cached responses. An expired response is counted until a lookup or an eviction
    /// removes it.
    pub entries: usize,
}

impl CacheStats {
    /// The maximum of `entries`.
    pub const CAPACITY: usize = MAX_ENTRIES;
}

#[derive(Default)]
pub(crate) struct ResponseCache {
    entries: HashMap<UpstreamQuery, Entry>,
    /// The keys of `entries`, ordered by `Entry::last_use`. The key of the least recently used
    /// entry comes first.
    by_use: BTreeMap<u64, UpstreamQuery>,
    /// The counter value that was most recently assigned to an entry's `Entry::last_use`.
    sequence: u64,
    /// The approximate memory use of all cached records, which is the sum of `Entry::bytes` over
    /// all entries.
    bytes: usize,
    stats: CacheStats,
}

struct Entry {
    result: QueryResult,
    stored: Instant,
    /// The lowest TTL of the records, in seconds.
    ttl: u32,
    /// The approximate memory use of the records.
    bytes: usize,
    last_use: u64,
}

impl Entry {
    /// Returns the entry's age in whole seconds, or `None` if it has expired.
    fn age(&self, now: Instant) -> Option<u32> {
        let age = now.saturating_duration_since(self.stored).as_secs();
        u32::try_from(age).ok().filter(|it| *it < self.ttl)
    }
}

impl ResponseCache {
    /// Returns the cached response, with its TTLs reduced by the time that it has been cached.
    pub(crate) fn get(&mut self, query: &UpstreamQuery, now: Instant) -> Option<QueryResult> {
        let found = self.entries.get_mut(query);
        let Some((age, entry)) = found.and_then(|it| Some((it.age(now)?, it))) else {
            self.remove(query);
            self.stats.misses += 1;
            return None;
        };
        self.stats.hits += 1;
        self.sequence += 1;
        if let Some(key) = self.by_use.remove(&entry.last_use) {
            self.by_use.insert(self.sequence, key);
        }
        entry.last_use = self.sequence;
        let mut result = entry.result.clone();
        for record in result.records_mut() {
            record.decrement_ttl(age);
        }
        Some(result)
    }

    /// Caps the TTLs of an upstream's response, and stores a copy if the response is cacheable.
    pub(crate) fn insert(&mut self, query: &UpstreamQuery, result: &mut QueryResult, now: Instant) {
        let ttl = cap_ttls(query.question.query_type(), result);
        let bytes: usize = result.records_mut().map(|it| record_size(it)).sum();
        if ttl == 0 || bytes > MAX_BYTES / 8 {
            return;
        }
        self.remove(query);
        while (self.entries.len() >= MAX_ENTRIES || self.bytes + bytes > MAX_BYTES)
            && let Some((_, oldest)) = self.by_use.pop_first()
        {
            let was_valid = self.remove(&oldest).and_then(|it| it.age(now)).is_some();
            self.stats.evictions += u64::from(was_valid);
        }
        self.sequence += 1;
        self.bytes += bytes;
        self.by_use.insert(self.sequence, query.clone());
        let entry = Entry {
            result: result.clone(),
            stored: now,
            ttl,
            bytes,
            last_use: self.sequence,
        };
        self.entries.insert(query.clone(), entry);
    }

    /// Removes all responses, and keeps the counters.
    pub(crate) fn clear(&mut self) {
        *self = Self {
            stats: self.stats,
            ..Self::default()
        };
    }

    pub(crate) fn stats(&self) -> CacheStats {
        CacheStats {
            entries: self.entries.len(),
            ..self.stats
        }
    }

    fn remove(&mut self, query: &UpstreamQuery) -> Option<Entry> {
        let entry = self.entries.remove(query)?;
        self.by_use.remove(&entry.last_use);
        self.bytes -= entry.bytes;
        Some(entry)
    }
}

/// Caps the TTLs of the response to a query of type `kind`. Returns the number of seconds for which
/// the response may be cached.
fn cap_ttls(kind: RecordType, result: &mut QueryResult) -> u32 {
    let is_wanted = |it: &Record| kind == RecordType::ANY || it.record_type() == kind;
    let is_positive = result.code == ResponseCode::NoError
        && !result.answers.is_empty()
        && (result.answers.iter().any(is_wanted) || !result.has_soa());
    for record in result.records_mut() {
        // A TTL with the highest bit set means zero (RFC 2181, section 8).
        let is_valid = i32::try_from(record.ttl).is_ok();
        record.ttl = if is_valid { record.ttl.min(MAX_TTL) } else { 0 };
    }
    if !is_positive {
        for record in &mut result.authorities {
            if let Some(minimum) = soa_minimum(record) {
                record.ttl = record.ttl.min(minimum).min(MAX_NEGATIVE_TTL);
            }
        }
    }
    // A negative response without an SOA record has no TTL (RFC 2308, section 5).
    let has_ttl = is_positive || result.has_soa();
    if result.outcome != Outcome::Forwarded || result.truncated || !has_ttl {
        return 0;
    }
    result.records_mut().map(|it| it.ttl).min().unwrap_or(0)
}

fn record_size(record: &Record) -> usize {
    size_of::<Record>() + record.name.len() + opaque_data(record).map_or(0, <[u8]>::len)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use hickory_proto::op::Query;
    use hickory_proto::rr::rdata::NULL;
    use hickory_proto::rr::{Name, RData};

    use super::*;

    fn query(number: usize) -> UpstreamQuery {
        let name = Name::from_ascii(format!("n{number}.example.")).expect("a name");
        UpstreamQuery {
            question: Query::query(name, RecordType::TXT),
            dnssec_ok: false,
            checking_disabled: false,
        }
    }

    fn record(code: RecordType, ttl: u32, bytes: Vec<u8>) -> Record {
        let rdata = NULL::with(bytes);
        Record::from_rdata(Name::root(), ttl, RData::Unknown { code, rdata })
    }

    fn positive(ttl: u32, size: usize) -> QueryResult {
        QueryResult {
            answers: vec![record(RecordType::TXT, ttl, vec![0; size])],
            ..QueryResult::without_records(Outcome::Forwarded, ResponseCode::NoError)
        }
    }

    fn negative(ttl: u32, minimum: u32) -> QueryResult {
        let data = minimum.to_be_bytes().to_vec();
        QueryResult {
            authorities: vec![record(RecordType::SOA, ttl, data)],
            ..QueryResult::without_records(Outcome::Forwarded, ResponseCode::NXDomain)
        }
    }

    #[test]
    fn ttls_count_down_until_the_response_expires() {
        let start = Instant::now();
        for (mut result, lifetime) in [
            (positive(60, 1), 60),
            (positive(86400, 1), MAX_TTL),
            (negative(20, 10), 10),
            (negative(10, 20), 10),
            (negative(900, 900), MAX_NEGATIVE_TTL),
        ] {
            let mut cache = ResponseCache::default();
            cache.insert(&query(0), &mut result, start);
            let ttls = [0, lifetime - 1, lifetime].map(|age| {
                let now = start + Duration::from_secs(age.into());
                let mut found = cache.get(&query(0), now)?;
                found.records_mut().map(|it| it.ttl).min()
            });
            assert_eq!(ttls, [Some(lifetime), Some(1), None]);
            assert_eq!((cache.stats().entries, cache.bytes), (0, 0));
        }
    }

    #[test]
    fn failures_and_responses_without_a_ttl_are_not_cached() {
        let mut cache = ResponseCache::default();
        for mut result in [
            positive(0, 1),
            positive(1 << 31, 1),
            QueryResult::without_records(Outcome::Forwarded, ResponseCode::NXDomain),
            QueryResult {
                truncated: true,
                ..positive(60, 1)
            },
            QueryResult {
                outcome: Outcome::UpstreamFailed,
                ..negative(60, 60)
            },
        ] {
            cache.insert(&query(0), &mut result, Instant::now());
            assert_eq!(cache.stats().entries, 0, "{result:?}");
        }
    }

    #[test]
    fn the_least_recently_used_response_is_evicted_at_either_limit() {
        let now = Instant::now();
        for (count, size) in [(MAX_ENTRIES + 1, 1), (300, 60_000)] {
            let (mut cache, popular) = (ResponseCache::default(), query(0));
            for number in 0..count {
                cache.insert(&query(number), &mut positive(60, size), now);
                assert!(cache.get(&popular, now).is_some());
            }
            assert!(cache.get(&query(1), now).is_none());
            assert!(cache.stats().evictions > 0);
            assert!(cache.entries.len() <= MAX_ENTRIES && cache.bytes <= MAX_BYTES);
            assert_eq!(cache.by_use.len(), cache.entries.len());
        }
    }
}
