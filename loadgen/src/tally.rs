//! Per-thread statistics, and the stop signal of a run.
//!
//! All counters are thread-local cells. At the end of each interval, a task on the thread sends the current
//! window to the recorder, which merges the threads, so the hot path shares nothing and takes no locks. If
//! the recorder's channel is full, the window stays open and is sent with the next one. Whatever is
//! counted during the warm-up is discarded at its end.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError};
use std::task::Poll;
use std::time::Duration;

use reactor::sync::Notify;
use reactor::{Instant, Priority};
use serde_derive::{Deserialize, Serialize};

use crate::arrivals::Arrivals;
use crate::histogram::Histogram;
use crate::limits::STOP_POLL_INTERVAL;
use crate::samples::SampleLog;
use crate::serde_forms::{Name, instant, name};
use crate::strain::{Strain, StrainMeter};

/// A flag that ends the run early. It is set by a signal or by a failed part.
#[derive(Clone, Debug, Default)]
pub(crate) struct StopFlag {
    own: Arc<AtomicBool>,
    parent: Option<Arc<Self>>,
}

impl StopFlag {
    /// Returns a flag that is set with this one, and that can also be set alone.
    pub(crate) fn child(&self) -> Self {
        Self { own: Arc::default(), parent: Some(Arc::new(self.clone())) }
    }

    pub(crate) fn set(&self) {
        self.own.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_set(&self) -> bool {
        self.own.load(Ordering::Relaxed) || self.parent.as_deref().is_some_and(Self::is_set)
    }
}

/// The record count and duration at which a part ends, if any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Goal {
    pub(crate) records: Option<u64>,
    pub(crate) seconds: Option<f64>,
}

/// The statistics of one time window.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Window {
    /// Records whose intended send time fell into the window.
    pub(crate) due: u64,
    pub(crate) records: u64,
    pub(crate) bytes: u64,
    pub(crate) requests: u64,
    pub(crate) errors: u64,
    /// The lag in records at the end of the window.
    pub(crate) lag: u64,
    pub(crate) latencies: Latencies,
    /// The strain on the thread. It is not merged.
    pub(crate) strain: Strain,
}

/// Latency histograms by name.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Latencies(Vec<Named>);

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Named(#[serde(deserialize_with = "name")] Name, Histogram);

impl Latencies {
    #[cfg(test)]
    pub(crate) fn record(&mut self, name: &'static str, latency: Duration, count: u64) {
        self.histogram_mut(name).record(latency, count);
    }

    pub(crate) fn add(&mut self, other: &Self) {
        for (name, histogram) in other.iter() {
            self.histogram_mut(name).add(histogram);
        }
    }

    fn histogram_mut(&mut self, name: &'static str) -> &mut Histogram {
        let index = self.0.iter().position(|Named(existing, _)| *existing == name).unwrap_or_else(|| {
            self.0.push(Named(name, Histogram::new()));
            self.0.len() - 1
        });
        &mut self.0[index].1
    }

    /// Returns a copy of the named histogram, or an empty one if nothing was recorded.
    pub(crate) fn get(&self, name: &str) -> Histogram {
        self.iter()
            .find(|(existing, _)| *existing == name)
            .map_or_else(Histogram::new, |(_, found)| found.clone())
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&'static str, &Histogram)> {
        self.0.iter().map(|Named(name, histogram)| (*name, histogram))
    }

    /// Clears the histograms but keeps their allocations.
    fn reset(&mut self) {
        self.0.iter_mut().for_each(|Named(_, histogram)| histogram.reset());
    }
}

impl Window {
    pub(crate) fn add(&mut self, other: &Self) {
        self.due += other.due;
        self.records += other.records;
        self.bytes += other.bytes;
        self.requests += other.requests;
        self.errors += other.errors;
        self.lag += other.lag;
        self.latencies.add(&other.latencies);
    }

    fn reset(&mut self) {
        let mut latencies = std::mem::take(&mut self.latencies);
        latencies.reset();
        *self = Self { latencies, ..Self::default() };
    }
}

/// A message to the recorder.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Message {
    /// Part `part` has started generating load.
    Started {
        part: usize,
        #[serde(with = "instant")]
        at: Instant,
        goal: Goal,
    },
    /// The statistics of one of the part's threads between `from` and `to`.
    Stats {
        part: usize,
        #[serde(with = "instant")]
        from: Instant,
        #[serde(with = "instant")]
        to: Instant,
        window: Box<Window>,
    },
    /// The part has finished.
    Ended {
        part: usize,
        #[serde(with = "instant")]
        at: Instant,
    },
}

/// A part's channel to the recorder, together with its stop flag.
#[derive(Clone, Debug)]
pub(crate) struct RecorderLink {
    pub(crate) part: usize,
    /// The start of the load.
    pub(crate) started: Instant,
    /// The end of the warm-up, from which intervals are counted.
    pub(crate) counted_from: Instant,
    pub(crate) interval: Duration,
    pub(crate) stop: StopFlag,
    pub(crate) recorder: SyncSender<Message>,
}

impl RecorderLink {
    /// Reports that the part has started.
    pub(crate) fn begin(&self, goal: Goal) {
        let at = reactor::now().max(self.counted_from);
        // The recorder may already be gone, which is not an error.
        let _ = self.recorder.send(Message::Started { part: self.part, at, goal });
    }

    /// Blocks until `deadline` or until the part is stopping.
    pub(crate) fn block_until(&self, deadline: Instant) {
        while reactor::now() < deadline && !self.stop.is_set() {
            std::thread::sleep(deadline.since(reactor::now()).min(STOP_POLL_INTERVAL));
        }
    }

    /// Reports that the part has finished.
    pub(crate) fn end(&self) {
        let _ = self.recorder.send(Message::Ended { part: self.part, at: reactor::now() });
    }
}

/// The remaining arrivals of an open loop.
#[derive(Clone, Debug)]
pub(crate) struct ArrivalSchedule {
    pub(crate) arrivals: Arrivals,
    pub(crate) remaining: u64,
    /// The time after which no more records are due.
    pub(crate) end: Option<Instant>,
}

/// The statistics of one thread.
pub(crate) struct Tally {
    link: RecorderLink,
    window: RefCell<Window>,
    /// The start of the current window.
    opened: Cell<Instant>,
    /// The sum of all windows sent so far.
    total: RefCell<Window>,
    /// When this thread began to count, or `None` during the warm-up.
    counting_since: Cell<Option<Instant>>,
    /// Copies of the open loops' arrivals, used to count due records even when a producer falls behind.
    schedules: RefCell<Vec<ArrivalSchedule>>,
    /// The current lag: records that are due (open loop) or queued (closed loop) but not yet complete.
    outstanding: Cell<i64>,
    strain: RefCell<StrainMeter>,
    samples: Option<RefCell<SampleLog>>,
    stop: Notify,
}

impl Tally {
    /// Creates the tally and spawns the task that sends its windows to the recorder.
    pub(crate) fn start(link: RecorderLink) -> Rc<Self> {
        let now = reactor::now();
        let tally = Rc::new(Self {
            counting_since: Cell::new((now >= link.counted_from).then_some(now)),
            strain: RefCell::new(StrainMeter::start()),
            samples: SampleLog::create(link.part).map(RefCell::new),
            link,
            window: RefCell::default(),
            opened: Cell::new(now),
            total: RefCell::default(),
            schedules: RefCell::default(),
            outstanding: Cell::new(0),
            stop: Notify::new(),
        });
        reactor::spawn(Priority::Latency, "tally", tally.clone().tick()).detach();
        tally
    }

    async fn tick(self: Rc<Self>) {
        let mut next = self.link.counted_from;
        let mut stop_notified = false;
        loop {
            let now = reactor::now();
            if !self.is_counting() && now >= self.link.counted_from {
                self.end_warmup(now);
            }
            while next <= now {
                next = next + self.link.interval;
            }
            let deadline = next.min(now + STOP_POLL_INTERVAL);
            // Until its first request, the thread is being set up, which delays no record.
            let has_load = self.total.borrow().requests + self.window.borrow().requests > 0;
            reactor::sleep_until(deadline).await;
            if has_load {
                self.strain.borrow_mut().woke(deadline, reactor::now());
            }
            if self.link.stop.is_set() && !stop_notified {
                stop_notified = true;
                self.stop.notify_all();
            }
            let now = reactor::now();
            if !self.is_counting() {
                // Keeps the work of counting the due records from piling up until the end of the warm-up.
                self.update_lag(now);
            } else if now >= next {
                self.send(now);
            }
        }
    }

    /// Discards the window. Records that are due but unacknowledged stay due, because they will be counted.
    fn end_warmup(&self, now: Instant) {
        self.update_lag(now);
        let mut window = self.window.borrow_mut();
        self.total.borrow_mut().due = window.due.saturating_sub(window.records);
        window.reset();
        self.strain.borrow_mut().take();
        self.opened.set(now);
        self.counting_since.set(Some(now));
    }

    /// Returns when the run's load started.
    pub(crate) fn load_started(&self) -> Instant {
        self.link.started
    }

    /// Returns whether the warm-up is over.
    pub(crate) fn is_counting(&self) -> bool {
        self.counting_since.get().is_some()
    }

    /// Returns the later of `started` and the end of the warm-up.
    pub(crate) fn counted_since(&self, started: Instant) -> Instant {
        started.max(self.counting_since.get().unwrap_or(self.link.counted_from))
    }

    /// Returns `goal` with its duration extended by the rest of the warm-up.
    pub(crate) fn with_warmup(&self, goal: Goal) -> Goal {
        let warmup_s = self.link.counted_from.since(reactor::now()).as_secs_f64();
        Goal { seconds: goal.seconds.map(|seconds| seconds + warmup_s), ..goal }
    }

    /// Returns whether the run is stopping.
    pub(crate) fn is_stopping(&self) -> bool {
        self.link.stop.is_set()
    }

    /// Sleeps until `deadline` or until the run is stopping.
    pub(crate) async fn sleep_until(&self, deadline: Instant) {
        let now = reactor::now();
        if !self.is_stopping() && deadline > now {
            // The caller checks which of the two happened.
            let _ = reactor::timeout(deadline.since(now), self.stop.notified()).await;
            self.strain.borrow_mut().woke(deadline, reactor::now());
        }
    }

    /// Awaits `future`. Returns `None` if the run is stopped first.
    pub(crate) async fn unless_stopped<F: Future>(&self, future: F) -> Option<F::Output> {
        if self.is_stopping() {
            return None;
        }
        unless(self.stop.notified(), future).await
    }

    /// Adds `delta` records to the lag.
    pub(crate) fn add_lag(&self, delta: i64) {
        self.outstanding.set(self.outstanding.get() + delta);
    }

    /// Returns the current lag.
    pub(crate) fn lag(&self) -> u64 {
        self.outstanding.get().max(0) as u64
    }

    /// Starts counting the arrivals of `schedule` as due, and returns its number.
    pub(crate) fn start_schedule(&self, schedule: ArrivalSchedule) -> usize {
        let mut schedules = self.schedules.borrow_mut();
        schedules.push(schedule);
        schedules.len() - 1
    }

    /// Stops counting the arrivals of a schedule as due, from `ended` on.
    pub(crate) fn end_schedule(&self, number: usize, ended: Instant) {
        let schedule = &mut self.schedules.borrow_mut()[number];
        self.count_due(schedule, ended);
        schedule.remaining = 0;
    }

    /// Adds queued records to the lag in a closed loop. In an open loop, the schedule accounts for them.
    pub(crate) fn count_queued(&self, records: u64) {
        if self.schedules.borrow().is_empty() {
            self.outstanding.set(self.outstanding.get() + records as i64);
        }
    }

    /// Removes completed records from the lag.
    pub(crate) fn count_completed(&self, records: u64) {
        self.outstanding.set(self.outstanding.get() - records as i64);
    }

    pub(crate) fn count_records(&self, records: u64, bytes: u64) {
        let mut window = self.window.borrow_mut();
        window.records += records;
        window.bytes += bytes;
    }

    pub(crate) fn count_request(&self) {
        self.window.borrow_mut().requests += 1;
    }

    pub(crate) fn count_error(&self) {
        self.window.borrow_mut().errors += 1;
    }

    pub(crate) fn record(&self, name: &'static str, latency: Duration, count: u64) {
        self.record_each(name, std::iter::once((latency, count)));
    }

    /// Records several `(latency, count)` pairs under one name.
    pub(crate) fn record_each(&self, name: &'static str, latencies: impl Iterator<Item = (Duration, u64)>) {
        let mut window = self.window.borrow_mut();
        let histogram = window.latencies.histogram_mut(name);
        let samples = self.samples.as_ref().filter(|_| self.is_counting());
        for (latency, count) in latencies {
            histogram.record(latency, count);
            if let Some(samples) = samples {
                samples.borrow_mut().write(name, latency, count);
            }
        }
    }

    /// Sends the last window and returns the totals.
    pub(crate) fn finish(&self) -> Window {
        if !self.is_counting() {
            return Window::default();
        }
        let now = reactor::now();
        self.update_lag(now);
        let window = self.window.replace(Window::default());
        let mut total = self.total.take();
        total.add(&window);
        // Counters are summed over time, but the lag is the final value.
        total.lag = window.lag;
        self.samples.iter().for_each(|samples| samples.borrow_mut().flush());
        let _ = self.link.recorder.send(self.message(now, window));
        total
    }

    /// Updates the window's due count and lag up to `now`.
    fn update_lag(&self, now: Instant) {
        for schedule in self.schedules.borrow_mut().iter_mut() {
            self.count_due(schedule, now);
        }
        self.window.borrow_mut().lag = self.lag();
    }

    fn count_due(&self, schedule: &mut ArrivalSchedule, now: Instant) {
        let until = schedule.end.map_or(now, |end| end.min(now));
        let mut due = 0;
        while due < schedule.remaining && schedule.arrivals.take(until).is_some() {
            due += 1;
        }
        schedule.remaining -= due;
        self.add_lag(due as i64);
        self.window.borrow_mut().due += due;
    }

    fn message(&self, now: Instant, mut window: Window) -> Message {
        window.strain = self.strain.borrow_mut().take();
        let (part, from) = (self.link.part, self.opened.get());
        Message::Stats { part, from, to: now, window: Box::new(window) }
    }

    fn send(&self, now: Instant) {
        self.update_lag(now);
        let window = self.window.borrow().clone();
        match self.link.recorder.try_send(self.message(now, window)) {
            // Keep the window open and send it with the next one.
            Err(TrySendError::Full(_)) => {}
            Ok(()) | Err(TrySendError::Disconnected(_)) => {
                let mut window = self.window.borrow_mut();
                self.total.borrow_mut().add(&window);
                window.reset();
                self.opened.set(now);
            }
        }
    }
}

/// Awaits `future`. Returns `None` if `stopped` completes first.
pub(crate) async fn unless<F: Future>(stopped: impl Future<Output = ()>, future: F) -> Option<F::Output> {
    let (mut future, mut stopped) = (pin!(future), pin!(stopped));
    poll_fn(|context| {
        if let Poll::Ready(output) = future.as_mut().poll(context) {
            return Poll::Ready(Some(output));
        }
        stopped.as_mut().poll(context).map(|()| None)
    })
    .await
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::mpsc::{Receiver, sync_channel};

    use super::*;
    use crate::arrivals::ArrivalPattern;

    /// Returns a link and the receiver of its messages.
    pub(crate) fn link(interval: Duration) -> (RecorderLink, Receiver<Message>) {
        let (recorder, messages) = sync_channel(100);
        let started = reactor::now();
        let stop = StopFlag::default();
        (RecorderLink { part: 0, started, counted_from: started, interval, stop, recorder }, messages)
    }

    fn windows(messages: &Receiver<Message>) -> Vec<Window> {
        let window = |message| match message {
            Message::Stats { window, .. } => Some(*window),
            Message::Started { .. } | Message::Ended { .. } => None,
        };
        messages.try_iter().filter_map(window).collect()
    }

    #[test]
    fn windows_add_up_to_total() {
        let (link, messages) = link(Duration::from_millis(100));
        let work = || async move {
            let tally = Tally::start(link);
            for _ in 0..6 {
                tally.count_records(10, 100);
                tally.record("latency", Duration::from_millis(2), 10);
                reactor::sleep(Duration::from_millis(50)).await;
            }
            tally.finish()
        };
        let total = reactor::Builder::new("test").run(work).unwrap();
        let windows = windows(&messages);
        assert!((3..=5).contains(&windows.len()), "{}", windows.len());
        assert_eq!(windows.iter().map(|window| window.records).sum::<u64>(), 60);
        assert_eq!((total.records, total.bytes), (60, 600));
        assert_eq!(total.latencies.get("latency").count(), 60);
        assert!(windows.iter().all(|window| window.records < 60));
    }

    #[test]
    fn due_records_count_as_lag_even_if_not_produced() {
        let (link, messages) = link(Duration::from_millis(100));
        let work = || async move {
            let tally = Tally::start(link);
            let pattern = ArrivalPattern::new(None, 1000.0).unwrap().unwrap();
            let arrivals = pattern.start(reactor::now(), (0, 1), 0);
            tally.start_schedule(ArrivalSchedule { arrivals, remaining: 150, end: None });
            reactor::sleep(Duration::from_millis(330)).await;
            tally.count_completed(40);
            tally.finish()
        };
        let total = reactor::Builder::new("test").run(work).unwrap();
        assert_eq!((total.due, total.lag), (150, 110), "due records should be capped at the record limit");
        assert_eq!(windows(&messages).last().unwrap().lag, 110);
    }

    #[test]
    fn warmup_is_discarded_but_its_unacknowledged_records_stay_due() {
        let (link, messages) = link(Duration::from_secs(1));
        let work = || async move {
            let started = reactor::now();
            let tally =
                Tally::start(RecorderLink { counted_from: started + Duration::from_millis(100), ..link });
            let arrivals = ArrivalPattern::new(None, 1000.0).unwrap().unwrap().start(started, (0, 1), 0);
            tally.start_schedule(ArrivalSchedule { arrivals, remaining: 50, end: None });
            tally.count_records(30, 300);
            tally.record("latency", Duration::from_secs(9), 30);
            while !tally.is_counting() {
                reactor::sleep(Duration::from_millis(10)).await;
            }
            tally.count_records(20, 200);
            tally.record("latency", Duration::from_millis(1), 20);
            tally.finish()
        };
        let total = reactor::Builder::new("test").run(work).unwrap();
        assert_eq!((total.due, total.records, total.bytes), (20, 20, 200));
        assert!(total.latencies.get("latency").percentile_ms(100.0) < 2.0);
        assert_eq!(windows(&messages).iter().map(|window| window.records).sum::<u64>(), 20);
    }

    #[test]
    fn stop_flag_interrupts_sleep() {
        let (link, _messages) = link(Duration::from_secs(1));
        let stop = link.stop.clone();
        let work = || async move {
            let (tally, began) = (Tally::start(link), reactor::now());
            std::thread::spawn(move || {
                std::thread::sleep(Duration::from_millis(30));
                stop.set();
            });
            tally.sleep_until(began + Duration::from_secs(100)).await;
            (tally.is_stopping(), began.elapsed())
        };
        let (stopped, slept) = reactor::Builder::new("test").run(work).unwrap();
        assert!(stopped && slept < Duration::from_secs(1), "{slept:?}");
    }
}
