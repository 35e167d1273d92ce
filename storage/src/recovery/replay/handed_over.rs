//! Rebuilds logs from [handover files](crate::handover_file), during recovery and for a running shard.

use std::rc::Rc;

use bytes::Bytes;

use super::{RecoveringLog, Replay, ReplayError, corrupt_record};
use crate::checkpoint::log_record::LogRecord;
use crate::handover_file::Handover;
use crate::log_state::LogCore;
use crate::log_state::index_budget::IndexBudget;
use crate::log_state::tail::{LogPosition, SALVAGED_SEQUENCE};
use crate::options::LogConfig;
use crate::producer_state::ProducerBudget;
use crate::types::{LogId, Lsn, SegmentId};

impl Replay<'_> {
    /// Restores a log from a full checkpoint record, with its producers.
    pub(crate) async fn restore_record(&mut self, record: &LogRecord) -> Result<(), ReplayError> {
        self.restore_log(record)?;
        match self.logs.get_mut(&LogId(record.id)) {
            Some(log) => restore_producers(&mut log.core, record).await,
            None => Ok(()),
        }
    }

    /// Applies a log's latest handover, after the checkpoint records and before any entry.
    ///
    /// If the shard has no record of the log, it has adopted the log only if it has an entry for it that is not
    /// obsolete.
    pub(crate) async fn restore_handover(&mut self, handover: &Handover) -> Result<(), ReplayError> {
        let id = LogId(handover.record.id);
        let has_record = self.logs.contains_key(&id);
        if !has_record {
            self.restore_record(&handover.record).await?;
        }
        if let Some(log) = self.logs.get_mut(&id)
            && log.core.move_count == handover.record.move_count()
        {
            log.is_ours = has_record;
            log.restore_tail(handover);
        }
        Ok(())
    }
}

/// Rebuilds a released log. Its tail cache holds the bytes that are not synced to its segments.
pub(crate) async fn restore_released(
    handover: &Handover,
    config: LogConfig,
    budget: &Rc<ProducerBudget>,
    index_memory: &Rc<IndexBudget>,
) -> Result<LogCore, ReplayError> {
    let record = &handover.record;
    let mut core =
        record.restore(config, budget, index_memory).map_err(|error| corrupt_record(record, &error))?;
    core.thin_indexes();
    restore_producers(&mut core, record).await?;
    let mut log = RecoveringLog::new(core, Lsn::default());
    log.restore_tail(handover);
    log.finish().map_err(ReplayError::Corrupt)
}

async fn restore_producers(core: &mut LogCore, record: &LogRecord) -> Result<(), ReplayError> {
    let corrupt = |error| corrupt_record(record, &error);
    for part in record.producer_parts() {
        core.producers.restore_part(part, core.end).map_err(corrupt)?;
        reactor::yield_if_needed().await;
    }
    let uncommitted = record.extras.as_ref().map_or(&[][..], |extras| &extras.uncommitted);
    core.producers.restore_uncommitted(uncommitted, core.end).map_err(corrupt)
}

impl RecoveringLog {
    fn restore_tail(&mut self, handover: &Handover) {
        for piece in &handover.tail {
            let at = LogPosition { segment: SegmentId::from(&piece.segment), position: piece.position };
            self.fill_gaps(at, &Bytes::copy_from_slice(&piece.bytes), SALVAGED_SEQUENCE);
        }
    }
}
