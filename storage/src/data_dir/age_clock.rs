//! A clock for retention and expiry that is protected against wall clock jumps, including across restarts.
//!
//! Expired data is gone for good, and the wall clock can be wrong: a machine may boot in the wrong year, or a
//! time server may return nonsense. This clock therefore advances with elapsed time from the last trusted
//! value. A wall clock that is far ahead may still be right, for example after a long downtime, so it is
//! trusted once it has run steadily for an hour within one process. The trusted time is stored in the `clock`
//! file. It is not derived from file modification times, which a wrong clock may have set.
//!
//! There are two readings, because timestamps come from two sources:
//!
//! * [`AgeClock::now`] ages what this broker timestamps: committed offsets, groups and producers. It never
//!   goes backwards. State written while the wall clock was behind gets the correct time, so it does not
//!   appear old once the clock is fixed.
//! * [`AgeClock::now_for_records`] ages what others timestamp. It follows a backward jump immediately.
//!   Otherwise, after a fast clock had been trusted and then fixed, all new records would appear old.
//!
//! The second reading is never later than the first. New state is timestamped with [`AgeClock::stamp`], which
//! is never behind the wall clock. Otherwise, that state would suddenly age by the size of the jump when the
//! wall clock becomes trusted. A timestamp that is too late only delays expiry.
//!
//! If only a file's modification time tells the age of its records, it is corrected by the largest amount by
//! which the wall clock has ever lagged the first reading.
//!
//! ```text
//! <data>/clock    "1790000000000 1790000000000 0 7f3b21c4": the two readings and the largest lag,
//!                 in milliseconds, then the CRC-32C of the preceding text
//! ```
//!
//! The CRC guards against a flipped bit expiring all data. The file is written before anything else at
//! startup. If it is lost or corrupt, the time of the latest checkpoint is used.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use reactor::injected_bugs::{InjectedBug, is_injected};

use super::shard_removal::shard_number;
use super::slot_files;
use crate::data_dir::{read_text, replace_file};
use crate::limits::{CLOCK_AHEAD_MAX, CLOCK_DRIFT_MAX, CLOCK_PERSIST_INTERVAL, CLOCK_TRUST_DELAY};
use crate::types::Timestamp;

pub(super) const CLOCK_FILE: &str = "clock";

/// The two trusted readings, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct TrustedTime {
    broker_ms: i64,
    records_ms: i64,
    /// The largest lag of the wall clock so far, that is, how early file modification times may be.
    max_lag_ms: i64,
}

impl TrustedTime {
    fn at(at_ms: i64) -> TrustedTime {
        TrustedTime { broker_ms: at_ms, records_ms: at_ms, max_lag_ms: 0 }
    }

    fn encode(self) -> String {
        let numbers = format!("{} {} {}", self.broker_ms, self.records_ms, self.max_lag_ms);
        format!("{numbers} {:08x}\n", wire::checksum::crc32c(numbers.as_bytes()))
    }

    fn parse(text: &str) -> Option<TrustedTime> {
        let (numbers, crc) = text.trim_end().rsplit_once(' ')?;
        if u32::from_str_radix(crc, 16).ok()? != wire::checksum::crc32c(numbers.as_bytes()) {
            return None;
        }
        let mut numbers = numbers.split(' ').map(|number| number.parse().ok());
        let trusted = TrustedTime {
            broker_ms: numbers.next()??,
            records_ms: numbers.next()??,
            max_lag_ms: numbers.next()??,
        };
        numbers.next().is_none().then_some(trusted)
    }

    fn differs_from(self, other: TrustedTime, threshold: Duration) -> bool {
        let numbers = |trusted: TrustedTime| [trusted.broker_ms, trusted.records_ms, trusted.max_lag_ms];
        let mut pairs = numbers(self).into_iter().zip(numbers(other));
        pairs.any(|(ours, theirs)| u128::from(ours.abs_diff(theirs)) >= threshold.as_millis())
    }
}

/// The current period in which the wall clock has kept pace with the monotonic clock.
#[derive(Clone, Copy, Debug)]
struct SteadyPeriod {
    /// The wall clock's offset from the monotonic clock at the start of the period.
    ahead_ms: i64,
    since_ms: i64,
}

/// [`AgeClock::now`] and [`AgeClock::stamp`], read at the same instant.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockReading {
    /// See [`AgeClock::now`].
    pub(crate) now: Timestamp,
    /// See [`AgeClock::stamp`].
    pub(crate) stamp: Timestamp,
}

/// The range of plausible current times. It is used to validate timestamps from clients, whose clock may be
/// the correct one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClockBounds {
    /// The wall clock time.
    pub wall: Timestamp,
    /// The earliest plausible time. It is never later than `wall`.
    pub earliest: Timestamp,
    /// The latest plausible time. It is never earlier than `wall`.
    pub latest: Timestamp,
}

/// The clock used for retention and expiry. It resumes from the time persisted in the data directory, and
/// does not follow large forward jumps of the wall clock until they prove stable.
#[derive(Debug)]
pub struct AgeClock {
    trusted: Cell<TrustedTime>,
    /// The monotonic time at which `trusted` was last updated.
    updated_at_ms: Cell<i64>,
    steady: Cell<SteadyPeriod>,
    /// How far the wall clock is ahead while it is not trusted.
    untrusted_jump_ms: Cell<Option<i64>>,
    /// The value last written to the file, or that failed to be written.
    persisted: Cell<TrustedTime>,
    /// Whether a warning about the current jump has been logged.
    logged: Cell<bool>,
    /// See [`AgeClock::set_cluster_lag`].
    cluster_lag_ms: Cell<i64>,
}

impl AgeClock {
    /// Resumes from the time that was trusted when the data directory was last used.
    pub(crate) async fn load(data_dir: &Path) -> AgeClock {
        let trusted = match read(data_dir).await {
            Some(trusted) => trusted,
            None => initial_time(data_dir).await,
        };
        AgeClock::resume(trusted, reactor::wall_clock_ms(), monotonic_ms())
    }

    fn resume(trusted: TrustedTime, wall_ms: i64, monotonic_ms: i64) -> AgeClock {
        AgeClock {
            trusted: Cell::new(trusted),
            updated_at_ms: Cell::new(monotonic_ms),
            steady: Cell::new(SteadyPeriod { ahead_ms: wall_ms - monotonic_ms, since_ms: monotonic_ms }),
            untrusted_jump_ms: Cell::new(None),
            persisted: Cell::new(trusted),
            logged: Cell::new(false),
            cluster_lag_ms: Cell::new(0),
        }
    }

    /// Sets how far this node's wall clock is behind those of the other nodes. New timestamps are advanced by
    /// that much, because the other nodes will age them. Local expiry is unaffected.
    pub fn set_cluster_lag(&self, lag_ms: i64) {
        self.cluster_lag_ms.set(lag_ms.max(0));
    }

    fn cluster_time(&self, wall_ms: i64) -> i64 {
        wall_ms.saturating_add(self.cluster_lag_ms.get())
    }

    /// Returns the time against which timestamps written by this broker are aged.
    pub fn now(&self) -> Timestamp {
        self.reading().now
    }

    /// Returns the time with which to timestamp new state. It is never behind the wall clock.
    pub fn stamp(&self) -> Timestamp {
        self.reading().stamp
    }

    /// Returns [`Self::now`] and [`Self::stamp`] from a single clock read.
    pub(crate) fn reading(&self) -> ClockReading {
        let wall_ms = reactor::wall_clock_ms();
        let now_ms = self.update(wall_ms, monotonic_ms()).broker_ms;
        ClockReading { now: Timestamp(now_ms), stamp: Timestamp(now_ms.max(self.cluster_time(wall_ms))) }
    }

    /// Returns the time against which record timestamps are aged.
    pub fn now_for_records(&self) -> Timestamp {
        Timestamp(self.update(reactor::wall_clock_ms(), monotonic_ms()).records_ms)
    }

    /// Returns the range of plausible current times.
    pub fn bounds(&self) -> ClockBounds {
        let wall_ms = reactor::wall_clock_ms();
        bounds(self.update(wall_ms, monotonic_ms()), self.cluster_time(wall_ms))
    }

    /// Corrects a file's modification time so that it is not earlier than the true time.
    pub(crate) fn correct_mtime(&self, mtime: Timestamp) -> Timestamp {
        Timestamp(mtime.0.saturating_add(self.trusted.get().max_lag_ms))
    }

    /// Updates and returns the trusted time, given the current wall and monotonic clocks.
    fn update(&self, wall_ms: i64, monotonic_ms: i64) -> TrustedTime {
        let elapsed_ms = monotonic_ms - self.updated_at_ms.replace(monotonic_ms);
        let ahead_ms = wall_ms - monotonic_ms;
        let mut steady = self.steady.get();
        if u128::from(ahead_ms.abs_diff(steady.ahead_ms)) > CLOCK_DRIFT_MAX.as_millis() {
            steady = SteadyPeriod { ahead_ms, since_ms: monotonic_ms };
            self.steady.set(steady);
        }
        let is_proven = monotonic_ms - steady.since_ms >= CLOCK_TRUST_DELAY.as_millis() as i64
            || is_injected(InjectedBug::WallClockTrusted);
        let trusts =
            |expected_ms: i64| is_proven || wall_ms - expected_ms <= CLOCK_AHEAD_MAX.as_millis() as i64;
        let last = self.trusted.get();
        let (own_ms, records_ms) = (last.broker_ms + elapsed_ms, last.records_ms + elapsed_ms);
        let is_behind = own_ms - wall_ms > CLOCK_AHEAD_MAX.as_millis() as i64;
        let now = TrustedTime {
            broker_ms: if trusts(own_ms) { own_ms.max(wall_ms) } else { own_ms },
            records_ms: if trusts(records_ms) { wall_ms } else { records_ms },
            max_lag_ms: if is_behind { last.max_lag_ms.max(own_ms - wall_ms) } else { last.max_lag_ms },
        };
        self.untrusted_jump_ms.set((!trusts(records_ms)).then_some(wall_ms - records_ms));
        self.trusted.set(now);
        now
    }

    /// Logs when the wall clock becomes untrusted, and when it is trusted again.
    pub(crate) fn log_trust_changes(&self) {
        self.now();
        let jump_ms = self.untrusted_jump_ms.get();
        if self.logged.replace(jump_ms.is_some()) == jump_ms.is_some() {
            return;
        }
        if let Some(ahead_ms) = jump_ms {
            tracing::warn!(
                ahead_s = ahead_ms / 1000,
                trusted_after_s = CLOCK_TRUST_DELAY.as_secs(),
                "wall clock jumped forward; it will not be used for retention or expiry until it is stable"
            );
        } else {
            tracing::info!("wall clock is trusted again; retention and expiry now use it");
        }
    }

    /// Writes the trusted time to the `clock` file if it has changed by at least `threshold`.
    pub(crate) async fn persist(&self, data_dir: &Path, threshold: Duration) {
        self.now();
        let trusted = self.trusted.get();
        if !trusted.differs_from(self.persisted.get(), threshold) {
            return;
        }
        // Update first, so that a failed write is not retried immediately.
        self.persisted.set(trusted);
        write(data_dir, trusted).await;
    }

    /// Persists the trusted time at most once per [`CLOCK_PERSIST_INTERVAL`].
    pub(crate) async fn persist_if_due(&self, data_dir: &Path) {
        self.persist(data_dir, CLOCK_PERSIST_INTERVAL).await;
    }
}

fn bounds(trusted: TrustedTime, wall_ms: i64) -> ClockBounds {
    ClockBounds {
        wall: Timestamp(wall_ms),
        earliest: Timestamp(trusted.records_ms.min(wall_ms)),
        latest: Timestamp(trusted.broker_ms.max(wall_ms)),
    }
}

/// Ensures that the `clock` file exists before a possibly wrong wall clock sets any modification time in the
/// data directory.
pub(crate) async fn prepare(data_dir: &Path) {
    AgeClock::load(data_dir).await.persist(data_dir, Duration::ZERO).await;
}

/// Reads the `clock` file. An unreadable file is treated as missing, and does not prevent startup.
async fn read(data_dir: &Path) -> Option<TrustedTime> {
    let text = read_text(&data_dir.join(CLOCK_FILE)).await.unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to read the clock file in the data directory; recreating it");
        None
    });
    let trusted = text.as_deref().and_then(TrustedTime::parse);
    if let (Some(text), None) = (&text, trusted) {
        tracing::warn!(%text, "the clock file in the data directory is invalid; recreating it");
    }
    trusted
}

/// Writes the `clock` file. A failure is only logged; the next start then uses the previous value.
async fn write(data_dir: &Path, trusted: TrustedTime) {
    if let Err(error) = replace_file(data_dir, CLOCK_FILE, |_| trusted.encode()).await {
        tracing::warn!(%error, "failed to persist the clock; the next start may resume from an earlier time");
    }
}

/// Estimates when a directory without a `clock` file was last used: the time of its latest checkpoint, or now
/// if it is new.
async fn initial_time(data_dir: &Path) -> TrustedTime {
    let mut last = None;
    for entry in reactor::fs::read_dir(data_dir).unwrap_or_default() {
        if entry.name.to_str().and_then(shard_number).is_some() {
            last = last.max(slot_files::last_written(&data_dir.join(&entry.name)).await);
        }
    }
    TrustedTime::at(last.map_or_else(reactor::wall_clock_ms, |last| last.0))
}

fn monotonic_ms() -> i64 {
    (reactor::now().as_ns() / 1_000_000) as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: i64 = 60_000;
    const HOUR: i64 = 60 * MINUTE;
    const DAY: i64 = 24 * HOUR;
    const YEAR: i64 = 365 * DAY;

    /// Simulates a restart with the given wall clock.
    fn restart(clock: &AgeClock, wall_ms: i64) -> AgeClock {
        AgeClock::resume(clock.trusted.get(), wall_ms, 0)
    }

    fn trusted(broker_ms: i64, records_ms: i64, max_lag_ms: i64) -> TrustedTime {
        TrustedTime { broker_ms, records_ms, max_lag_ms }
    }

    #[test]
    fn temporary_forward_jump_is_ignored() {
        let clock = AgeClock::resume(TrustedTime::at(YEAR), YEAR, 0);
        assert_eq!(clock.update(YEAR + 5 * MINUTE, 5 * MINUTE), TrustedTime::at(YEAR + 5 * MINUTE));
        for minute in 6..60 {
            let wrong = 20 * YEAR + minute * MINUTE;
            assert_eq!(clock.update(wrong, minute * MINUTE), TrustedTime::at(YEAR + minute * MINUTE));
        }
        assert_eq!(
            clock.update(YEAR + HOUR, HOUR),
            TrustedTime::at(YEAR + HOUR),
            "the wall clock is correct again"
        );
    }

    #[test]
    fn forward_jump_is_trusted_only_if_stable() {
        let clock = AgeClock::resume(TrustedTime::at(YEAR), 2 * YEAR, 0);
        assert_eq!(clock.update(2 * YEAR, 0), TrustedTime::at(YEAR), "restart after a year");
        assert_eq!(clock.update(2 * YEAR + HOUR - 1, HOUR - 1), TrustedTime::at(YEAR + HOUR - 1));
        assert_eq!(clock.update(2 * YEAR + HOUR, HOUR), TrustedTime::at(2 * YEAR + HOUR));
        assert_eq!(clock.update(2 * YEAR + 2 * HOUR, 2 * HOUR), TrustedTime::at(2 * YEAR + 2 * HOUR));
        let clock = AgeClock::resume(TrustedTime::at(YEAR), 2 * YEAR, 0);
        for minute in 0..200 {
            let wall = (2 + minute / 50) * YEAR + minute * MINUTE;
            assert_eq!(clock.update(wall, minute * MINUTE), TrustedTime::at(YEAR + minute * MINUTE));
        }
    }

    #[test]
    fn restarts_reset_the_trust_delay() {
        let mut clock = AgeClock::resume(TrustedTime::at(YEAR), YEAR, 0);
        for start in 1..10 {
            let wrong = YEAR + 30 * DAY + start * HOUR;
            clock = restart(&clock, wrong);
            assert_eq!(
                clock.update(wrong + 50 * MINUTE, 50 * MINUTE),
                TrustedTime::at(YEAR + start * 50 * MINUTE)
            );
        }
    }

    #[test]
    fn lagging_clock_does_not_cause_early_expiry() {
        let clock = AgeClock::resume(TrustedTime::at(YEAR), YEAR - 30 * DAY, 0);
        let wrong = YEAR - 30 * DAY + 5 * HOUR;
        assert_eq!(clock.update(wrong, 5 * HOUR), trusted(YEAR + 5 * HOUR, wrong, 30 * DAY));
        assert_eq!(
            clock.correct_mtime(Timestamp(wrong)),
            Timestamp(YEAR + 5 * HOUR),
            "modification times must be corrected for the lag"
        );
        let clock = restart(&clock, YEAR + 6 * HOUR);
        let later = YEAR + 8 * HOUR;
        assert_eq!(clock.update(later, 2 * HOUR), trusted(later, later, 30 * DAY));
    }

    #[test]
    fn record_time_follows_backward_correction() {
        let clock = AgeClock::resume(TrustedTime::at(YEAR + 30 * DAY), YEAR + 30 * DAY, 0);
        let clock = restart(&clock, YEAR);
        assert_eq!(
            clock.update(YEAR, 0),
            trusted(YEAR + 30 * DAY, YEAR, 30 * DAY),
            "records must be aged by the corrected clock"
        );
        let wrong = YEAR + 20 * DAY;
        assert_eq!(
            clock.update(wrong, 0),
            trusted(YEAR + 30 * DAY, YEAR, 30 * DAY),
            "a new forward jump must not be trusted"
        );
    }

    #[test]
    fn bounds_contain_true_time_while_wall_clock_is_wrong() {
        let clock = AgeClock::resume(TrustedTime::at(YEAR), 0, 0);
        let check = |wall_ms: i64, elapsed_ms: i64| {
            let clocks = bounds(clock.update(wall_ms, elapsed_ms), wall_ms);
            let actual = Timestamp(YEAR + elapsed_ms);
            assert!(clocks.earliest <= actual && actual <= clocks.latest, "{clocks:?}");
            assert!(clocks.earliest <= clocks.wall && clocks.wall <= clocks.latest, "{clocks:?}");
        };
        check(0, 0);
        check(5 * HOUR, 5 * HOUR);
        check(YEAR + 6 * HOUR, 6 * HOUR);
        check(2 * YEAR, 7 * HOUR);
        check(YEAR + 7 * HOUR + MINUTE, 7 * HOUR + MINUTE);
    }

    #[test]
    fn bit_flip_never_changes_parsed_time() {
        let original = trusted(YEAR, YEAR - DAY, DAY);
        let text = original.encode();
        assert_eq!(TrustedTime::parse(&text), Some(original));
        for bit in 0..text.len() * 8 {
            let mut bytes = text.clone().into_bytes();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let read = TrustedTime::parse(&String::from_utf8_lossy(&bytes));
            assert!(read.is_none_or(|read| read == original), "bit {bit}: {read:?}");
        }
    }

    #[test]
    fn trusted_time_persists_and_falls_back_to_checkpoint_mtime() {
        let dir = tempfile::tempdir().unwrap();
        let shard = dir.path().join("shard-1");
        std::fs::create_dir(&shard).unwrap();
        let long_ago = std::time::UNIX_EPOCH + Duration::from_secs(1_000_000);
        std::fs::File::create(shard.join("checkpoint-0")).unwrap().set_modified(long_ago).unwrap();
        let path = dir.path().to_path_buf();
        let restarts = async move {
            prepare(&path).await;
            let touched = std::fs::File::create(path.join("shard-1/checkpoint-1"));
            touched.unwrap().set_modified(std::time::SystemTime::now()).unwrap();
            prepare(&path).await;
            let first = AgeClock::load(&path).await;
            let since_ms = first.persisted.get().broker_ms - 1_000_000_000;
            assert!((0..MINUTE).contains(&since_ms), "expected the time of the older checkpoint: {since_ms}");
            first.trusted.set(trusted(2_000_000_000, 1_500_000_000, 7));
            first.persist(&path, Duration::ZERO).await;
            let second = AgeClock::load(&path).await;
            std::fs::write(path.join(CLOCK_FILE), "noon").unwrap();
            let damaged = read(&path).await;
            std::fs::remove_file(path.join(CLOCK_FILE)).unwrap();
            std::fs::create_dir(path.join(CLOCK_FILE)).unwrap();
            let unreadable = AgeClock::load(&path).await.persisted.get().broker_ms;
            assert!(unreadable > 2_000_000_000, "expected the time of the latest checkpoint: {unreadable}");
            (first.persisted.get(), second.persisted.get(), damaged)
        };
        let (first, second, damaged) = reactor::Builder::new("test").run(|| restarts).unwrap();
        assert!(first.broker_ms - 2_000_000_000 < 60_000, "{first:?}");
        assert_eq!((first, None), (second, damaged));
    }
}
