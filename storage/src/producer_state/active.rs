//! Lists the active producers of a partition, for `DescribeProducers` (KIP-664).

use super::ProducerState;
use crate::limits::PRODUCERS_PER_STEP;
use crate::types::{ProducerEpoch, ProducerId, Sequence, Timestamp};

/// The last write of one producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ActiveProducer {
    /// The producer id.
    pub id: ProducerId,
    /// The producer epoch.
    pub epoch: ProducerEpoch,
    /// The sequence of the producer's last record.
    pub last_sequence: Sequence,
    /// The maximum timestamp of the producer's last batch.
    pub last_timestamp: Timestamp,
}

impl ProducerState {
    /// Returns one page of producers with ids greater than `id`, in ascending order, as of the high
    /// watermark.
    pub(crate) fn page_after(&self, id: Option<ProducerId>) -> Vec<ActiveProducer> {
        let all = self.producers.iter().flat_map(|producers| producers.iter_after(id));
        let page = all.take(PRODUCERS_PER_STEP).map(|(id, producer)| ActiveProducer {
            id: *id,
            epoch: producer.epoch,
            last_sequence: producer.newest.last_sequence,
            last_timestamp: producer.newest.timestamp,
        });
        page.collect()
    }
}
