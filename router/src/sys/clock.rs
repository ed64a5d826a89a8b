//! Monotonic clocks and short sleeps.

use std::ptr;
use std::time::Duration;

use crate::tick::Tick;

/// Reads `CLOCK_MONOTONIC`, the clock of `bpf_ktime_get_ns`.
pub(crate) fn now() -> Tick {
    read_clock(libc::CLOCK_MONOTONIC)
}

/// Reads `CLOCK_MONOTONIC_COARSE`, the clock of `bpf_ktime_get_coarse_ns`. This clock advances only
/// on timer interrupts, so it can lag far behind [`now`] if a CPU stalls.
pub(crate) fn coarse_now() -> Tick {
    read_clock(libc::CLOCK_MONOTONIC_COARSE)
}

fn read_clock(clock: libc::clockid_t) -> Tick {
    let mut t = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: clock_gettime(2) writes one timespec to a valid pointer.
    unsafe { libc::clock_gettime(clock, &raw mut t) };
    Tick(
        t.tv_sec
            .cast_unsigned()
            .wrapping_mul(1_000_000_000)
            .wrapping_add(t.tv_nsec.cast_unsigned()),
    )
}

/// Minimises this thread's timer slack, so that short sleeps end on time. The default slack is 50
/// µs (`PR_SET_TIMERSLACK` in prctl(2)).
pub(crate) fn minimize_timer_slack() {
    // SAFETY: prctl(2) with PR_SET_TIMERSLACK takes no pointers.
    unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, 1) };
}

/// Sleeps for `time`, which must be less than a second. Arriving packets do not end the sleep.
pub(crate) fn short_sleep(time: Duration) {
    let time = libc::timespec {
        tv_sec: 0,
        tv_nsec: libc::c_long::from(time.subsec_nanos()),
    };
    // SAFETY: clock_nanosleep(2) reads one timespec. A signal may end the sleep early, which is
    // harmless.
    unsafe { libc::clock_nanosleep(libc::CLOCK_MONOTONIC, 0, &raw const time, ptr::null_mut()) };
}
