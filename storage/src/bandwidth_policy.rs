//! Decides whether a disk's bandwidth limits its producers, so that even small batches should
//! [bypass](crate::commit_log::bypass) the commit log. This is a pure state machine, whose clock is its samples.
//!
//! Commits queue alike on a disk that lacks bandwidth, operations or flushes. The bypass doubles the rate in the first
//! case, and can cut it to a third in the others. Congestion therefore only starts a *trial*, and the throughput decides:
//!
//! 1. While commits queue, the throughput is the disk's *capacity* with every record written twice.
//! 2. The bypass stays on if it clearly exceeds that capacity. Otherwise the next trial waits, longer each time.
//! 3. It ends when the throughput falls below the capacity, because the commit log would then do as well.
//! 4. It also ends after a while, longer each time, so that the capacity is measured again.
//!
//! The throughput counts written bytes plus the bytes that the bypass saved. Acknowledged bytes would mislead,
//! because writeback can be deferred for longer than a trial lasts.

use std::time::Duration;

use crate::limits::{
    BANDWIDTH_BACKOFF, BANDWIDTH_BACKOFF_FACTOR, BANDWIDTH_CONFIRMATIONS, BANDWIDTH_GAIN_KEPT,
    BANDWIDTH_GAIN_MIN, BANDWIDTH_TRIAL_SAMPLES_MAX,
};

/// The activity that the shards of a disk have observed in some interval.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskUse {
    /// The bytes written to any file.
    pub(crate) written_bytes: u64,
    /// The bytes that the bypass has kept out of commits.
    pub(crate) saved_bytes: u64,
    /// The sum of the times for which each shard had commits in flight.
    pub(crate) busy: Duration,
    /// The part of `busy` in which commits took far longer than a sync, or appends waited for writeback.
    pub(crate) congested: Duration,
}

impl std::ops::AddAssign for DiskUse {
    fn add_assign(&mut self, other: Self) {
        self.written_bytes += other.written_bytes;
        self.saved_bytes += other.saved_bytes;
        self.busy += other.busy;
        self.congested += other.congested;
    }
}

/// The state of the policy for one disk.
#[derive(Debug)]
pub(crate) struct BandwidthPolicy {
    phase: Phase,
    /// The sum of the intervals so far.
    now: Duration,
    /// The end of the pause after a failed trial, or of the bypass after a successful one.
    until: Duration,
    next_pause: Duration,
    next_hold: Duration,
    /// The consecutive samples that speak for leaving the phase.
    streak: u32,
    /// The throughput of the congested samples before the latest trial, in bytes per second.
    congested: [f64; BANDWIDTH_CONFIRMATIONS as usize],
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    Logging,
    /// `gain` is the sum of the ratios to the capacity, over the samples in which the bypass took effect.
    Trial {
        samples: u32,
        gain: f64,
    },
    Bypassing,
}

impl Default for BandwidthPolicy {
    fn default() -> Self {
        Self {
            phase: Phase::Logging,
            now: Duration::ZERO,
            until: Duration::ZERO,
            next_pause: BANDWIDTH_BACKOFF.start,
            next_hold: BANDWIDTH_BACKOFF.start,
            streak: 0,
            congested: Default::default(),
        }
    }
}

impl BandwidthPolicy {
    /// Adds the sample of the next interval. Returns whether the bandwidth now counts as the limit.
    pub(crate) fn observe(&mut self, sample: DiskUse, interval: Duration) -> bool {
        self.now += interval;
        let throughput = (sample.written_bytes + sample.saved_bytes) as f64 / interval.as_secs_f64();
        match self.phase {
            Phase::Logging => {
                let is_congested = sample.congested >= sample.busy.max(interval) / 2 && throughput > 0.0;
                self.congested[self.streak as usize] = throughput;
                if self.confirm(is_congested && self.now >= self.until) {
                    self.congested.sort_by(f64::total_cmp);
                    self.enter(Phase::Trial { samples: 0, gain: 0.0 });
                }
            }
            Phase::Trial { samples, mut gain } => {
                // The segments have to be prepared first, and the batches may be spread too thinly for the bypass.
                if sample.saved_bytes >= sample.written_bytes / 2 {
                    self.streak += 1;
                    gain += throughput / self.capacity();
                }
                self.phase = Phase::Trial { samples: samples + 1, gain };
                self.judge_trial(samples + 1, gain);
            }
            Phase::Bypassing => {
                if self.confirm(!BANDWIDTH_GAIN_KEPT.contains(&(throughput / self.capacity()))) {
                    (self.until, self.next_hold) = (self.now, BANDWIDTH_BACKOFF.start);
                }
                if self.now >= self.until {
                    self.enter(Phase::Logging);
                }
            }
        }
        !matches!(self.phase, Phase::Logging)
    }

    /// Returns the median, which neither a stall nor a burst allowance of the disk distorts.
    fn capacity(&self) -> f64 {
        self.congested[self.congested.len() / 2]
    }

    fn judge_trial(&mut self, samples: u32, gain: f64) {
        let mean_gain = gain / f64::from(self.streak.max(1));
        let is_complete = self.streak == BANDWIDTH_CONFIRMATIONS;
        let is_harmful = self.streak > 0 && mean_gain < BANDWIDTH_GAIN_KEPT.start;
        if is_complete && mean_gain >= BANDWIDTH_GAIN_MIN {
            self.until = self.now + back_off(&mut self.next_hold);
            self.next_pause = BANDWIDTH_BACKOFF.start;
            self.enter(Phase::Bypassing);
        } else if is_complete || is_harmful || samples == BANDWIDTH_TRIAL_SAMPLES_MAX {
            self.until = self.now + back_off(&mut self.next_pause);
            self.next_hold = BANDWIDTH_BACKOFF.start;
            self.enter(Phase::Logging);
        }
    }

    /// Counts a sample that speaks for leaving the phase, or starts over. Returns whether there are enough.
    fn confirm(&mut self, speaks_for_leaving: bool) -> bool {
        self.streak = if speaks_for_leaving { self.streak + 1 } else { 0 };
        self.streak == BANDWIDTH_CONFIRMATIONS
    }

    fn enter(&mut self, phase: Phase) {
        (self.phase, self.streak) = (phase, 0);
    }
}

/// Returns a duration, and lengthens it for the next time.
fn back_off(duration: &mut Duration) -> Duration {
    std::mem::replace(duration, (*duration * BANDWIDTH_BACKOFF_FACTOR).min(BANDWIDTH_BACKOFF.end))
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;
    use crate::limits::BANDWIDTH_SAMPLE_INTERVAL as INTERVAL;

    /// The MB/s of records that a disk takes without and with the bypass, and the MB/s that producers offer.
    struct Load {
        logged: u64,
        bypassed: u64,
        offered: u64,
    }

    const SHORT_OF_BANDWIDTH: Load = Load { logged: 50, bypassed: 95, offered: u64::MAX };
    const SHORT_OF_FLUSHES: Load = Load { logged: 230, bypassed: 80, offered: u64::MAX };

    /// Returns the percentage of the seconds in `judged` in which the bypass is on.
    fn bypassed_percent(judged: Range<u64>, load_at: impl Fn(u64) -> Load) -> u64 {
        let per_second = Duration::from_secs(1).div_duration_f64(INTERVAL) as u64;
        let (mut policy, mut is_on, mut count) = (BandwidthPolicy::default(), false, 0);
        for index in 0..judged.end * per_second {
            let Load { logged, bypassed, offered } = load_at(index / per_second);
            let limit = if is_on { bypassed } else { logged };
            let bytes = limit.min(offered) * 1_000_000 / per_second;
            let saved_bytes = if is_on { bytes } else { 0 };
            let congested = if offered > limit { INTERVAL } else { Duration::ZERO };
            count += u64::from(is_on && index >= judged.start * per_second);
            let sample =
                DiskUse { written_bytes: 2 * bytes - saved_bytes, saved_bytes, busy: INTERVAL, congested };
            is_on = policy.observe(sample, INTERVAL);
        }
        100 * count / ((judged.end - judged.start) * per_second)
    }

    #[test]
    fn disk_short_of_bandwidth_is_bypassed_almost_always() {
        assert_eq!(bypassed_percent(1..4, |_| SHORT_OF_BANDWIDTH), 100);
        assert!(bypassed_percent(0..600, |_| SHORT_OF_BANDWIDTH) >= 98);
    }

    #[test]
    fn disk_short_of_flushes_gets_only_rare_trials() {
        assert!(bypassed_percent(0..20, |_| SHORT_OF_FLUSHES) <= 3);
        assert_eq!(bypassed_percent(0..600, |_| SHORT_OF_FLUSHES), 0);
    }

    #[test]
    fn load_that_only_the_bypass_can_carry_keeps_it_without_congestion() {
        assert!(bypassed_percent(0..600, |_| Load { offered: 70, ..SHORT_OF_BANDWIDTH }) >= 98);
    }

    #[test]
    fn bypass_ends_when_the_commit_log_would_keep_up() {
        let load_at = |second| Load { offered: if second < 30 { 200 } else { 30 }, ..SHORT_OF_BANDWIDTH };
        assert_eq!(bypassed_percent(31..40, load_at), 0);
    }

    #[test]
    fn verdict_follows_a_change_of_the_disk() {
        let slower = |second| if second < 200 { SHORT_OF_FLUSHES } else { SHORT_OF_BANDWIDTH };
        assert!(bypassed_percent(270..400, slower) >= 95);
        let faster = |second| if second < 200 { SHORT_OF_BANDWIDTH } else { SHORT_OF_FLUSHES };
        assert!(bypassed_percent(270..400, faster) <= 1);
    }
}
