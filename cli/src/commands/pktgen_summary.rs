//! The results of `viaduct pktgen search`, as text and JSON.

use serde::Serialize;
use viaduct_pktgen::ThroughputResult;

/// The output of `viaduct pktgen search -o json`.
#[derive(Serialize)]
pub(super) struct SearchReport {
    pub(super) ndr: RateReport,
    pub(super) pdr: RateReport,
}

/// The JSON form of a [`SearchSummary`]. The median, minimum and maximum rates are in packets per
/// second, and are `None` if no search found a rate.
#[derive(Serialize)]
pub(super) struct RateReport {
    packets_per_s: Option<f64>,
    min: Option<f64>,
    max: Option<f64>,
    repeats: usize,
    without_result: usize,
    generator_limited: bool,
}

/// The results of repeated rate searches, reported as a median and a range.
pub(super) struct SearchSummary {
    /// The packet rates that the repeated throughput searches found, in ascending order. Searches
    /// that found no rate are left out.
    rates: Vec<f64>,
    without_result: usize,
    generator_limited: bool,
}

impl SearchSummary {
    pub(super) fn new(found: &[ThroughputResult]) -> Self {
        let mut rates: Vec<_> = found.iter().filter_map(|f| f.rate).collect();
        rates.sort_unstable_by(f64::total_cmp);
        Self {
            without_result: found.len() - rates.len(),
            rates,
            generator_limited: found.iter().any(|f| f.generator_limited),
        }
    }

    fn median(&self) -> Option<f64> {
        self.rates.get(self.rates.len() / 2).copied()
    }

    pub(super) fn report(&self) -> RateReport {
        RateReport {
            packets_per_s: self.median(),
            min: self.rates.first().copied(),
            max: self.rates.last().copied(),
            repeats: self.rates.len() + self.without_result,
            without_result: self.without_result,
            generator_limited: self.generator_limited,
        }
    }
}

impl std::fmt::Display for SearchSummary {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (self.median(), &self.rates[..]) {
            (Some(median), [least, .., most]) => {
                write!(f, "{median:.0} packets/s, {least:.0} to {most:.0}")?;
            }
            (Some(rate), _) => write!(f, "{rate:.0} packets/s")?,
            (None, _) => write!(f, "none: packets were lost at every rate tried")?,
        }
        if self.generator_limited {
            write!(f, ", limited by the send rate: the true rate may be higher")?;
        }
        if self.without_result > 0 && !self.rates.is_empty() {
            write!(f, "; {} searches found no rate", self.without_result)?;
        }
        Ok(())
    }
}
