//! The recorder thread. It merges the statistics windows of all worker threads into intervals, samples
//! process resource usage, and updates the histogram log and the progress line.
//!
//! An interval is closed a fifth of an interval after its end, to give the windows time to arrive. Later
//! windows are counted in the next interval.

use std::collections::BTreeMap;
use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use reactor::Instant;
use serde_derive::Serialize;

use crate::client::ClientError;
use crate::hdr_log::HdrLog;
use crate::histogram::Histogram;
use crate::limits::WINDOWS_QUEUED_MAX;
use crate::metrics::Scrape;
use crate::progress::{PartProgress, Progress};
use crate::report::{Rows, Value};
use crate::strain::StrainSeries;
use crate::tally::{Goal, Message, Window};
use crate::usage_series::{BrokerSeries, UsageRecord, UsageSeries};
use crate::usage_source::UsageSource;

/// The recorder's inputs and outputs.
pub(crate) struct RecorderSettings {
    /// The end of the warm-up, which may lie in the future.
    pub(crate) started: Instant,
    pub(crate) interval: Duration,
    pub(crate) parts: Vec<String>,
    pub(crate) usage_source: Option<UsageSource>,
    pub(crate) hdr: Option<HdrLog>,
    pub(crate) progress: Option<Progress>,
}

/// The time series and resource usage of a finished run.
pub(crate) struct Recording {
    pub(crate) parts: Vec<PartRecord>,
    pub(crate) client: Option<UsageRecord>,
    pub(crate) strain: StrainSeries,
    /// The sum of the measured brokers.
    pub(crate) broker: Option<UsageRecord>,
    pub(crate) brokers: Vec<Option<UsageRecord>>,
    /// Each broker's metrics at the end of the warm-up, or nothing without one.
    pub(crate) warm_scrapes: Option<Vec<Option<Scrape>>>,
}

/// The timing and intervals of one part.
#[derive(Clone, Debug, Default)]
pub(crate) struct PartRecord {
    pub(crate) start_s: f64,
    pub(crate) seconds: f64,
    pub(crate) intervals: Vec<IntervalRecord>,
}

/// An element of `parts[].intervals` in the run file.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct IntervalRecord {
    pub(crate) start_s: f64,
    pub(crate) seconds: f64,
    pub(crate) due: u64,
    pub(crate) records: u64,
    pub(crate) bytes: u64,
    pub(crate) requests: u64,
    pub(crate) errors: u64,
    pub(crate) lag: u64,
    pub(crate) latencies: BTreeMap<&'static str, Rows>,
}

/// A handle to the recorder thread.
pub(crate) struct Recorder {
    thread: JoinHandle<Result<Recording, ClientError>>,
}

impl Recorder {
    /// Starts the recorder thread, which runs until every clone of the returned sender is dropped.
    pub(crate) fn start(mut settings: RecorderSettings) -> Result<(Self, SyncSender<Message>), ClientError> {
        let (sender, messages) = sync_channel(WINDOWS_QUEUED_MAX);
        let record = move || {
            let has_warmup = settings.started > reactor::now();
            let early = wait_for_warmup(&mut settings, &messages);
            let warm_scrapes = settings.usage_source.as_ref().filter(|_| has_warmup).map(UsageSource::scrape);
            let mut state = RecorderState::new(settings);
            for message in early {
                state.handle(message);
            }
            Ok(Recording { warm_scrapes, ..state.run(&messages)? })
        };
        let thread = thread::Builder::new().name("loadgen-recorder".to_owned()).spawn(record);
        let thread = thread
            .map_err(|cause| ClientError::Local { context: "cannot start a thread".to_owned(), cause })?;
        Ok((Self { thread }, sender))
    }

    /// Waits for the recorder to finish. All senders must have been dropped.
    pub(crate) fn finish(self) -> Result<Recording, ClientError> {
        self.thread.join().unwrap_or_else(|_| {
            let cause = io::Error::other("its thread panicked");
            Err(ClientError::Local { context: "the recorder failed".to_owned(), cause })
        })
    }
}

/// Waits until the warm-up or the run ends. Returns the messages of that time, which are two per part at most.
fn wait_for_warmup(settings: &mut RecorderSettings, messages: &Receiver<Message>) -> Vec<Message> {
    let mut early = Vec::new();
    while reactor::now() < settings.started {
        let left = settings.started.since(reactor::now());
        if let Some(progress) = &mut settings.progress {
            progress.show_text(format!("warming up, {:.0} s left", left.as_secs_f64()));
        }
        match messages.recv_timeout(left.min(settings.interval)) {
            Ok(message) => early.push(message),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    early
}

/// The recorder's state for one part.
struct PartState {
    name: String,
    began: Option<Instant>,
    ended: Option<Instant>,
    goal: Goal,
    records: u64,
    errors: u64,
    /// The merged windows of intervals that are still open, by interval number.
    open: BTreeMap<u64, Window>,
    /// The number of the oldest open interval.
    next: u64,
    intervals: Vec<IntervalRecord>,
    /// The most recently closed interval, for the progress line.
    latest: Option<(Window, f64)>,
}

struct RecorderState {
    started: Instant,
    interval: Duration,
    parts: Vec<PartState>,
    client: UsageSeries,
    strain: StrainSeries,
    broker: Option<BrokerSeries>,
    hdr: Option<HdrLog>,
    progress: Option<Progress>,
}

impl RecorderState {
    fn new(settings: RecorderSettings) -> Self {
        let RecorderSettings { started, interval, parts, usage_source, hdr, progress } = settings;
        let part = |name| PartState {
            name,
            began: None,
            ended: None,
            goal: Goal::default(),
            records: 0,
            errors: 0,
            open: BTreeMap::new(),
            next: 0,
            intervals: Vec::new(),
            latest: None,
        };
        Self {
            started,
            interval,
            parts: parts.into_iter().map(part).collect(),
            client: UsageSeries::client(started),
            strain: StrainSeries::default(),
            broker: usage_source.map(|usage_source| BrokerSeries::new(usage_source, started)),
            hdr,
            progress,
        }
    }

    fn run(mut self, messages: &Receiver<Message>) -> Result<Recording, ClientError> {
        let grace = self.interval / 5;
        let mut sampled = 0;
        let mut closed = 0;
        loop {
            let sample_at = self.boundary(sampled + 1);
            let close_at = self.boundary(closed + 1) + grace;
            let now = reactor::now();
            match messages.recv_timeout(sample_at.min(close_at).since(now)) {
                Ok(message) => self.handle(message),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
            let now = reactor::now();
            if now >= sample_at {
                self.sample_usage(now);
                // Skip any sampling deadlines that were missed while sampling.
                sampled = self.intervals_before(reactor::now()).max(sampled + 1);
            }
            if now >= close_at {
                closed += 1;
                self.close_before(closed)?;
                self.show_progress(now);
            }
        }
        self.finish()
    }

    /// Returns the start time of interval `number`, counted from 0.
    fn boundary(&self, number: u64) -> Instant {
        self.started + Duration::from_nanos((self.interval.as_nanos() as u64).saturating_mul(number))
    }

    /// Returns the number of intervals that are complete at `at`.
    fn intervals_before(&self, at: Instant) -> u64 {
        at.since(self.started).as_nanos() as u64 / self.interval.as_nanos() as u64
    }

    fn handle(&mut self, message: Message) {
        match message {
            Message::Started { part, at, goal } => {
                let number = self.intervals_before(at);
                let part = &mut self.parts[part];
                (part.began, part.goal) = (Some(at), goal);
                part.next = part.next.max(number);
            }
            Message::Stats { part, from, to, window } => {
                // Windows end slightly after their interval, so assign each one by its midpoint.
                let number = self.intervals_before(from + to.since(from) / 2);
                self.strain.add(number, to.since(from).as_secs_f64(), window.strain);
                let part = &mut self.parts[part];
                part.records += window.records;
                part.errors += window.errors;
                part.open.entry(number.max(part.next)).or_default().add(&window);
            }
            Message::Ended { part, at } => self.parts[part].ended = Some(at),
        }
    }

    fn sample_usage(&mut self, now: Instant) {
        self.client.sample(self.started, now);
        if let Some(broker) = &mut self.broker {
            broker.sample(self.started, now);
        }
    }

    /// Closes the intervals below `number` for all parts that have started.
    fn close_before(&mut self, number: u64) -> Result<(), ClientError> {
        for index in 0..self.parts.len() {
            let part = &self.parts[index];
            let Some(began) = part.began else { continue };
            // A late window may have been assigned to an interval after the part's end.
            let latest = part.open.last_key_value().map_or(0, |(interval, _)| interval + 1);
            let end = |ended| (self.intervals_before(ended) + 1).max(latest);
            let last = part.ended.map_or(number, |ended| number.min(end(ended)));
            for interval in part.next..last {
                let part = &mut self.parts[index];
                // Lag is a level, so it persists through an interval without a window.
                let lag = part.intervals.last().map_or(0, |previous| previous.lag);
                let window =
                    part.open.remove(&interval).unwrap_or_else(|| Window { lag, ..Window::default() });
                self.close(index, interval, window, began)?;
            }
        }
        Ok(())
    }

    fn close(
        &mut self,
        index: usize,
        number: u64,
        window: Window,
        began: Instant,
    ) -> Result<(), ClientError> {
        let start = self.boundary(number).max(began);
        let end = self.boundary(number + 1);
        let end = self.parts[index].ended.map_or(end, |ended| end.min(ended)).max(start);
        let (start, length) = (start.since(self.started), end.since(start));
        let part = &mut self.parts[index];
        if let Some(hdr) = &mut self.hdr {
            for (name, histogram) in window.latencies.iter() {
                hdr.write(&format!("{}.{name}", part.name), (start, length), histogram)?;
            }
        }
        let non_empty = window.latencies.iter().filter(|(_, histogram)| histogram.count() > 0);
        part.intervals.push(IntervalRecord {
            start_s: start.as_secs_f64(),
            seconds: length.as_secs_f64(),
            due: window.due,
            records: window.records,
            bytes: window.bytes,
            requests: window.requests,
            errors: window.errors,
            lag: window.lag,
            latencies: non_empty.map(|(name, histogram)| (name, percentiles(histogram))).collect(),
        });
        part.next = number + 1;
        part.latest = Some((window, length.as_secs_f64()));
        Ok(())
    }

    fn show_progress(&mut self, now: Instant) {
        let Some(progress) = &mut self.progress else { return };
        let running = self.parts.iter().filter(|part| part.began.is_some() && part.ended.is_none());
        let to_progress = |part: &PartState| PartProgress {
            name: part.name.clone(),
            elapsed_s: part.began.map_or(0.0, |began| now.since(began).as_secs_f64()),
            goal: part.goal,
            records: part.records,
            errors: part.errors,
            latest: part.latest.clone(),
        };
        progress.show(now.since(self.started), &running.map(to_progress).collect::<Vec<_>>());
    }

    fn finish(mut self) -> Result<Recording, ClientError> {
        let now = reactor::now();
        self.sample_usage(now);
        self.close_before(self.intervals_before(now) + 1)?;
        if let Some(progress) = &mut self.progress {
            progress.clear();
        }
        if let Some(hdr) = self.hdr {
            hdr.finish()?;
        }
        let started = self.started;
        let record = |part: PartState| PartRecord {
            start_s: part.began.map_or(0.0, |began| began.since(started).as_secs_f64()),
            seconds: part.began.map_or(0.0, |began| part.ended.unwrap_or(now).since(began).as_secs_f64()),
            intervals: part.intervals,
        };
        let (broker, brokers) = self.broker.map(BrokerSeries::finish).unwrap_or_default();
        Ok(Recording {
            parts: self.parts.into_iter().map(record).collect(),
            client: self.client.finish(),
            strain: self.strain,
            broker,
            brokers,
            warm_scrapes: None,
        })
    }
}

/// Returns the count and percentiles of one interval's histogram.
fn percentiles(histogram: &Histogram) -> Rows {
    let mut rows = vec![("count".to_owned(), Value::Count(histogram.count()))];
    for (name, percent) in crate::histogram::PERCENTILES {
        rows.push((format!("{name}_ms"), Value::Number(histogram.percentile_ms(percent))));
    }
    Rows(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(100);

    fn recorder(started: Instant) -> (Recorder, SyncSender<Message>) {
        let parts = vec!["a".to_owned(), "b".to_owned()];
        let settings = RecorderSettings {
            started,
            interval: INTERVAL,
            parts,
            usage_source: None,
            hdr: None,
            progress: None,
        };
        Recorder::start(settings).unwrap()
    }

    fn window(records: u64) -> Window {
        let mut window = Window { records, lag: 1, ..Window::default() };
        window.latencies.record("latency", Duration::from_millis(records), records);
        window
    }

    #[test]
    fn merges_thread_windows_into_contiguous_intervals() {
        let started = reactor::now();
        let at = |ms| started + Duration::from_millis(ms);
        let (recorder, sender) = recorder(started);
        let send = |message| sender.send(message).unwrap();
        send(Message::Started { part: 1, at: at(110), goal: Goal::default() });
        // Two threads report the second interval, one of them slightly late. The third interval is empty, and
        // the last one is cut short.
        send(Message::Stats { part: 1, from: at(110), to: at(200), window: Box::new(window(5)) });
        send(Message::Stats { part: 1, from: at(110), to: at(209), window: Box::new(window(6)) });
        send(Message::Stats { part: 1, from: at(300), to: at(355), window: Box::new(window(7)) });
        send(Message::Ended { part: 1, at: at(355) });
        thread::sleep(Duration::from_millis(420));
        drop(sender);
        let recording = recorder.finish().unwrap();

        assert!(recording.parts[0].intervals.is_empty(), "part 0 never started");
        let part = &recording.parts[1];
        assert!((part.start_s - 0.11).abs() < 1e-6 && (part.seconds - 0.245).abs() < 1e-6);
        let counted: Vec<_> =
            part.intervals.iter().map(|interval| (interval.records, interval.lag)).collect();
        assert_eq!(counted, [(11, 2), (0, 2), (7, 1)]);
        let lengths: Vec<f64> = part.intervals.iter().map(|interval| interval.seconds).collect();
        for (length, expected) in lengths.iter().zip([0.09, 0.1, 0.055]) {
            assert!((length - expected).abs() < 1e-6, "{lengths:?}");
        }
        assert!(part.intervals[1].latencies.is_empty());
        assert!(recording.client.is_some() && recording.broker.is_none());
    }

    #[test]
    fn late_window_counts_in_next_interval() {
        let started = reactor::now();
        let (recorder, sender) = recorder(started);
        sender.send(Message::Started { part: 0, at: started, goal: Goal::default() }).unwrap();
        thread::sleep(Duration::from_millis(250));
        let late = started + Duration::from_millis(100);
        sender
            .send(Message::Stats { part: 0, from: started, to: late, window: Box::new(window(9)) })
            .unwrap();
        thread::sleep(Duration::from_millis(50));
        sender.send(Message::Ended { part: 0, at: reactor::now() }).unwrap();
        drop(sender);
        let part = &recorder.finish().unwrap().parts[0];
        assert_eq!(part.intervals.iter().map(|interval| interval.records).sum::<u64>(), 9);
        assert_eq!(part.intervals[0].records, 0);
    }
}
