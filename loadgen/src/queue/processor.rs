//! The application that the share consumers run. It decodes their records, decides how to acknowledge each one,
//! and keeps the ledger and the statistics up to date.

use std::rc::Rc;
use std::time::Duration;

use reactor::Instant;
use wire::kafka::Records;
use wire::kafka::record::{self, Record};
use wire::kafka::record_batch::{Batch, BatchError, Batches};
use wire::kafka::share_fetch::PartitionData;

use super::ledger::{AcknowledgeResult, AcknowledgeType, Delivery, Ledger, RoundTrip};
use super::stamp::Stamp;
use crate::client::ClientError;
use crate::limits::{DECOMPRESSED_BATCH_BYTES_MAX, HELD_ACKNOWLEDGEMENTS_MAX};
use crate::random::mix;
use crate::tally::Tally;

/// Name of the latency from a record's intended send time to its first delivery.
pub(crate) const END_TO_END: &str = "end_to_end";

/// How consumers treat records. The fields have the meaning of the options of the same name.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Behavior {
    pub(crate) release: f64,
    pub(crate) reject: f64,
    pub(crate) poison: f64,
    pub(crate) hold: u64,
    pub(crate) hold_every: u64,
    /// Selects the records that are released, rejected or poison.
    pub(crate) seed: u64,
    /// Whether the records were produced before the consumers started, so that latency has no meaning.
    pub(crate) is_backlog: bool,
}

/// Totals and times of the deliveries of this run's records.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DeliveryStats {
    pub(crate) first: Option<Instant>,
    pub(crate) last: Option<Instant>,
    /// The longest time between two deliveries from the same partition.
    pub(crate) longest_pause: Duration,
    pub(crate) longest_pause_ended_unix_ms: u64,
    /// Deliveries of records that are not from this run, or are corrupt. Consumers accept them.
    pub(crate) foreign: u64,
}

/// A consumer's decision about one acquired offset.
#[derive(Clone, Copy, Debug)]
pub(super) struct Acknowledgement {
    pub(super) partition: i32,
    pub(super) offset: i64,
    pub(super) kind: AcknowledgeType,
    /// The delivery, if the offset has a record of this run.
    pub(super) delivery: Option<Delivery>,
}

/// The records that one session has acquired and not yet acknowledged.
#[derive(Debug, Default)]
pub(super) struct Acquired {
    /// The acknowledgements for the next request.
    pub(super) pending: Vec<Acknowledgement>,
    /// The acknowledgements that wait for [`Processor::end_holds`].
    pub(super) held: Vec<Acknowledgement>,
}

/// The application state that all consumers share.
pub(crate) struct Processor {
    pub(crate) ledger: Ledger,
    pub(crate) stats: DeliveryStats,
    behavior: Behavior,
    run_id: u64,
    tally: Rc<Tally>,
    /// The time of each partition's latest delivery.
    last_deliveries: Vec<Option<Instant>>,
    /// The latencies of the current response, each with its number of records.
    latencies: Vec<(Duration, u64)>,
}

impl Processor {
    pub(crate) fn new(ledger: Ledger, behavior: Behavior, run_id: u64, tally: Rc<Tally>) -> Self {
        let (stats, last_deliveries) = (DeliveryStats::default(), vec![None; ledger.partition_count()]);
        Self { ledger, stats, behavior, run_id, tally, last_deliveries, latencies: Vec::new() }
    }

    /// Processes the acquired records of a partition, and adds their acknowledgements to `acquired`.
    pub(super) fn process(
        &mut self,
        data: &PartitionData,
        trip: RoundTrip,
        acquired: &mut Acquired,
    ) -> Result<(), ClientError> {
        let partition = data.partition_index;
        let corrupt = |error| ClientError::Corrupt(format!("records of partition {partition}: {error}"));
        let mut records = decode(&data.records).map_err(corrupt)?.peekable();
        let (mut new_records, mut new_bytes, mut has_delivery) = (0, 0, false);
        for range in &data.acquired_records {
            for offset in range.first_offset..=range.last_offset {
                while records.next_if(|next| next.as_ref().is_ok_and(|next| next.offset < offset)).is_some() {
                }
                let record = records.next_if(|next| !next.as_ref().is_ok_and(|next| next.offset > offset));
                let value =
                    record.transpose().map_err(corrupt)?.map(|record| record.value.unwrap_or_default());
                let stamp = value.as_deref().and_then(|value| self.own_stamp(value));
                let Some(stamp) = stamp.filter(|stamp| stamp.id.partition == partition) else {
                    self.stats.foreign += u64::from(value.is_some());
                    let kind = if value.is_some() { AcknowledgeType::Accept } else { AcknowledgeType::Gap };
                    acquired.pending.push(Acknowledgement { partition, offset, kind, delivery: None });
                    continue;
                };
                let delivery =
                    Delivery { partition, number: stamp.id.number, count: range.delivery_count as u16 };
                let is_first = self.ledger.on_delivered(delivery, stamp.previous, trip);
                if is_first {
                    (new_records, new_bytes) =
                        (new_records + 1, new_bytes + value.map_or(0, |value| value.len()));
                    self.add_latency(trip.received.since(stamp.intended));
                }
                let kind = self.behavior.decide(delivery);
                let acknowledgement = Acknowledgement { partition, offset, kind, delivery: Some(delivery) };
                if is_first && self.behavior.holds(delivery.number) {
                    self.ledger.on_held(delivery);
                    acquired.held.push(acknowledgement);
                } else {
                    acquired.pending.push(acknowledgement);
                }
                has_delivery = true;
            }
        }
        if has_delivery {
            self.time_delivery(partition, trip.received);
        }
        self.tally.count_completed(new_records);
        if self.behavior.is_backlog {
            self.tally.count_records(new_records, new_bytes as u64);
        } else {
            self.tally.record_each(END_TO_END, self.latencies.drain(..));
        }
        Ok(())
    }

    /// Makes some of the held acknowledgements pending, and drops those of redelivered records.
    pub(super) fn end_holds(&mut self, acquired: &mut Acquired) {
        let ended = acquired.held.drain(acquired.held.len().saturating_sub(HELD_ACKNOWLEDGEMENTS_MAX)..);
        acquired
            .pending
            .extend(ended.filter(|held| held.delivery.is_some_and(|held| self.ledger.end_hold(held))));
    }

    /// Notes that acknowledgements are about to be sent.
    pub(super) fn on_acknowledging(&mut self, acknowledgements: &[Acknowledgement]) {
        for Acknowledgement { delivery, kind, .. } in acknowledgements {
            delivery.inspect(|delivery| self.ledger.on_acknowledging(*delivery, *kind));
        }
    }

    /// Notes the result of the acknowledgements for one partition.
    pub(super) fn on_acknowledged(
        &mut self,
        acknowledgements: &[Acknowledgement],
        result: AcknowledgeResult,
        trip: RoundTrip,
    ) {
        for Acknowledgement { delivery, kind, .. } in acknowledgements {
            delivery.inspect(|delivery| self.ledger.on_acknowledged(*delivery, *kind, result, trip));
        }
    }

    /// Checks a batch of the dead-letter topic. Dead letters of other runs are skipped.
    pub(crate) fn on_dead_letters(&mut self, batch: &Batch) -> Result<(), BatchError> {
        for record in record::Records::new(batch, DECOMPRESSED_BATCH_BYTES_MAX)? {
            if let Some(stamp) = self.own_stamp(&record?.value.unwrap_or_default()) {
                self.ledger.on_dead_letter(stamp.id.partition, stamp.id.number);
            }
        }
        Ok(())
    }

    fn own_stamp(&self, value: &[u8]) -> Option<Stamp> {
        Stamp::read(value).filter(|stamp| stamp.id.run == self.run_id)
    }

    fn add_latency(&mut self, latency: Duration) {
        match self.latencies.last_mut() {
            _ if self.behavior.is_backlog => {}
            Some((last, count)) if *last == latency => *count += 1,
            _ => self.latencies.push((latency, 1)),
        }
    }

    fn time_delivery(&mut self, partition: i32, now: Instant) {
        let previous = self.last_deliveries[partition as usize].replace(now);
        let pause = now.since(previous.unwrap_or(now));
        if pause > self.stats.longest_pause {
            self.stats.longest_pause = pause;
            self.stats.longest_pause_ended_unix_ms = reactor::wall_clock_ms() as u64;
        }
        self.stats.first.get_or_insert(now);
        self.stats.last = Some(now);
    }
}

impl Behavior {
    /// Returns how to acknowledge a delivery. A record is in the same class on each of its deliveries.
    fn decide(&self, delivery: Delivery) -> AcknowledgeType {
        let hash = mix(mix(self.seed ^ delivery.partition as u64) ^ delivery.number);
        let draw = (hash >> 11) as f64 / (1_u64 << 53) as f64;
        if draw < self.reject {
            AcknowledgeType::Reject
        } else if draw < self.reject + self.poison + if delivery.count == 1 { self.release } else { 0.0 } {
            AcknowledgeType::Release
        } else {
            AcknowledgeType::Accept
        }
    }

    fn holds(&self, number: u64) -> bool {
        self.hold > 0 && number.is_multiple_of(self.hold_every) && number / self.hold_every < self.hold
    }
}

/// Returns the records of a response in offset order, without transaction markers.
fn decode(records: &Records) -> Result<impl Iterator<Item = Result<Record, BatchError>> + use<>, BatchError> {
    let mut decoded = Vec::new();
    if let Records::Bytes(parts) = records {
        for batch in parts.iter().cloned().flat_map(Batches::new) {
            let batch = batch?;
            if !batch.header.attributes.is_control() {
                decoded.push(record::Records::new(&batch, DECOMPRESSED_BATCH_BYTES_MAX)?);
            }
        }
    }
    Ok(decoded.into_iter().flatten())
}
