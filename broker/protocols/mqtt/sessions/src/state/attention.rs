//! Describes the backlogs and symptoms of sessions for the list "Needs attention".
//!
//! Messages carry no time. Their age is therefore estimated from samples of the next message ID and of the end of the
//! log. It is a lower bound, because the samples start when the coordinator does.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};

use broker_metrics::attention::{
    Backlog, Finding, Report, Subject, SubjectKind, Symptom, describe_client, push_thinned,
};
use broker_metrics::protocols::ClientProtocol;

use super::queue::Queue;
use super::records::{MessageId, Presence};
use super::{Session, State};
use crate::protocol::SessionId;

/// The number of sessions that one step examines.
const SESSIONS_PER_STEP: usize = 128;
/// The maximum number of sessions of a coordinator that are watched for each symptom.
const SUSPECTS_MAX: usize = 1_024;

/// The state that is carried from one pass over the sessions to the next.
#[derive(Default)]
pub(super) struct Watch {
    /// The time, the next message ID and the end of the log at the start of each pass.
    clock: VecDeque<(i64, MessageId, i64)>,
    /// The connected sessions with messages in flight: their last progress, and since when they have made none.
    unacknowledged: BTreeMap<SessionId, (i64, i64)>,
    /// Since when each session has been near its limit.
    nearly_full: BTreeMap<SessionId, i64>,
}

impl Watch {
    /// Returns the age of the oldest message of a queue.
    pub(super) fn age_ms(&self, queue: &Queue, now_ms: i64) -> u64 {
        let older = match (queue.entries.front(), queue.pages.front()) {
            (Some((sequence, entry)), page) if page.is_none_or(|page| *sequence < page.first) => {
                self.clock.partition_point(|(_, next_id, _)| *next_id <= entry.message)
            }
            (_, Some(page)) => {
                self.clock.partition_point(|(.., end)| *end <= page.oldest_body.offsets().start)
            }
            (_, None) => return 0,
        };
        self.clock.get(older).map_or(0, |(at_ms, ..)| (now_ms - at_ms).max(0) as u64)
    }
}

impl State {
    /// Starts a pass over the sessions. `log_end` is the end offset of the coordinator's log.
    pub(crate) fn begin_report(&mut self, now_ms: i64, log_end: i64) {
        let Watch { clock, unacknowledged, nearly_full } = &mut self.watch;
        if clock.back().is_none_or(|(_, next_id, end)| (*next_id, *end) != (self.messages.next_id, log_end)) {
            push_thinned(clock, (now_ms, self.messages.next_id, log_end));
        }
        unacknowledged.retain(|id, (progressed_at_ms, _)| {
            let queue = self.sessions.get(id).map(|session| &session.queue);
            queue
                .is_some_and(|queue| queue.in_flight.count > 0 && queue.progressed_at_ms == *progressed_at_ms)
        });
        nearly_full.retain(|id, _| self.backlog.near_limit.contains(id));
    }

    /// Adds some of the sessions after `after` to a report. Returns the session to continue after, if any may be left.
    pub(crate) fn report(
        &mut self,
        report: &mut Report,
        after: Option<SessionId>,
        now_ms: i64,
        after_ms: i64,
    ) -> Option<SessionId> {
        let (mut last, protocol) = (None, ClientProtocol::Mqtt.name());
        for id in
            self.backlogged.range((after.map_or(Unbounded, Excluded), Unbounded)).take(SESSIONS_PER_STEP)
        {
            last = Some(*id);
            let Session { metadata, queue, .. } = &*self.sessions[id];
            if queue.len() == 0 || metadata.is_retired() {
                continue;
            }
            let (messages, is_online) =
                (queue.len() as u64, matches!(metadata.presence, Presence::Online { .. }));
            let subject =
                || Subject::new(SubjectKind::MqttSession, Some(&metadata.key.vhost), &metadata.key.client_id);
            let client = || describe_client(&metadata.key.client_id, &metadata.owner.name, "");
            let finding = |symptom, since_ms, detail: &str| Finding {
                client: client(),
                detail: detail.to_owned(),
                ..Finding::new(symptom, subject(), protocol, since_ms, messages)
            };
            // A session that is working does not take the place of one that has stopped.
            if is_online
                && queue.in_flight.count > 0
                && queue.progressed_at_ms <= now_ms - after_ms / 8
                && let Some((_, since_ms)) =
                    watch(&mut self.watch.unacknowledged, *id, (queue.progressed_at_ms, now_ms))
                && now_ms - since_ms >= after_ms
            {
                report.add_finding(finding(
                    Symptom::Stuck,
                    since_ms,
                    "it is connected, but acknowledges nothing",
                ));
            }
            if self.backlog.near_limit.contains(id)
                && let Some(since_ms) = watch(&mut self.watch.nearly_full, *id, now_ms)
            {
                let detail = if is_online { "" } else { "the client is offline" };
                report.add_finding(finding(Symptom::NearlyFull, since_ms, detail));
            }
            if !report.omits(!is_online, messages) {
                report.add_backlog(Backlog {
                    subject: subject(),
                    protocol: protocol.to_owned(),
                    messages,
                    age_ms: Some(self.watch.age_ms(queue, now_ms)),
                    consumers: is_online.into(),
                    client: client(),
                    may_wait: !is_online,
                });
            }
        }
        last
    }
}

/// Returns the entry of a session, after inserting `first` if it has none and there is room.
fn watch<T: Copy>(suspects: &mut BTreeMap<SessionId, T>, id: SessionId, first: T) -> Option<T> {
    if suspects.len() < SUSPECTS_MAX {
        return Some(*suspects.entry(id).or_insert(first));
    }
    suspects.get(&id).copied()
}
