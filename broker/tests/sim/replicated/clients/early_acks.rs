//! The clients and checks that runs with `durability=async` add.

use std::collections::BTreeMap;

use broker_shard::limits::VISIBILITY_TIMEOUT;
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::produce::ProduceRequest;

use super::super::inspect;
use super::super::ledger::{Ack, Stamp};
use super::{REQUEST_TIMEOUT, RoutingClient, Shared, TOPIC, is_retriable_in_cluster, produce_request, value};
use crate::workload::pause;

/// The writer ID of the pipelining producer of the first partition.
const FIRST_WRITER: u32 = 300;
const IN_FLIGHT_MAX: u32 = 5;

/// Returns a producer that has several batches in flight.
pub(super) fn pipelining_producer(shared: &Shared, partition: i32) -> LocalBoxFuture<'static, ()> {
    RoutingClient::new(shared, partition, "pipeline")
        .pipeline(FIRST_WRITER + 3 * partition as u32)
        .boxed_local()
}

impl RoutingClient {
    /// After a loss, the broker accepts a sequence gap. That must not let a batch overtake an unacknowledged one.
    async fn pipeline(mut self, writer: u32) {
        self.shared.ledger.borrow_mut().idempotent_writers.insert(writer);
        let (mut oldest, mut next) = (0, 0);
        while oldest < next || !self.is_draining() {
            pause(&self.random, *self.random.pick(&[5_000, 60_000, 200_000])).await;
            // A client may send new batches to a new leader while earlier ones are pending on the old one.
            let first = if self.shared.data_nodes > 1 && self.random.one_in(3) { next } else { oldest };
            if !self.is_draining() {
                next = (next + self.random.range(1..4) as u32).min(oldest + IN_FLIGHT_MAX);
            }
            self.route().await;
            let Some((mut client, epoch)) = self.route.take() else { continue };
            let exchange = async {
                let mut ids = Vec::new();
                for number in first..next {
                    ids.push(client.send(12, &self.batch_of_one((writer, number))).await.ok()?);
                }
                for (number, id) in (first..).zip(ids) {
                    let response = client.receive::<ProduceRequest>(12, id).await.ok()?;
                    let result = &response.responses[0].partition_responses[0];
                    if number == oldest && result.error_code == 0 {
                        self.record_ack(result.base_offset, (writer, number), 1);
                        oldest += 1;
                    } else if number == oldest && !is_retriable_in_cluster(result.error_code) {
                        let code = ErrorCode::from_code(result.error_code);
                        self.fail(format!(
                            "batch {number}, the oldest of writer {writer}, failed with {code:?}"
                        ));
                    }
                }
                Some(())
            };
            match reactor::timeout(2 * REQUEST_TIMEOUT, exchange).await {
                Ok(Some(())) if oldest == next => self.route = Some((client, epoch)),
                Ok(Some(())) => self.idle_connection = Some(client),
                _ => {}
            }
        }
    }

    pub(super) fn batch_of_one(&self, stamp @ (writer, number): Stamp) -> ProduceRequest {
        let producer = Producer { id: writer.into(), epoch: 0, base_sequence: number as i32 };
        let (mut batch, value) = (BatchBuilder::new(Codec::None).producer(producer), value(stamp));
        batch.push(&NewRecord {
            timestamp: reactor::wall_clock_ms(),
            value: Some(&value),
            ..NewRecord::default()
        });
        produce_request(TOPIC, self.partition, batch, -1)
    }

    /// Checks that the log end offset `end`, from the leader of `epoch`, covers the first `count` acknowledgements
    /// unless their commit may have stalled.
    pub(super) fn check_acks_visible(&self, count: usize, epoch: i32, end: i64) {
        let invisible = self.shared.ledger.borrow().partitions[self.partition as usize].early_acks[..count]
            .iter()
            .find(|ack| {
                ack.offset >= end
                    && ack.epoch <= epoch
                    && !self.may_be_lost(ack)
                    && !self.may_have_stalled(ack)
            })
            .copied();
        if let Some(ack) = invisible {
            self.fail(format!("the leader of epoch {epoch} ends at {end}, but {ack:?} was acknowledged"));
        }
    }

    /// Requires every acknowledged record from now on, unless crashes explain why `read` lacks it.
    pub(super) fn settle_early_acks(&self, read: &BTreeMap<i64, Stamp>) {
        let index = self.partition as usize;
        let acks = std::mem::take(&mut self.shared.ledger.borrow_mut().partitions[index].early_acks);
        let Some(id) = inspect::partition_id(TOPIC, self.partition) else { return };
        for ack in acks {
            let found = read.get(&ack.offset);
            if found != Some(&ack.stamp) && self.may_be_lost(&ack) {
                self.shared.ledger.borrow_mut().partitions[index].lost.insert(ack.stamp);
                self.count("early acks lost", found.is_some().into());
            } else {
                let was_hit = self.shared.ledger.borrow().crashes.borrow().has_hit(id, ack.offset);
                self.count("early acks that survived a crash", was_hit.into());
                self.record_committed(std::iter::once((ack.offset, ack.stamp)));
            }
        }
    }

    /// Returns whether the leader may have stopped waiting for a record, because it is overdue or lacks followers.
    fn may_have_stalled(&self, ack: &Ack) -> bool {
        // The response can have taken two request timeouts to arrive.
        ack.arrived_at.elapsed() + 2 * REQUEST_TIMEOUT >= VISIBILITY_TIMEOUT
            || inspect::may_have_lacked_min_isr(self.partition, ack.version)
    }

    fn may_be_lost(&self, ack: &Ack) -> bool {
        let id = inspect::partition_id(TOPIC, self.partition);
        id.is_none_or(|id| self.shared.ledger.borrow().crashes.borrow().may_lose(id, ack.offset))
    }
}
