//! Keeps a suspect apart from other records, by withholding records from some consumers.
//!
//! A consumer that holds a suspect gets nothing else. If no consumer is idle, one is *drained*: it gets nothing
//! until it holds nothing. Both end after [`ISOLATION_MS_MAX`], because a slow record must not stop its consumer.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::limits::ISOLATION_MS_MAX;

#[derive(Debug, Clone, Default)]
pub(crate) struct Isolation {
    /// The consumers that have acquired a suspect, each with its offset and the end of the isolation.
    isolated: BTreeMap<Arc<str>, (i64, i64)>,
    /// The consumer that is being drained, and the end of that. Without an end, the time has run out, and the
    /// consumer takes suspects although it holds other records.
    draining: Option<(Arc<str>, Option<i64>)>,
}

impl Isolation {
    pub(crate) fn isolate(&mut self, consumer: &Arc<str>, offset: i64, now_ms: i64) {
        self.isolated.insert(Arc::clone(consumer), (offset, now_ms + ISOLATION_MS_MAX));
    }

    /// Returns the suspect that a consumer has acquired recently. It may have settled it since.
    pub(crate) fn suspect_of(&self, consumer: &str) -> Option<i64> {
        self.isolated.get(consumer).map(|(offset, _)| *offset)
    }

    /// Starts to drain a consumer, unless another one is being drained.
    pub(crate) fn drain(&mut self, consumer: &Arc<str>, now_ms: i64) {
        self.draining.get_or_insert_with(|| (Arc::clone(consumer), Some(now_ms + ISOLATION_MS_MAX)));
    }

    /// Ends the drain if its consumer has become idle, or if it is still running and no suspect is left.
    pub(crate) fn end_drain_if_done(&mut self, has_suspects: bool, is_idle: impl Fn(&str) -> bool) {
        self.draining.take_if(|(consumer, end_ms)| is_idle(consumer) || (!has_suspects && end_ms.is_some()));
    }

    pub(crate) fn drained_consumer(&self) -> Option<&str> {
        self.draining.as_ref().map(|(consumer, _)| &**consumer)
    }

    /// Returns whether a consumer did not become idle in time.
    pub(crate) fn is_overdue(&self, consumer: &str) -> bool {
        matches!(&self.draining, Some((drained, None)) if **drained == *consumer)
    }

    pub(crate) fn next_deadline_ms(&self) -> Option<i64> {
        let drain_end_ms = self.draining.as_ref().and_then(|(_, end_ms)| *end_ms);
        self.isolated.values().map(|(_, end_ms)| *end_ms).chain(drain_end_ms).min()
    }

    pub(crate) fn tick(&mut self, now_ms: i64) {
        self.isolated.retain(|_, (_, end_ms)| *end_ms > now_ms);
        if let Some((_, end_ms)) = &mut self.draining {
            end_ms.take_if(|end_ms| *end_ms <= now_ms);
        }
    }
}
