//! The time by which things get old, over all lives of a data folder.
//!
//! What goes for its age is gone for good, and a machine's clock may be wrong: it boots in another year, or a time server answers
//! nonsense. So time is taken to go on as it passes, from what was believed last. A clock that is far ahead of that may be right, as
//! after a long rest: it is believed when it has run evenly for an hour, in one life. What is believed is kept in `clock` in the data
//! folder, and not read from the dates of files, which a wrong clock wrote.
//!
//! There are two readings by which things get old, for there are two who write dates:
//!
//! * [`AgeClock::now`] is for what this broker dates: positions, groups, producers. It never goes back. What was noted while the
//!   machine's clock was behind has the right date, so that it is not old when the clock is right again.
//! * [`AgeClock::now_for_records`] is for what others date. It follows a clock that goes back at once: were it not so, one that was
//!   ahead and believed would make all records old that are written when it is right again.
//!
//! The second is never later than the first. [`AgeClock::to_date`] is what this broker dates with: never behind the machine's clock, for
//! once that is believed, what was noted before would be older by all that it was ahead. What a wrong clock dates too late goes later.
//!
//! Where only the date of a file tells how old records are, it counts with the time by
//! which the machine's clock has ever been behind the first.
//!
//! ```text
//! <data>/clock    "1790000000000 1790000000000 0 7f3b21c4": the first, the second, and that time, in milliseconds (since 1970),
//!                 then the CRC-32C of the text before it, for a flipped bit could make everything old
//! ```
//!
//! The file is written before a life writes anything else. Folders of versions before have none, and are taken to be as old as their
//! newest checkpoint; versions before do not look at it.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use reactor::planted::{Planted, planted};

use super::gone::shard_number;
use super::slot_files;
use crate::data_dir::{read_text, replace};
use crate::limits::{CLOCK_AHEAD_BELIEVED_AFTER, CLOCK_AHEAD_MAX, CLOCK_EVEN_WITHIN, CLOCK_KEPT_EVERY};
use crate::types::Timestamp;

pub(super) const FILE: &str = "clock";

/// Both readings, in milliseconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Belief {
    own: i64,
    records: i64,
    /// By how much the dates of files may be too early.
    behind: i64,
}

impl Belief {
    fn both(at_ms: i64) -> Belief {
        Belief { own: at_ms, records: at_ms, behind: 0 }
    }

    fn text(self) -> String {
        let numbers = format!("{} {} {}", self.own, self.records, self.behind);
        format!("{numbers} {:08x}\n", crc32c::crc32c(numbers.as_bytes()))
    }

    fn parse(text: &str) -> Option<Belief> {
        let (numbers, crc) = text.trim_end().rsplit_once(' ')?;
        if u32::from_str_radix(crc, 16).ok()? != crc32c::crc32c(numbers.as_bytes()) {
            return None;
        }
        let mut numbers = numbers.split(' ').map(|number| number.parse().ok());
        let belief = Belief { own: numbers.next()??, records: numbers.next()??, behind: numbers.next()?? };
        numbers.next().is_none().then_some(belief)
    }

    fn is_far_from(self, other: Belief, most: Duration) -> bool {
        let numbers = |belief: Belief| [belief.own, belief.records, belief.behind];
        let mut pairs = numbers(self).into_iter().zip(numbers(other));
        pairs.any(|(here, there)| u128::from(here.abs_diff(there)) >= most.as_millis())
    }
}

/// How the machine's clock runs beside the one that cannot jump.
#[derive(Clone, Copy, Debug)]
struct Evenly {
    /// By how much it was ahead of that one when this began.
    ahead_ms: i64,
    since_ms: i64,
}

/// When something is noted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    /// As [`AgeClock::now`].
    pub(crate) now: Timestamp,
    /// As [`AgeClock::to_date`].
    pub(crate) to_date: Timestamp,
}

/// What time it may be, for judging dates that others wrote: by a clock of theirs that may be the right one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Clocks {
    /// By the machine's clock.
    pub machine: Timestamp,
    /// The earliest that is believed; never later than the machine's.
    pub earliest: Timestamp,
    /// The latest that is; never before the machine's.
    pub latest: Timestamp,
}

/// See the module. There is none that knows nothing of earlier lives.
#[derive(Debug)]
pub struct AgeClock {
    belief: Cell<Belief>,
    /// When that was, by the monotonic clock.
    looked_ms: Cell<i64>,
    evenly: Cell<Evenly>,
    /// By how much the machine's clock is ahead, and not believed.
    doubted_ms: Cell<Option<i64>>,
    /// What the file says, or would if it could be written.
    kept: Cell<Belief>,
    /// A doubt was told of.
    logged: Cell<bool>,
    /// See [`AgeClock::set_behind_others`].
    behind_others_ms: Cell<i64>,
}

impl AgeClock {
    /// Goes on from what was believed when a data folder was last used.
    pub(crate) async fn of(data_dir: &Path) -> AgeClock {
        let believed = match read(data_dir).await {
            Some(believed) => believed,
            None => first(data_dir).await,
        };
        AgeClock::after(believed, reactor::wall_clock_ms(), monotonic_ms())
    }

    fn after(believed: Belief, wall_ms: i64, monotonic_ms: i64) -> AgeClock {
        AgeClock {
            belief: Cell::new(believed),
            looked_ms: Cell::new(monotonic_ms),
            evenly: Cell::new(Evenly { ahead_ms: wall_ms - monotonic_ms, since_ms: monotonic_ms }),
            doubted_ms: Cell::new(None),
            kept: Cell::new(believed),
            logged: Cell::new(false),
            behind_others_ms: Cell::new(0),
        }
    }

    /// Others will judge what is dated here, and their clocks are ahead by so much: dates are given by theirs. Nothing gets old sooner for it.
    pub fn set_behind_others(&self, behind_ms: i64) {
        self.behind_others_ms.set(behind_ms.max(0));
    }

    fn of_others(&self, wall_ms: i64) -> i64 {
        wall_ms.saturating_add(self.behind_others_ms.get())
    }

    /// The time by which gets old what this broker has dated.
    pub fn now(&self) -> Timestamp {
        self.moment().now
    }

    /// The time to date with what is noted now.
    pub fn to_date(&self) -> Timestamp {
        self.moment().to_date
    }

    /// Both by one look.
    pub(crate) fn moment(&self) -> Moment {
        let wall_ms = reactor::wall_clock_ms();
        let now_ms = self.look(wall_ms, monotonic_ms()).own;
        Moment { now: Timestamp(now_ms), to_date: Timestamp(now_ms.max(self.of_others(wall_ms))) }
    }

    /// The time by which records get old.
    pub fn now_for_records(&self) -> Timestamp {
        Timestamp(self.look(reactor::wall_clock_ms(), monotonic_ms()).records)
    }

    /// What time it may be.
    pub fn clocks(&self) -> Clocks {
        let wall_ms = reactor::wall_clock_ms();
        clocks(self.look(wall_ms, monotonic_ms()), self.of_others(wall_ms))
    }

    /// When a file was last changed, or later, by the date that it has.
    pub(crate) fn of_file(&self, dated: Timestamp) -> Timestamp {
        Timestamp(dated.0.saturating_add(self.belief.get().behind))
    }

    /// What is believed at these readings of both clocks.
    fn look(&self, wall_ms: i64, monotonic_ms: i64) -> Belief {
        let passed_ms = monotonic_ms - self.looked_ms.replace(monotonic_ms);
        let ahead_ms = wall_ms - monotonic_ms;
        let mut evenly = self.evenly.get();
        if u128::from(ahead_ms.abs_diff(evenly.ahead_ms)) > CLOCK_EVEN_WITHIN.as_millis() {
            evenly = Evenly { ahead_ms, since_ms: monotonic_ms };
            self.evenly.set(evenly);
        }
        let is_proven = monotonic_ms - evenly.since_ms >= CLOCK_AHEAD_BELIEVED_AFTER.as_millis() as i64
            || planted(Planted::ClockBelieved);
        let believes =
            |expected_ms: i64| is_proven || wall_ms - expected_ms <= CLOCK_AHEAD_MAX.as_millis() as i64;
        let last = self.belief.get();
        let (own_ms, records_ms) = (last.own + passed_ms, last.records + passed_ms);
        let is_behind = own_ms - wall_ms > CLOCK_AHEAD_MAX.as_millis() as i64;
        let now = Belief {
            own: if believes(own_ms) { own_ms.max(wall_ms) } else { own_ms },
            records: if believes(records_ms) { wall_ms } else { records_ms },
            behind: if is_behind { last.behind.max(own_ms - wall_ms) } else { last.behind },
        };
        self.doubted_ms.set((!believes(records_ms)).then_some(wall_ms - records_ms));
        self.belief.set(now);
        now
    }

    /// Says in the log when a clock is not believed, and when it is after all.
    pub(crate) fn log_doubt(&self) {
        self.now();
        let doubted_ms = self.doubted_ms.get();
        if self.logged.replace(doubted_ms.is_some()) == doubted_ms.is_some() {
            return;
        }
        if let Some(ahead_ms) = doubted_ms {
            tracing::warn!(
                ahead_s = ahead_ms / 1000,
                believed_after_s = CLOCK_AHEAD_BELIEVED_AFTER.as_secs(),
                "the clock is far ahead of what it was, nothing gets old by it yet"
            );
        } else {
            tracing::info!("the clock is believed again, what is too old by it goes");
        }
    }

    /// Notes what is believed, if the folder says something else by now.
    pub(crate) async fn keep(&self, data_dir: &Path, most: Duration) {
        self.now();
        let belief = self.belief.get();
        if !belief.is_far_from(self.kept.get(), most) {
            return;
        }
        // One that fails is not tried again at once.
        self.kept.set(belief);
        write(data_dir, belief).await;
    }

    /// As [`Self::keep`], now and then.
    pub(crate) async fn keep_at_times(&self, data_dir: &Path) {
        self.keep(data_dir, CLOCK_KEPT_EVERY).await;
    }
}

fn clocks(believed: Belief, wall_ms: i64) -> Clocks {
    Clocks {
        machine: Timestamp(wall_ms),
        earliest: Timestamp(believed.records.min(wall_ms)),
        latest: Timestamp(believed.own.max(wall_ms)),
    }
}

/// Sees to it that a data folder says what was believed last, before a clock that may be wrong dates any of its files.
pub(crate) async fn prepare(data_dir: &Path) {
    AgeClock::of(data_dir).await.keep(data_dir, Duration::ZERO).await;
}

/// One that cannot be read is no reason not to start: it is as if there were none.
async fn read(data_dir: &Path) -> Option<Belief> {
    let text = read_text(&data_dir.join(FILE)).await.unwrap_or_else(|error| {
        tracing::warn!(%error, "the file clock in the data folder cannot be read, and is made anew");
        None
    });
    let belief = text.as_deref().and_then(Belief::parse);
    if let (Some(text), None) = (&text, belief) {
        tracing::warn!(%text, "the file clock in the data folder says no time, and is made anew");
    }
    belief
}

/// A broker whose disk takes nothing serves all the same; then the next start believes what was written before.
async fn write(data_dir: &Path, belief: Belief) {
    if let Err(error) = replace(data_dir, FILE, |_| belief.text()).await {
        tracing::warn!(%error, "the time is not noted, the next start may take it for earlier");
    }
}

/// What a folder without the file was last used at: by its checkpoints, or now if it is new.
async fn first(data_dir: &Path) -> Belief {
    let mut last = None;
    for entry in reactor::fs::read_dir(data_dir).unwrap_or_default() {
        if entry.name.to_str().and_then(shard_number).is_some() {
            last = last.max(slot_files::last_written(&data_dir.join(&entry.name)).await);
        }
    }
    Belief::both(last.map_or_else(reactor::wall_clock_ms, |last| last.0))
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

    /// The next life of what was believed.
    fn next_life(clock: &AgeClock, wall_ms: i64) -> AgeClock {
        AgeClock::after(clock.belief.get(), wall_ms, 0)
    }

    fn belief(own: i64, records: i64, behind: i64) -> Belief {
        Belief { own, records, behind }
    }

    #[test]
    fn a_clock_that_is_wrong_for_a_while_ages_nothing() {
        let clock = AgeClock::after(Belief::both(YEAR), YEAR, 0);
        assert_eq!(clock.look(YEAR + 5 * MINUTE, 5 * MINUTE), Belief::both(YEAR + 5 * MINUTE));
        for minute in 6..60 {
            let wrong = 20 * YEAR + minute * MINUTE;
            assert_eq!(clock.look(wrong, minute * MINUTE), Belief::both(YEAR + minute * MINUTE));
        }
        assert_eq!(clock.look(YEAR + HOUR, HOUR), Belief::both(YEAR + HOUR), "it is right again");
    }

    #[test]
    fn a_clock_that_stays_ahead_is_believed_and_one_that_jumps_about_is_not() {
        let clock = AgeClock::after(Belief::both(YEAR), 2 * YEAR, 0);
        assert_eq!(clock.look(2 * YEAR, 0), Belief::both(YEAR), "a start after a year");
        assert_eq!(clock.look(2 * YEAR + HOUR - 1, HOUR - 1), Belief::both(YEAR + HOUR - 1));
        assert_eq!(clock.look(2 * YEAR + HOUR, HOUR), Belief::both(2 * YEAR + HOUR));
        assert_eq!(clock.look(2 * YEAR + 2 * HOUR, 2 * HOUR), Belief::both(2 * YEAR + 2 * HOUR));
        let clock = AgeClock::after(Belief::both(YEAR), 2 * YEAR, 0);
        for minute in 0..200 {
            let wall = (2 + minute / 50) * YEAR + minute * MINUTE;
            assert_eq!(clock.look(wall, minute * MINUTE), Belief::both(YEAR + minute * MINUTE));
        }
    }

    #[test]
    fn no_number_of_starts_makes_a_wrong_clock_right() {
        let mut clock = AgeClock::after(Belief::both(YEAR), YEAR, 0);
        for start in 1..10 {
            let wrong = YEAR + 30 * DAY + start * HOUR;
            clock = next_life(&clock, wrong);
            assert_eq!(
                clock.look(wrong + 50 * MINUTE, 50 * MINUTE),
                Belief::both(YEAR + start * 50 * MINUTE)
            );
        }
    }

    #[test]
    fn what_is_noted_by_a_clock_that_is_behind_is_not_old_when_it_is_right_again() {
        let clock = AgeClock::after(Belief::both(YEAR), YEAR - 30 * DAY, 0);
        let wrong = YEAR - 30 * DAY + 5 * HOUR;
        assert_eq!(clock.look(wrong, 5 * HOUR), belief(YEAR + 5 * HOUR, wrong, 30 * DAY));
        assert_eq!(clock.of_file(Timestamp(wrong)), Timestamp(YEAR + 5 * HOUR), "what it wrote is new too");
        let clock = next_life(&clock, YEAR + 6 * HOUR);
        let later = YEAR + 8 * HOUR;
        assert_eq!(clock.look(later, 2 * HOUR), belief(later, later, 30 * DAY));
    }

    #[test]
    fn a_clock_that_was_ahead_and_believed_ages_no_record_when_it_is_right_again() {
        let clock = AgeClock::after(Belief::both(YEAR + 30 * DAY), YEAR + 30 * DAY, 0);
        let clock = next_life(&clock, YEAR);
        assert_eq!(
            clock.look(YEAR, 0),
            belief(YEAR + 30 * DAY, YEAR, 30 * DAY),
            "records are aged by the right one"
        );
        let wrong = YEAR + 20 * DAY;
        assert_eq!(clock.look(wrong, 0), belief(YEAR + 30 * DAY, YEAR, 30 * DAY), "which is guarded again");
    }

    #[test]
    fn the_right_time_is_among_those_that_it_may_be_while_the_machines_clock_is_wrong() {
        let clock = AgeClock::after(Belief::both(YEAR), 0, 0);
        let among = |wall_ms: i64, passed_ms: i64| {
            let clocks = clocks(clock.look(wall_ms, passed_ms), wall_ms);
            let right = Timestamp(YEAR + passed_ms);
            assert!(clocks.earliest <= right && right <= clocks.latest, "{clocks:?}");
            assert!(clocks.earliest <= clocks.machine && clocks.machine <= clocks.latest, "{clocks:?}");
        };
        among(0, 0);
        among(5 * HOUR, 5 * HOUR);
        among(YEAR + 6 * HOUR, 6 * HOUR);
        among(2 * YEAR, 7 * HOUR);
        among(YEAR + 7 * HOUR + MINUTE, 7 * HOUR + MINUTE);
    }

    #[test]
    fn no_flipped_bit_makes_another_time() {
        let noted = belief(YEAR, YEAR - DAY, DAY);
        let text = noted.text();
        assert_eq!(Belief::parse(&text), Some(noted));
        for bit in 0..text.len() * 8 {
            let mut bytes = text.clone().into_bytes();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let read = Belief::parse(&String::from_utf8_lossy(&bytes));
            assert!(read.is_none_or(|read| read == noted), "bit {bit}: {read:?}");
        }
    }

    #[test]
    fn what_is_believed_outlives_the_process_and_older_folders_go_by_their_checkpoints() {
        let dir = tempfile::tempdir().unwrap();
        let shard = dir.path().join("shard-1");
        std::fs::create_dir(&shard).unwrap();
        let long_ago = std::time::UNIX_EPOCH + Duration::from_secs(1_000_000);
        std::fs::File::create(shard.join("checkpoint-0")).unwrap().set_modified(long_ago).unwrap();
        let path = dir.path().to_path_buf();
        let lives = async move {
            prepare(&path).await;
            let touched = std::fs::File::create(path.join("shard-1/checkpoint-1"));
            touched.unwrap().set_modified(std::time::SystemTime::now()).unwrap();
            prepare(&path).await;
            let first = AgeClock::of(&path).await;
            let since_ms = first.kept.get().own - 1_000_000_000;
            assert!((0..MINUTE).contains(&since_ms), "the older checkpoint was all there was: {since_ms}");
            first.belief.set(belief(2_000_000_000, 1_500_000_000, 7));
            first.keep(&path, Duration::ZERO).await;
            let second = AgeClock::of(&path).await;
            std::fs::write(path.join(FILE), "noon").unwrap();
            let damaged = read(&path).await;
            std::fs::remove_file(path.join(FILE)).unwrap();
            std::fs::create_dir(path.join(FILE)).unwrap();
            let unreadable = AgeClock::of(&path).await.kept.get().own;
            assert!(unreadable > 2_000_000_000, "by the newest checkpoint: {unreadable}");
            (first.kept.get(), second.kept.get(), damaged)
        };
        let (first, second, damaged) = reactor::Builder::new("test").run(|| lives).unwrap();
        assert!(first.own - 2_000_000_000 < 60_000, "{first:?}");
        assert_eq!((first, None), (second, damaged));
    }
}
