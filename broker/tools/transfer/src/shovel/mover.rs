//! Drains one queue.
//!
//! A delivery stays in the source connection's inbox until the target has confirmed it. If the target fails, the inbox
//! is published again from its start. If the source fails, it redelivers the same messages. Either way, the target
//! sees a run of messages repeat, and never a gap.
//!
//! The mover never rejects a message or cancels its consumer, because a quorum queue can requeue such messages at its
//! tail. Closing the channel returns them to the head.

use std::thread;
use std::time::{Duration, Instant};

use broker_client::interrupt;
use broker_client::output::{note, pluralize};
use wire::amqp::method::{BasicAck, BasicConsume, BasicQos, Method};

use super::connection::{Connection, Failure};
use super::delivery_limit::DeliveryLimit;
use super::endpoint::Endpoint;
use super::limits::{BACKOFF_MAX, INTERRUPT_GRACE_PERIOD, POLL_INTERVAL, STALL_REPORT_DELAY};
use super::report::{Queue, State};
use super::target::{Confirm, Target};

/// The settings that apply to all queues.
pub(super) struct Plan {
    pub(super) source: Endpoint,
    pub(super) target: Endpoint,
    pub(super) prefetch: u16,
    pub(super) follows: bool,
    /// How long a queue may make no progress.
    pub(super) timeout: Option<Duration>,
}

struct Mover<'a> {
    plan: &'a Plan,
    queue: &'a Queue,
    /// The connection to the target, which is opened only if there are messages.
    target: Option<Target<'a>>,
    /// When the current stall began.
    stalled_since: Option<Instant>,
    /// The last cause of the current stall that was reported.
    reported_cause: Option<String>,
}

/// Moves messages until the queue is empty, fails or is interrupted, and records the result in its status.
pub(super) fn run(plan: &Plan, queue: &Queue) {
    let result = Mover { plan, queue, target: None, stalled_since: None, reported_cause: None }.run();
    queue.status().state = match result {
        Ok(()) => State::Drained,
        Err(Failure::Interrupted) => State::Unfinished,
        Err(failure) => {
            note(&format!("cannot drain {queue}: {failure}"));
            State::Failed(failure.to_string())
        }
    };
}

impl Mover<'_> {
    fn run(&mut self) -> Result<(), Failure> {
        loop {
            match self.use_source() {
                Err(Failure::Transient(cause)) => {
                    self.target = None;
                    self.back_off(&cause)?;
                }
                result => return result,
            }
        }
    }

    /// Drains the queue through one connection to the source.
    fn use_source(&mut self) -> Result<(), Failure> {
        let mut source = Connection::open(&self.plan.source, &self.queue.vhost)?;
        let moved = self.queue.status().moved;
        let result = self.subscribe(&mut source).and_then(|()| self.drain(&mut source));
        let is_wasted = !source.inbox().is_empty() && self.queue.status().moved == moved;
        match result {
            Err(Failure::Transient(cause))
                if is_wasted && self.queue.delivery_limit != DeliveryLimit::Unlimited =>
            {
                Err(Failure::Permanent(format!("{cause}; further attempts would use up the delivery limit")))
            }
            result => result,
        }
    }

    fn subscribe(&mut self, source: &mut Connection<'_>) -> Result<(), Failure> {
        loop {
            let counts = source.inspect(&self.queue.name)?;
            self.queue.status().remaining = counts.message_count.into();
            // Another consumer can hold older messages. It may be a shovel whose failure the source has yet to notice.
            if counts.consumer_count > 0 {
                self.back_off(&other_consumers(counts.consumer_count))?;
            } else if counts.message_count > 0 && self.target.is_none() {
                self.use_target(source)?;
            } else {
                break;
            }
        }
        source.call(BasicQos { prefetch_count: self.plan.prefetch, ..Default::default() }.into())?;
        source
            .call(BasicConsume { queue: self.queue.name.as_str().into(), ..Default::default() }.into())
            .map(drop)
    }

    fn drain(&mut self, source: &mut Connection<'_>) -> Result<(), Failure> {
        let mut was_empty = false;
        while !interrupt::is_interrupted() {
            let mut wait = if source.inbox().is_empty() { POLL_INTERVAL } else { Duration::ZERO };
            while source.poll(wait)? {
                wait = Duration::ZERO;
            }
            if !source.inbox().is_empty() {
                was_empty = false;
                self.use_target(source)?;
                continue;
            }
            self.target.take_if(|target| target.connection.poll(Duration::ZERO).is_err());
            if source.session.has_partial_input() {
                continue;
            }
            if self.plan.follows && was_empty {
                self.end_stall();
                continue;
            }
            let counts = source.inspect(&self.queue.name)?;
            self.queue.status().remaining = u64::from(counts.message_count) + source.inbox().len() as u64;
            // The count must include this consumer. RabbitMQ reports zeros for a quorum queue that responds late.
            let is_known = counts.consumer_count > 0;
            let is_empty = is_known && counts.message_count == 0 && source.inbox().is_empty();
            if counts.consumer_count > 1 {
                self.stall(&other_consumers(counts.consumer_count - 1))?;
            } else if !is_known {
                self.stall(
                    "the source does not report the queue's length; check that the queue has a leader",
                )?;
            } else if !is_empty {
                self.stall("the source delivers no messages")?;
            } else if was_empty {
                // The count excludes deliveries that are on their way, but those precede the second response.
                return Ok(());
            }
            was_empty = is_empty;
        }
        Err(Failure::Interrupted)
    }

    /// Connects to the target if necessary, and moves one batch from the inbox. Pauses after a transient failure.
    fn use_target(&mut self, source: &mut Connection<'_>) -> Result<(), Failure> {
        let target = self.target.take().map_or_else(|| Target::open(&self.plan.target, self.queue), Ok);
        match target.and_then(|mut target| self.move_batch(source, &mut target).map(|()| target)) {
            Ok(target) => self.target = Some(target),
            Err(Failure::Transient(cause)) => self.back_off(&cause)?,
            Err(failure) => return Err(failure),
        }
        Ok(())
    }

    fn move_batch(&mut self, source: &mut Connection<'_>, target: &mut Target<'_>) -> Result<(), Failure> {
        // The source sends the other half of the prefetched messages while the target stores this one.
        target.publish(source.inbox().iter().take(self.plan.prefetch.div_ceil(2).into()))?;
        let started = Instant::now();
        while target.has_unconfirmed() {
            match target.next_confirm()? {
                Some(Confirm::Stored(count)) => self.acknowledge(source, count),
                Some(Confirm::Nacked) => {
                    self.back_off(
                        "the target nacks messages; check the queue's length limit, quotas and disk space",
                    )?;
                }
                None if started.elapsed() < INTERRUPT_GRACE_PERIOD => {}
                None => match &target.connection.blocked_reason {
                    Some(reason) => self.stall(&format!("the target blocks publishers: {reason}"))?,
                    None => self.stall("the target confirms no messages")?,
                },
            }
            source.poll(Duration::ZERO)?;
        }
        Ok(())
    }

    /// Acknowledges the oldest deliveries.
    fn acknowledge(&mut self, source: &mut Connection<'_>, count: u64) {
        self.end_stall();
        let (mut status, mut last) = (self.queue.status(), None);
        for delivery in (0..count).filter_map(|_| source.pop()) {
            status.moved_bytes += delivery.body.len() as u64;
            last = Some(delivery.method);
        }
        let Some(Method::BasicDeliver(last)) = last else { unreachable!("only deliveries are published") };
        source.session.send(&BasicAck { delivery_tag: last.delivery_tag, multiple: true }.into());
        status.moved += count;
        status.remaining = status.remaining.saturating_sub(count).max(source.inbox().len() as u64);
    }

    /// Like [`Self::stall`], and then pauses for a time that grows with the stall.
    fn back_off(&mut self, cause: &str) -> Result<(), Failure> {
        self.stall(cause)?;
        let elapsed = self.stalled_since.map(|since| since.elapsed()).unwrap_or_default();
        thread::sleep((elapsed / 2).clamp(POLL_INTERVAL, BACKOFF_MAX));
        Ok(())
    }

    /// Notes that the queue makes no progress. Fails after the timeout or an interrupt.
    fn stall(&mut self, cause: &str) -> Result<(), Failure> {
        if interrupt::is_interrupted() {
            return Err(Failure::Interrupted);
        }
        let elapsed = self.stalled_since.get_or_insert_with(Instant::now).elapsed();
        if self.plan.timeout.is_some_and(|timeout| elapsed >= timeout) {
            return Err(Failure::Permanent(format!("no progress within --timeout: {cause}")));
        }
        if elapsed >= STALL_REPORT_DELAY && self.reported_cause.as_deref() != Some(cause) {
            note(&format!("{} is waiting: {cause}", self.queue));
            self.reported_cause = Some(cause.to_owned());
        }
        Ok(())
    }

    fn end_stall(&mut self) {
        self.stalled_since = None;
        if self.reported_cause.take().is_some() {
            note(&format!("{} has resumed", self.queue));
        }
    }
}

fn other_consumers(count: u32) -> String {
    format!("it has {} at the source, which must stop first", pluralize(count as usize, "other consumer"))
}
