//! Sizes each queue's fill ring from a guaranteed share of frames plus frames borrowed from a pool.
//!
//! A queue must absorb the packets that arrive while its worker is busy or descheduled. Traffic
//! often starts with a burst: TCP doubles its window every round trip, and a 1 MB transfer has up
//! to about 380 packets in flight. Frames cannot be withdrawn from a fill ring, and adding them
//! after a burst is too late. Every queue therefore has its own share for a burst.
//!
//! - A queue that uses half of its frames between two visits borrows more.
//! - Each loan is bounded by what remains in the pool, so that early borrowers cannot take it all.
//!   These are the dynamic thresholds of shared-memory switches (Choudhury and Hahne, 1998).
//! - A standing queue, which the worker never empties, borrows little. More frames would only add
//!   latency.
//! - Under fast, steady traffic, a queue uses few frames so that they stay in the CPU cache. It
//!   regains its full share once it is idle.

/// Maximum number of frames in one copy-mode queue, which is the size of its fill ring.
pub const MAX_DEPTH: u32 = 2048;
/// Number of UMEM frames that are reserved for transmitting packets, and so kept out of fill rings.
pub const TX_RESERVE: usize = 2048;
/// The number of frames for a worker whose only socket is on its upcall veth. They fill that
/// socket's RX, TX and completion rings.
pub const UPCALL_FRAMES: usize = 2 * MAX_DEPTH as usize + TX_RESERVE;
/// The number of UMEM frames in each worker's loan pool. A receive queue borrows from this pool
/// when it needs more frames than its guaranteed share.
const LOAN_POOL: u32 = 8192;
/// The number of frames for a worker that also has sockets on the underlay. Those and the upcall
/// veth's socket each have a full fill ring, beside the loan pool and the reserve.
pub const UNDERLAY_FRAMES: usize = (2 * MAX_DEPTH + LOAN_POOL) as usize + TX_RESERVE;
/// Minimum number of frames guaranteed to one queue, even on an interface with many queues.
const MIN_QUEUE_SHARE: u32 = 16;
/// Target number of frames for a standing queue, which its worker never empties. This depth absorbs
/// scheduling jitter. More frames would add latency but no throughput.
const STANDING_DEPTH: u32 = 512;
/// Number of frames that a fill ring must lack before it is refilled. Adding fewer frames does not
/// justify writing to a cache line that is shared with the kernel.
const REFILL_THRESHOLD: u32 = 32;
/// Nanoseconds that a queue must stay non-empty to count as a standing queue, which is one that its
/// worker never empties.
const STANDING_NS: u64 = 10_000_000;
/// Number of consecutive polls that must leave a queue non-empty before it counts as a standing
/// queue (one that its worker never empties). In this many polls, the worker can receive two full
/// rings of packets. Elapsed time alone is not a sufficient test, because the worker may have been
/// descheduled.
const STANDING_VISITS: u32 = 64;
/// Nanoseconds for which a queue's target depth must not grow after the queue was found to be
/// standing (never emptied by its worker).
const GROWTH_HOLDOFF_NS: u64 = 100_000_000;
/// Factor by which a queue's target depth grows. The factor is large because packets are dropped
/// when a queue runs out of frames.
const GROWTH: u32 = 4;
/// The interval in nanoseconds between checks of whether a receive queue has more UMEM frames than
/// it uses.
const REVIEW_NS: u64 = 10_000_000_000;
/// The interval in nanoseconds between checks for a receive queue's unused UMEM frames while the
/// packet rate is high.
const FAST_REVIEW_NS: u64 = 1_000_000_000;
/// The packet rate counts as high if the mean gap between packets is at most this many nanoseconds.
/// This corresponds to 100,000 packets per second.
const FAST_GAP_NS: u64 = 10_000;
/// The minimum number of UMEM frames for a receive queue with fast, steady traffic.
const SHALLOW_DEPTH: u32 = 128;
/// Nanoseconds without packets after which a queue counts as idle.
const IDLE_NS: u64 = 50_000_000;

/// The number of a worker's frames that are still available for queues to borrow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LoanBudget {
    available: u32,
}

impl LoanBudget {
    /// The budget of a queue that cannot borrow.
    pub(crate) const EMPTY: Self = Self { available: 0 };

    /// Creates a budget in which no queue has borrowed any UMEM frames yet.
    #[must_use]
    #[expect(clippy::new_without_default, reason = "it is not nothing")]
    pub const fn new() -> Self {
        Self {
            available: LOAN_POOL,
        }
    }

    /// Returns this budget minus the frames that `queues` have borrowed.
    #[must_use]
    pub fn without<'a>(self, queues: impl Iterator<Item = &'a FillDepth>) -> Self {
        let left = queues.fold(self.available, |left, queue| {
            left.saturating_sub(queue.borrowed)
        });
        Self { available: left }
    }
}

/// The state of a queue when its worker has finished a batch.
#[derive(Debug, Clone, Copy)]
pub struct QueueSnapshot {
    /// Monotonic time in nanoseconds. Must not be zero.
    pub now: u64,
    /// Whether the worker emptied the RX ring.
    pub drained: bool,
    /// Frames in the fill ring.
    pub filled: u32,
    /// Frames in the fill ring, plus those that hold packets waiting in the RX ring.
    pub receiving: u32,
}

/// The controller that decides how many UMEM frames one AF_XDP queue gets for receiving packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FillDepth {
    /// The queue's guaranteed share of frames.
    guaranteed: u32,
    /// Number of frames that the queue had borrowed from the shared pool when the worker last
    /// polled it.
    borrowed: u32,
    /// The number of frames that the queue should have, including its guaranteed share.
    target: u32,
    /// Number of frames that were in the fill ring after the worker last polled the queue.
    last_filled: u32,
    /// The largest number of frames consumed between two polls of the queue, since the last check
    /// for unused frames (`reviewed`).
    peak_used: u32,
    /// The number of packets received since the last check for unused frames (`reviewed`).
    packets: u64,
    /// The time at which packets last arrived, in nanoseconds.
    busy_at: u64,
    /// Number of times that the worker has polled the queue since it was last empty.
    /// `standing_since` is the time of the first of these polls.
    standing: u32,
    standing_since: u64,
    /// The time before which the target depth must not grow, in nanoseconds.
    no_growth_until: u64,
    reviewed: u64,
    /// Whether the queue's target number of frames is constant.
    fixed: bool,
}

impl FillDepth {
    /// Creates the controller of one of `queues` queues, which are guaranteed `frames` together.
    #[must_use]
    pub fn new(frames: u32, queues: usize) -> Self {
        let each = frames.checked_div(u32::try_from(queues).unwrap_or(u32::MAX));
        let own = each.unwrap_or(0).clamp(MIN_QUEUE_SHARE, MAX_DEPTH);
        Self {
            guaranteed: own,
            borrowed: 0,
            target: own,
            last_filled: 0,
            peak_used: 0,
            packets: 0,
            busy_at: 0,
            standing: 0,
            standing_since: 0,
            no_growth_until: 0,
            reviewed: 0,
            fixed: false,
        }
    }

    /// Creates the controller of a queue that always has `frames` frames, and borrows nothing. The
    /// tc programs rely on that for the upcall veth, and a zero-copy driver for the NIC's ring.
    #[must_use]
    pub fn fixed(frames: u32) -> Self {
        Self {
            guaranteed: frames,
            target: frames,
            fixed: true,
            ..Self::new(frames, 1)
        }
    }

    /// Returns the queue's guaranteed share of frames.
    #[inline]
    #[must_use]
    pub const fn guaranteed(&self) -> u32 {
        self.guaranteed
    }

    /// Updates the queue's target depth and its count of borrowed frames. Returns how many frames
    /// to add to the fill ring.
    #[inline]
    pub fn frames_to_add(&mut self, visit: &QueueSnapshot, loans: &mut LoanBudget) -> u32 {
        self.update_target(visit);
        let own = self.guaranteed;
        // Repay the borrowed frames that have been consumed.
        let held = visit.receiving.saturating_sub(own).min(self.borrowed);
        loans.available = loans
            .available
            .saturating_add(self.borrowed.saturating_sub(held));
        self.borrowed = held;
        let loan = self.target.saturating_sub(own);
        // A loan never exceeds what it leaves in the pool.
        let fair = held.saturating_add(loans.available).div_ceil(2);
        let most = self.target.min(own).saturating_add(loan.min(fair));
        let missing = most.saturating_sub(visit.receiving);
        self.last_filled = visit.filled;
        if missing < REFILL_THRESHOLD.min(most.div_ceil(2)) {
            0
        } else {
            missing
        }
    }

    /// Records that the fill ring was refilled, and deducts any frames that the queue borrowed from
    /// the budget `loans`. `filled` and `receiving` are the frame counts after the refill, as
    /// defined in [`QueueSnapshot`].
    #[inline]
    pub const fn record_refill(&mut self, filled: u32, receiving: u32, loans: &mut LoanBudget) {
        self.last_filled = filled;
        let held = receiving.saturating_sub(self.guaranteed);
        let more = held.saturating_sub(self.borrowed);
        loans.available = loans.available.saturating_sub(more);
        self.borrowed = self.borrowed.saturating_add(more);
    }

    #[inline]
    fn update_target(&mut self, visit: &QueueSnapshot) {
        if self.fixed {
            return;
        }
        let now = visit.now;
        let used = self.last_filled.saturating_sub(visit.filled);
        self.peak_used = self.peak_used.max(used);
        self.packets = self.packets.saturating_add(u64::from(used));
        if used > 0 {
            self.busy_at = now;
        }
        if self.is_standing(visit) {
            self.no_growth_until = now.saturating_add(GROWTH_HOLDOFF_NS);
            self.target = STANDING_DEPTH;
        } else if now.saturating_sub(self.busy_at) > IDLE_NS {
            // The queue is idle. Restore its full share, because a burst may come next.
            self.target = self.target.max(self.guaranteed);
        } else if used > self.last_filled / 2 && now >= self.no_growth_until {
            self.target = self.target.saturating_mul(GROWTH).min(MAX_DEPTH);
        }
        self.shrink_if_unused(now);
    }

    /// Returns whether this is a standing queue, which is one that the worker never empties. More
    /// UMEM frames would not help such a queue.
    #[inline]
    const fn is_standing(&mut self, visit: &QueueSnapshot) -> bool {
        if visit.drained {
            self.standing = 0;
            return false;
        }
        if self.standing == 0 {
            self.standing_since = visit.now;
        }
        self.standing = self.standing.saturating_add(1);
        self.standing > STANDING_VISITS
            && visit.now.saturating_sub(self.standing_since) > STANDING_NS
    }

    /// Periodically halves the queue's target number of UMEM frames if most of its frames went
    /// unused.
    #[inline]
    fn shrink_if_unused(&mut self, now: u64) {
        if self.reviewed == 0 {
            self.reviewed = now;
        }
        let age = now.saturating_sub(self.reviewed);
        let fast = age > FAST_REVIEW_NS && self.packets >= age / FAST_GAP_NS;
        if !fast && age <= REVIEW_NS {
            return;
        }
        // Even at half the depth, half of the frames would have stayed unused.
        if self.peak_used <= self.target / 4 {
            self.target /= 2;
        }
        let least = if fast {
            SHALLOW_DEPTH.min(self.guaranteed)
        } else {
            self.guaranteed
        };
        self.target = self.target.max(least);
        (self.reviewed, self.peak_used, self.packets) = (now, 0, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: u32 = 128;
    const TURN: u64 = 50_000;

    /// A simulated receive queue and its worker. A packet is lost if the queue has no free frame
    /// when the packet arrives.
    struct SimulatedQueue {
        depth: FillDepth,
        filled: u32,
        waiting: u32,
        lost: u32,
    }

    impl SimulatedQueue {
        fn new() -> Self {
            Self::with_share(OWN)
        }

        fn with_share(share: u32) -> Self {
            let depth = FillDepth::new(share, 1);
            let (filled, waiting, lost) = (0, 0, 0);
            Self {
                depth,
                filled,
                waiting,
                lost,
            }
        }

        fn turn(&mut self, now: u64, arrivals: u32, taken: u32, loans: &mut LoanBudget) {
            self.lost = arrivals.saturating_sub(self.filled);
            let received = arrivals.min(self.filled);
            self.filled -= received;
            self.waiting += received;
            let visit = QueueSnapshot {
                now,
                drained: self.waiting < taken,
                filled: self.filled,
                receiving: self.filled + self.waiting - taken.min(self.waiting),
            };
            self.waiting -= taken.min(self.waiting);
            let missing = self.depth.frames_to_add(&visit, loans);
            if missing == 0 {
                return;
            }
            self.filled += missing;
            let receiving = self.filled + self.waiting;
            self.depth.record_refill(self.filled, receiving, loans);
        }
    }

    #[test]
    fn a_fixed_queue_may_exceed_the_usual_depth_without_a_loan() {
        let (mut queue, mut loans) = (SimulatedQueue::new(), LoanBudget::new());
        queue.depth = FillDepth::fixed(2 * MAX_DEPTH);
        for turn in 1..1_000 {
            queue.turn(turn * TURN, 64, 64, &mut loans);
            assert_eq!(queue.filled, 2 * MAX_DEPTH);
        }
        assert_eq!(loans, LoanBudget::new());
    }

    #[test]
    fn lightly_used_queue_borrows_nothing() {
        let (mut queue, mut loans) = (SimulatedQueue::new(), LoanBudget::new());
        for turn in 1..10_000 {
            queue.turn(turn * TURN, u32::from(turn % 3 == 0), 64, &mut loans);
        }
        assert!(
            queue.filled <= OWN && queue.filled > OWN - REFILL_THRESHOLD,
            "{}",
            queue.filled
        );
        assert_eq!(loans, LoanBudget::new());
    }

    #[test]
    fn a_first_burst_is_not_lost() {
        let mut loans = LoanBudget::new();
        let mut queues: Vec<_> = (0..110).map(|_| SimulatedQueue::with_share(640)).collect();
        for queue in &mut queues {
            queue.turn(1, 0, 64, &mut loans);
            // Repeat a trickle of single packets followed by a burst.
            for turn in 1..5_000u64 {
                let come = if turn % 1_000 == 0 { 512 } else { 1 };
                queue.turn(turn * TURN, come, 64, &mut loans);
                assert_eq!(queue.lost, 0, "in turn {turn}");
            }
        }
    }

    #[test]
    fn steady_traffic_uses_few_frames_until_idle() {
        let (mut queue, mut loans) = (
            SimulatedQueue::with_share(1024 + REFILL_THRESHOLD),
            LoanBudget::new(),
        );
        let mut now = 1;
        queue.turn(now, 0, 64, &mut loans);
        for _ in 0..200_000 {
            now += TURN;
            queue.turn(now, 20, 64, &mut loans);
            assert_eq!(queue.lost, 0);
        }
        assert!(queue.filled <= SHALLOW_DEPTH, "{}", queue.filled);
        for _ in 0..2 * IDLE_NS / TURN {
            now += TURN;
            queue.turn(now, 0, 64, &mut loans);
        }
        assert!(queue.filled >= 1024, "{}", queue.filled);
        queue.turn(now, 1024, 64, &mut loans);
        assert_eq!(queue.lost, 0);
    }

    #[test]
    fn bursts_overflow_only_until_the_queue_has_grown() {
        let (mut queue, mut loans) = (SimulatedQueue::new(), LoanBudget::new());
        let mut lost = Vec::new();
        for turn in 1..20_000u64 {
            let come = if turn % 100 == 0 { 1000 } else { 0 };
            queue.turn(turn * TURN, come, 64, &mut loans);
            if come > 0 {
                lost.push(queue.lost);
            }
        }
        assert_eq!(lost[..2].iter().filter(|n| **n > 0).count(), 2, "{lost:?}");
        assert!(lost[2..].iter().all(|n| *n == 0), "{lost:?}");
    }

    #[test]
    fn unused_loans_are_repaid_as_packets_arrive() {
        let (mut queue, mut loans) = (SimulatedQueue::new(), LoanBudget::new());
        for turn in 1..1_000 {
            queue.turn(
                turn * TURN,
                if turn % 100 == 0 { 1000 } else { 0 },
                64,
                &mut loans,
            );
        }
        assert!(queue.filled > 1000 && loans.available < LOAN_POOL - 800);
        let later = 2 * REVIEW_NS;
        for turn in 1..100_000 {
            queue.turn(later + turn * REVIEW_NS / 1000, 1, 64, &mut loans);
        }
        assert!(queue.filled <= OWN);
        assert_eq!(loans, LoanBudget::new());
    }

    #[test]
    fn standing_queue_borrows_little() {
        let (mut queue, mut loans) = (SimulatedQueue::new(), LoanBudget::new());
        for turn in 1..10_000 {
            queue.turn(turn * TURN, 100, 64, &mut loans);
        }
        let frames = queue.filled + queue.waiting;
        assert!(
            (STANDING_DEPTH / 2..=STANDING_DEPTH).contains(&frames),
            "{frames}"
        );
    }

    #[test]
    fn descheduled_worker_keeps_a_deep_queue() {
        let (mut queue, mut loans) = (SimulatedQueue::new(), LoanBudget::new());
        let mut now = TURN;
        for _ in 0..20 {
            // The worker is descheduled for 20 ms, and again while it processes the backlog.
            for (come, away) in [(1000, 20_000_000), (500, 20_000_000), (0, TURN)] {
                now += away;
                queue.turn(now, come, 64, &mut loans);
            }
            for _ in 0..100 {
                now += TURN;
                queue.turn(now, 1, 64, &mut loans);
            }
        }
        assert!(queue.filled > 1500, "{}", queue.filled);
    }

    #[test]
    fn competing_queues_borrow_fair_shares() {
        let mut queues: Vec<_> = (0..50).map(|_| SimulatedQueue::new()).collect();
        let mut loans = LoanBudget::new();
        for turn in 1..20_000 {
            for queue in &mut queues {
                queue.turn(
                    turn * TURN,
                    if turn % 100 == 0 { 3000 } else { 0 },
                    64,
                    &mut loans,
                );
            }
        }
        let held = queues.iter().map(|q| q.filled + q.waiting - OWN);
        assert!(held.clone().sum::<u32>() <= LOAN_POOL);
        let (least, most) = (held.clone().min().unwrap(), held.max().unwrap());
        assert!(
            least > LOAN_POOL / 51 / 2 && most < LOAN_POOL / 51 * 2,
            "{least} to {most}"
        );
        let depths = queues.iter().map(|q| &q.depth);
        assert_eq!(LoanBudget::new().without(depths), loans);
    }
}
