//! Binary search for the highest rate within a loss limit, as in RFC 2544 (section 26.1).
//!
//! Two ideas come from MLRsearch (RFC 9907): early trials are short and later ones long, and the
//! same search serves both loss limits (zero and partial loss).

use std::time::Duration;

use serde_json::{Value, json};

/// The parameters of a throughput search.
#[derive(Clone, Copy, Debug)]
pub struct SearchLimits {
    /// The acceptable loss ratio, from 0 to 1. Use 0 for the no-drop rate (NDR).
    pub loss: f64,
    /// The lowest rate to try, in packets per second.
    pub min_rate: u64,
    /// The highest rate to try, in packets per second.
    pub max_rate: u64,
    /// The precision of the rate search, as a fraction of the packet rate. The search stops when
    /// its lower and upper bounds differ by no more than this fraction.
    pub precision: f64,
    /// The duration of a full-length trial. The search uses such a trial to confirm the rate that
    /// shorter trials have found.
    pub trial: Duration,
}

/// The measurements of one trial.
#[derive(Clone, Copy, Debug)]
pub struct TrialResult {
    /// The achieved send rate, in packets per second.
    pub sent_rate: f64,
    /// The fraction of sent packets that were lost, from 0 to 1.
    pub loss: f64,
    /// Whether the generator failed to reach the requested rate.
    pub fell_short: bool,
}

/// The result of a throughput search.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ThroughputResult {
    /// The highest rate that stayed within the loss limit, in packets per second. `None` if even
    /// the lowest rate exceeded the loss limit, or if the search did not converge.
    pub rate: Option<f64>,
    /// Whether the search was limited by the generator's speed or by the configured maximum rate.
    /// If so, `rate` is only a lower bound.
    pub generator_limited: bool,
    /// Number of trials run.
    pub trials: u32,
}

impl ThroughputResult {
    /// Formats the result as JSON.
    pub fn to_json(&self) -> Value {
        json!({"packets_per_s": self.rate, "generator_limited": self.generator_limited, "trials": self.trials})
    }
}

/// Maximum number of trials in one search.
const MAX_TRIALS: u32 = 40;
/// The duration of a short trial is the full trial duration divided by this number. Short trials
/// only narrow the range of rates to search.
const SHORT_TRIAL_DIVISOR: u32 = 4;

/// Searches for the highest packet rate whose loss is within the limit. Calls `trial` with a rate
/// and a duration to run each trial.
///
/// Short trials bisect the interval between a passing and a failing rate until it is narrow. A
/// full-length trial must then confirm the lower bound. If it fails, the search continues below
/// that rate with full-length trials only.
///
/// # Errors
/// Returns the first error from `trial`.
#[expect(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "rates are far below 2^52"
)]
pub fn search<E>(
    limits: &SearchLimits,
    mut trial: impl FnMut(u64, Duration) -> Result<TrialResult, E>,
) -> Result<ThroughputResult, E> {
    let least = limits.min_rate as f64;
    let (mut good, mut bad) = (least, limits.max_rate as f64);
    let mut rate = bad;
    // Set once a full-length trial contradicts the short ones, which are then no longer used.
    let mut long = false;
    let mut limited = false;
    for trials in 1..=MAX_TRIALS {
        let narrow = bad <= good * (1.0 + limits.precision);
        let full = long || narrow;
        let time = limits.trial / if full { 1 } else { SHORT_TRIAL_DIVISOR };
        let result = trial(rate as u64, time)?;
        let passed = result.loss <= limits.loss;
        if passed {
            // The search cannot go above the rate that the generator achieves.
            good = rate;
            if result.fell_short || rate >= limits.max_rate as f64 {
                good = rate.min(result.sent_rate);
                (bad, limited) = (good, true);
            }
        } else if rate <= least {
            return Ok(ThroughputResult {
                rate: None,
                generator_limited: false,
                trials,
            });
        } else {
            bad = rate;
            if narrow {
                (long, limited) = (true, false);
                good = (rate * (1.0 - 8.0 * limits.precision)).max(least);
            }
        }
        let narrow = bad <= good * (1.0 + limits.precision);
        if passed && full && narrow {
            return Ok(ThroughputResult {
                rate: Some(good.min(result.sent_rate)),
                generator_limited: limited,
                trials,
            });
        }
        // Bisect geometrically, because the bounds may be orders of magnitude apart. Test the lower
        // bound itself if it is unconfirmed.
        rate = if narrow || (long && !passed) {
            good
        } else {
            (good * bad).sqrt()
        };
    }
    Ok(ThroughputResult {
        rate: None,
        generator_limited: false,
        trials: MAX_TRIALS,
    })
}

#[cfg(test)]
#[expect(clippy::cast_precision_loss, reason = "rates are far below 2^52")]
mod tests {
    use super::*;

    const LIMITS: SearchLimits = SearchLimits {
        loss: 0.0,
        min_rate: 1_000,
        max_rate: 10_000_000,
        precision: 0.01,
        trial: Duration::from_secs(4),
    };

    /// Runs a search on a simulated device that forwards `capacity` packets per second. In
    /// full-length trials, the capacity is reduced by the fraction `worse`. The simulated generator
    /// sends at most `most` packets per second.
    fn device(capacity: f64, most: f64, worse: f64, limits: &SearchLimits) -> ThroughputResult {
        let found = search(limits, |rate, time| {
            let sent_rate = most.min(rate as f64);
            let capacity = if time < limits.trial {
                capacity
            } else {
                capacity * (1.0 - worse)
            };
            Ok::<_, ()>(TrialResult {
                sent_rate,
                loss: (1.0 - capacity / sent_rate).max(0.0),
                fell_short: sent_rate < rate as f64 * 0.98,
            })
        });
        found.expect("no trial fails")
    }

    #[test]
    fn finds_the_device_capacity() {
        for capacity in [1_500.0, 750_000.0, 9_900_000.0] {
            let found = device(capacity, 2e7, 0.0, &LIMITS);
            let rate = found.rate.expect("a rate");
            assert!(
                rate <= capacity && rate > capacity * 0.97,
                "{capacity} {found:?}"
            );
            assert!(!found.generator_limited && found.trials < 20, "{found:?}");
        }
    }

    #[test]
    fn long_trial_overrides_short_trials() {
        let found = device(750_000.0, 2e7, 0.1, &LIMITS);
        let rate = found.rate.expect("a rate");
        assert!(rate <= 675_000.0 && rate > 600_000.0, "{found:?}");
    }

    #[test]
    fn some_loss_may_be_allowed() {
        let limits = SearchLimits {
            loss: 0.005,
            ..LIMITS
        };
        let rate = device(750_000.0, 2e7, 0.0, &limits).rate.expect("a rate");
        assert!(
            rate <= 750_000.0 / 0.995 + 1.0 && rate > 745_000.0,
            "{rate}"
        );
    }

    #[test]
    fn reports_generator_limit_and_total_failure() {
        let found = device(2e7, 1_000_000.0, 0.0, &LIMITS);
        assert_eq!(
            (found.rate, found.generator_limited),
            (Some(1_000_000.0), true)
        );
        let found = device(2e7, 2e7, 0.0, &LIMITS);
        assert_eq!((found.rate, found.generator_limited), (Some(1e7), true));
        let found = device(10.0, 2e7, 0.0, &LIMITS);
        assert_eq!((found.rate, found.generator_limited), (None, false));
    }
}
