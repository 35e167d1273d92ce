//! What an operator is told of the producers of a partition (KIP-664).

use super::ProducerState;
use crate::limits::PRODUCERS_STEP;
use crate::types::{ProducerEpoch, ProducerId, Sequence, Timestamp};

/// What one producer wrote last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ActiveProducer {
    /// Who it is.
    pub id: ProducerId,
    /// In which incarnation.
    pub epoch: ProducerEpoch,
    /// Of its last record.
    pub last_sequence: Sequence,
    /// The largest of its last batch.
    pub last_timestamp: Timestamp,
}

impl ProducerState {
    /// The next producers behind an id, ascending, as of the high watermark: as many as are looked at in one go.
    pub(crate) fn behind(&self, id: Option<ProducerId>) -> Vec<ActiveProducer> {
        let all = self.producers.iter().flat_map(|producers| producers.behind(id));
        let told = all.take(PRODUCERS_STEP).map(|(id, producer)| ActiveProducer {
            id: *id,
            epoch: producer.epoch,
            last_sequence: producer.newest.last_sequence,
            last_timestamp: producer.newest.timestamp,
        });
        told.collect()
    }
}
