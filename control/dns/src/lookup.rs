//! Follows a query's CNAME chain through static hosts, cluster names and upstream responses.
//!
//! This module does no I/O. Its caller supplies the upstream responses.

use std::mem;

use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::{Name, Record, RecordType};
use rand::seq::SliceRandom;

use crate::answer::{ClusterAnswer, answer, soa_record};
use crate::counters::Outcome;
use crate::decode::cname_target;
use crate::hosts::StaticHosts;
use crate::names::ClusterRecords;
use crate::query::{QueryResult, UpstreamQuery};

/// The maximum number of names that are resolved while following the CNAME chain of one client
/// query.
const MAX_STEPS: usize = 8;
/// The maximum number of CNAME records that are followed within one upstream response.
const MAX_UPSTREAM_CHAIN: usize = 32;
/// The maximum number of alias records, including their DNSSEC signatures, that are kept for one
/// pending query.
const MAX_ALIASES: usize = 128;

/// The names that this server resolves without an upstream server.
pub(crate) struct LocalNames<'a> {
    pub(crate) hosts: &'a StaticHosts,
    pub(crate) cluster: &'a ClusterRecords,
}

impl LocalNames<'_> {
    fn answer(&self, query: &Query) -> (Outcome, ClusterAnswer) {
        match self.hosts.answer(query) {
            Some(answers) => (Outcome::Hosts, ClusterAnswer::found(answers)),
            None => (Outcome::Cluster, answer(self.cluster, query)),
        }
    }

    fn contains(&self, name: &Name) -> bool {
        let query = Query::query(name.clone(), RecordType::CNAME);
        !matches!(self.answer(&query), (_, ClusterAnswer::Elsewhere))
    }
}

/// The progress of one client query along its CNAME chain.
pub(crate) struct Lookup {
    /// The query for the name at the current end of the chain.
    pub(crate) query: UpstreamQuery,
    /// The records that lead from the client's name to the name in `query`.
    aliases: Vec<Record>,
    steps: usize,
    /// Whether an upstream response is part of the chain.
    forwarded: bool,
    /// Whether every response in the CNAME chain so far had the AD (authentic data) bit set.
    authentic: bool,
}

impl Lookup {
    pub(crate) fn new(query: UpstreamQuery) -> Self {
        Self {
            query,
            aliases: Vec::new(),
            steps: 0,
            forwarded: false,
            authentic: true,
        }
    }

    /// Resolves the query using local names and `cached` upstream responses. Returns `None` if an
    /// upstream query is needed. The caller must then forward [`Self::query`] and pass the response
    /// to [`Self::accept`].
    pub(crate) fn advance(
        &mut self,
        local: &LocalNames<'_>,
        cached: impl Fn(&UpstreamQuery) -> Option<QueryResult>,
    ) -> Option<QueryResult> {
        while self.steps < MAX_STEPS {
            let (outcome, answer) = local.answer(&self.query.question);
            let mut result = QueryResult::without_records(outcome, ResponseCode::NoError);
            match answer {
                ClusterAnswer::Elsewhere => {
                    let response = cached(&self.query)?;
                    let complete = self.accept(local, response);
                    if complete.is_none() {
                        continue;
                    }
                    return complete;
                }
                ClusterAnswer::NotYet => return Some(QueryResult::failure(Outcome::NotYet)),
                ClusterAnswer::Alias(record, target) => {
                    self.authentic = false;
                    self.aliases.push(*record);
                    if self.follows_aliases() {
                        self.continue_at(target);
                        continue;
                    }
                }
                ClusterAnswer::Missing => {
                    result.code = ResponseCode::NXDomain;
                    result.authorities = vec![soa_record(local.cluster, &self.query.question)];
                }
                ClusterAnswer::Found { answers, .. } if answers.is_empty() => {
                    result.authorities = vec![soa_record(local.cluster, &self.query.question)];
                }
                ClusterAnswer::Found {
                    answers,
                    additionals,
                } => (result.answers, result.additionals) = (answers, additionals),
            }
            result.outcome = self.outcome(outcome);
            return Some(self.complete(result));
        }
        Some(QueryResult::failure(self.outcome(Outcome::Cluster)))
    }

    /// Processes `result`, which is an upstream server's response to [`Self::query`], and returns
    /// the final result. Returns `None` if the CNAME chain continues at another name, which
    /// [`Self::advance`] then resolves.
    pub(crate) fn accept(
        &mut self,
        local: &LocalNames<'_>,
        mut result: QueryResult,
    ) -> Option<QueryResult> {
        self.forwarded = true;
        self.authentic &= result.authentic;
        // An upstream has no authority over the cluster zone.
        for section in [
            &mut result.answers,
            &mut result.authorities,
            &mut result.additionals,
        ] {
            section.retain(|it| !local.cluster.zone.zone_of(&it.name));
        }
        let Some((owners, target)) = self.open_chain(local, &result) else {
            return Some(self.complete(result));
        };
        let is_alias = |it: &Record| {
            matches!(
                it.record_type(),
                RecordType::CNAME | RecordType::DNAME | RecordType::RRSIG
            ) && owners.iter().any(|owner| it.name.zone_of(owner))
        };
        self.aliases
            .extend(result.answers.into_iter().filter(is_alias));
        if self.aliases.len() > MAX_ALIASES {
            return Some(QueryResult::failure(Outcome::UpstreamFailed));
        }
        self.continue_at(target);
        None
    }

    /// Returns the owner names and the final target of the CNAME chain in `result`, but only if
    /// this server must resolve that target itself. This server resolves the target if it is a
    /// local name, or if the upstream server left it unresolved. An authoritative server leaves
    /// names outside its zones unresolved.
    fn open_chain(
        &self,
        local: &LocalNames<'_>,
        result: &QueryResult,
    ) -> Option<(Vec<Name>, Name)> {
        if !self.follows_aliases() {
            return None;
        }
        let mut name = self.query.question.name().clone();
        let mut owners = Vec::new();
        while owners.len() < MAX_UPSTREAM_CHAIN {
            let mut owned = result.answers.iter().filter(|it| it.name == name);
            let Some(target) = owned.find_map(cname_target) else {
                break;
            };
            owners.push(mem::replace(&mut name, target));
            if local.contains(&name) {
                return Some((owners, name));
            }
        }
        let is_unresolved = !owners.is_empty()
            && result.code == ResponseCode::NoError
            && !result.has_soa()
            && result.answers.iter().all(|it| it.name != name);
        is_unresolved.then_some((owners, name))
    }

    fn follows_aliases(&self) -> bool {
        let kind = self.query.question.query_type();
        !matches!(kind, RecordType::CNAME | RecordType::ANY)
    }

    fn continue_at(&mut self, target: Name) {
        self.steps += 1;
        self.query.question.set_name(target);
    }

    /// Returns the outcome to count for a CNAME chain whose last name was resolved locally. The
    /// outcome is `Forwarded` if an earlier name needed an upstream response, and `local`
    /// otherwise.
    fn outcome(&self, local: Outcome) -> Outcome {
        if self.forwarded {
            Outcome::Forwarded
        } else {
            local
        }
    }

    /// Builds the final result of the client's query. `result` is the result for the last name in
    /// the CNAME chain.
    fn complete(&mut self, mut result: QueryResult) -> QueryResult {
        // Shuffle to spread the load, because many clients use only the first record.
        let is_same_set =
            |a: &Record, b: &Record| a.record_type() == b.record_type() && a.name == b.name;
        for set in result.answers.chunk_by_mut(is_same_set) {
            if matches!(
                set[0].record_type(),
                RecordType::A | RecordType::AAAA | RecordType::MX | RecordType::SRV
            ) {
                set.shuffle(&mut rand::rng());
            }
        }
        result.answers.splice(0..0, mem::take(&mut self.aliases));
        result.authentic &= self.authentic;
        result
    }
}
