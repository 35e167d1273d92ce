//! Compares what the consumers saw with what the producers sent and were told.
//!
//! The checks use only what clients can know. A batch without a response may or may not be stored, and so a command
//! in it may or may not count. After unclean elections, the final log says which batches are stored and where. It must
//! then be as consistent as any other, but responses from the lost part of the history are not checked.

use std::collections::BTreeMap;

use wire::kafka::hidden::Decision;

use super::history::{History, Kind, Message, Outcome, SeenLog, SentBatch, Visible, tag_of};
use super::plan::{CHECKS_MAX, Deduplication, Plan, Retention, SHORT_WINDOW_MS};
use super::producer::{UNKNOWN_OFFSET, header_of};
use super::{Workload, log_end};
use crate::checkers::Verdict;

/// How long after its window a message ID may still be known.
const WINDOW_SLACK_MS: i64 = 100;

/// Everything about one logical record: a message and, if their ID never expires, its repetitions.
#[derive(Default)]
struct Fate {
    numbers: Vec<usize>,
    /// The commands that name one of the messages, by their numbers.
    commands: Vec<(Decision, usize)>,
    deliveries: Vec<Visible>,
    /// The timestamps of its check-backs.
    check_backs_ms: Vec<i64>,
    /// The number of its copies in the parking topic.
    parked: usize,
}

struct Checker<'a> {
    workload: &'a Workload,
    plan: &'a Plan,
    history: &'a History,
    /// The numbers of the messages with a known offset, by partition and offset.
    stored: BTreeMap<(i32, i64), usize>,
    /// The fates by their [key](Self::key).
    fates: BTreeMap<usize, Fate>,
}

/// Verifies the history of a finished run.
pub(super) fn check(workload: &Workload) -> Verdict {
    if workload.plan.allows_unclean {
        adopt_final_log(workload);
    }
    let history = &*workload.history.borrow();
    let mut checker =
        Checker { workload, plan: &workload.plan, history, stored: BTreeMap::new(), fates: BTreeMap::new() };
    checker.collect_fates()?;
    for fate in checker.fates.values() {
        checker.check_fate(fate).map_err(|reason| format!("{reason}\n{}", checker.describe(fate)))?;
    }
    for batch in &history.batches {
        checker.check_response(batch)?;
    }
    checker.check_consumers()
}

/// Replaces the outcome of each batch with what the final log shows of its first record.
fn adopt_final_log(workload: &Workload) {
    let History { logs, batches, .. } = &mut *workload.history.borrow_mut();
    let offsets: BTreeMap<_, _> =
        logs.iter().flat_map(SeenLog::records).map(|record| (record.number, record.offset)).collect();
    for batch in batches {
        let found = offsets.get(&batch.numbers.start).map(|&base_offset| Outcome::Stored { base_offset });
        let outcome = found.unwrap_or(Outcome::Lost);
        if batch.outcome != outcome {
            workload.count(
                "batches lost in unclean elections",
                matches!(batch.outcome, Outcome::Stored { .. }).into(),
            );
            (batch.outcome, batch.answered_ms) = (outcome, i64::MAX);
        }
    }
}

fn ensure(condition: bool, violation: &str) -> Verdict {
    if condition { Ok(()) } else { Err(violation.to_owned()) }
}

impl Checker<'_> {
    /// Returns the number that a message shares with the others of its [`Fate`].
    fn key(&self, number: usize) -> usize {
        self.history.messages[number]
            .id
            .filter(|_| self.plan.deduplication == Deduplication::WholeRun)
            .unwrap_or(number)
    }

    fn fate_mut(&mut self, number: usize) -> &mut Fate {
        self.fates.entry(self.key(number)).or_default()
    }

    /// Returns the fate of the record at an offset, if it is known which message that is.
    fn fate_at(&self, partition: i32, offset: i64) -> Option<&Fate> {
        self.fates.get(&self.key(*self.stored.get(&(partition, offset))?))
    }

    fn collect_fates(&mut self) -> Verdict {
        let history = self.history;
        for number in 0..history.messages.len() {
            self.fate_mut(number).numbers.push(number);
            let place = history.offset_of(number).map(|offset| (history.batch_of(number).partition, offset));
            if let Some(other) = place.and_then(|place| self.stored.insert(place, number)) {
                return Err(format!("{} has the offset of message {other}", history.describe(number)));
            }
        }
        for (number, message) in history.messages.iter().enumerate() {
            if let Kind::Command { decision, target, .. } = message.kind
                && let Some(&named) = self.stored.get(&(history.batch_of(number).partition, target))
            {
                self.fate_mut(named).commands.push((decision, number));
            }
        }
        for (partition, log) in (0..).zip(&history.logs) {
            for record in log.records() {
                let at_its_offset = self.stored.get(&(partition, record.offset));
                if history.batch_of(record.number).partition != partition
                    || at_its_offset.is_some_and(|number| *number != record.number)
                {
                    return Err(format!("{record:?} is misplaced: {}", history.describe(record.number)));
                }
                self.fate_mut(record.number).deliveries.push(record);
            }
        }
        for check in history.check_backs.iter().filter(|_| !self.plan.allows_unclean) {
            if history.messages[check.number].kind != Kind::Half
                || !history.may_be_stored(check.number)
                || i64::from(history.batch_of(check.number).partition) != check.partition
                || history.offset_of(check.number).is_some_and(|offset| offset != check.offset)
            {
                return Err(format!("{check:?} does not match {}", history.describe(check.number)));
            }
            self.fate_mut(check.number).check_backs_ms.push(check.timestamp_ms);
        }
        for number in &history.parked {
            self.fate_mut(*number).parked += 1;
        }
        Ok(())
    }

    fn check_fate(&self, fate: &Fate) -> Verdict {
        let (kind, batch) =
            (self.history.messages[fate.numbers[0]].kind, self.history.batch_of(fate.numbers[0]));
        let acknowledged = |decision| {
            self.commands(fate, decision).any(|sent| matches!(sent.outcome, Outcome::Stored { .. }))
        };
        let is_withdrawn = acknowledged(Decision::Cancel) || acknowledged(Decision::Rollback);
        let fits = |decision| match kind {
            Kind::Delayed { .. } | Kind::Scheduled { .. } => decision == Decision::Cancel,
            Kind::Half => decision != Decision::Cancel,
            Kind::Ordinary | Kind::Command { .. } => false,
        };
        let mut decisions = [Decision::Cancel, Decision::Commit, Decision::Rollback].into_iter();
        ensure(
            decisions.all(|decision| fits(decision) || !acknowledged(decision)),
            "a command of the wrong kind succeeded",
        )?;
        ensure(!(is_withdrawn && acknowledged(Decision::Commit)), "both a commit and a rollback succeeded")?;
        ensure(fate.deliveries.len() <= 1, "a record was delivered more than once")?;
        // An unclean election can lose the records that say that a half message was parked.
        if fate.parked > 0 && !self.plan.allows_unclean {
            ensure(fate.parked == 1, "a half message was parked more than once")?;
            ensure(self.may_be_parked(fate, i64::MAX), "a record was parked before its last check-back")?;
            let is_decided = is_withdrawn || acknowledged(Decision::Commit) || !fate.deliveries.is_empty();
            ensure(!is_decided, "a half message was both parked and decided")?;
        }
        if let Some(record) = fate.deliveries.first() {
            ensure(!is_withdrawn, "a record was delivered although it was canceled or rolled back")?;
            return self.check_delivery(fate, record);
        }
        let Some(offset) = fate.numbers.iter().filter_map(|number| self.history.offset_of(*number)).min()
        else {
            return Ok(());
        };
        let (is_excused, event) = match kind {
            Kind::Command { .. } => return Ok(()),
            Kind::Ordinary if self.may_be_duplicate(fate.numbers[0], offset) => (true, "duplicates hidden"),
            Kind::Ordinary => (false, ""),
            Kind::Half if acknowledged(Decision::Commit) => (false, ""),
            Kind::Half if self.may_be_sent(fate, Decision::Rollback, i64::MAX) => {
                (true, "half messages rolled back")
            }
            Kind::Half => {
                let may_be_delivered = self.may_be_sent(fate, Decision::Commit, i64::MAX);
                ensure(fate.parked > 0 || may_be_delivered, "an undecided half message was dropped")?;
                (fate.parked > 0, "half messages parked")
            }
            _ if batch.is_committed != Some(true) => (true, "delayed records aborted"),
            _ => (self.may_be_sent(fate, Decision::Cancel, i64::MAX), "delayed records canceled"),
        };
        if is_excused {
            self.workload.count(event, 1);
            return Ok(());
        }
        ensure(self.may_be_unread(fate), "an acknowledged record was never delivered")?;
        self.workload.count("records deleted before they were read", 1);
        Ok(())
    }

    /// Checks the offset and the time of the only delivery of a record.
    fn check_delivery(&self, fate: &Fate, record: &Visible) -> Verdict {
        let (history, skew_ms) = (self.history, self.plan.skew_ms_max);
        let (batch, stored_at) = (history.batch_of(record.number), record.origin.unwrap_or(record.offset));
        ensure(history.may_be_stored(record.number), "a record of a rejected batch was delivered")?;
        ensure(
            history.offset_of(record.number).is_none_or(|offset| offset == stored_at),
            "a record has moved",
        )?;
        let mut offsets = fate.numbers.iter().filter_map(|number| history.offset_of(*number));
        ensure(
            offsets.all(|offset| offset >= stored_at),
            "a repetition was delivered instead of its original",
        )?;
        self.workload.count("duplicates hidden", fate.numbers.len() - 1);
        let due_ms_min = match (history.messages[record.number].kind, record.origin) {
            (Kind::Ordinary, None) => return self.check_window(record),
            (Kind::Scheduled { due_ms }, None) => {
                return ensure(
                    due_ms - skew_ms <= batch.answered_ms,
                    "a scheduled record was delivered at once",
                );
            }
            (Kind::Half, Some(_)) => {
                self.workload.count("half messages delivered", 1);
                let is_committed = self.may_be_sent(fate, Decision::Commit, record.timestamp_ms + skew_ms);
                return ensure(is_committed, "a half message was delivered without a commit");
            }
            (Kind::Delayed { delay_ms }, Some(_)) => batch.sent_ms + delay_ms - skew_ms,
            (Kind::Scheduled { due_ms }, Some(_)) => due_ms,
            _ => return Err("a hidden record is visible, or an ordinary one was copied".to_owned()),
        };
        self.workload.count("delayed records delivered", 1);
        ensure(
            batch.is_committed != Some(false),
            "a delayed record of an aborted transaction was delivered",
        )?;
        // The timestamp of a copy is the time of its delivery by the leader's clock.
        let due_ms = record.due_ms.filter(|due_ms| (due_ms_min..record.timestamp_ms).contains(due_ms));
        let lateness_ms = record.timestamp_ms - due_ms.ok_or("a delayed record was delivered early")?;
        ensure(
            batch.is_transactional || lateness_ms <= self.plan.lateness_ms_max,
            "a record was delivered late",
        )
    }

    /// Checks that no other record with the ID of this one was delivered within the short window before it.
    fn check_window(&self, record: &Visible) -> Verdict {
        let appended_ms_max = self.history.batch_of(record.number).answered_ms;
        for earlier in self.with_same_id(record.number).flat_map(|number| &self.fates[&number].deliveries) {
            if earlier.offset < record.offset {
                let window_end_ms = self.history.batch_of(earlier.number).sent_ms + SHORT_WINDOW_MS;
                if appended_ms_max < window_end_ms - 2 * self.plan.skew_ms_max {
                    return Err(format!("a message ID was delivered within the window of {earlier:?}"));
                }
                self.workload.count("message IDs reused after the window", 1);
            }
        }
        Ok(())
    }

    /// Returns whether the short window can have had the ID of the message at `offset`.
    fn may_be_duplicate(&self, number: usize, offset: i64) -> bool {
        let window_ms = SHORT_WINDOW_MS + WINDOW_SLACK_MS + 2 * self.plan.skew_ms_max;
        self.with_same_id(number).any(|other| {
            let fate = &self.fates[&other];
            let is_original = match fate.deliveries.first() {
                Some(record) => record.offset < offset,
                None => self.history.may_be_stored(other) && self.may_be_unread(fate),
            };
            is_original
                && self.history.batch_of(number).sent_ms - window_ms
                    <= self.history.batch_of(other).answered_ms
        })
    }

    /// Returns the other messages with the ID of this one, if the window is short.
    fn with_same_id(&self, number: usize) -> impl Iterator<Item = usize> {
        let messages = &self.history.messages;
        let id = messages[number].id.filter(|_| self.plan.deduplication == Deduplication::ShortWindow);
        (id.unwrap_or(messages.len())..messages.len())
            .filter(move |other| *other != number && messages[*other].id == id)
    }

    /// Returns whether `retention.ms` can have deleted the delivery of a record before any consumer reached it.
    fn may_be_unread(&self, fate: &Fate) -> bool {
        let (number, partition) = (fate.numbers[0], self.history.batch_of(fate.numbers[0]).partition);
        let offsets = match (self.history.offset_of(number), self.history.messages[number].kind) {
            (Some(offset), Kind::Ordinary) => offset..offset + 1,
            (offset, _) => offset.unwrap_or(0)..log_end(partition),
        };
        self.plan.retention == Retention::Time && self.history.logs[partition as usize].has_unread(offsets)
    }

    /// Returns the batches of the commands with `decision` for a record, except those that are not stored.
    fn commands(&self, fate: &Fate, decision: Decision) -> impl Iterator<Item = &SentBatch> {
        let numbers =
            fate.commands.iter().filter(move |(each, _)| *each == decision).map(|(_, number)| *number);
        numbers
            .filter(|number| self.history.may_be_stored(*number))
            .map(|number| self.history.batch_of(number))
    }

    /// Returns whether a command with `decision` can have reached the log by `time_ms`.
    fn may_be_sent(&self, fate: &Fate, decision: Decision, time_ms: i64) -> bool {
        self.commands(fate, decision).any(|batch| batch.sent_ms <= time_ms)
            // The operator rolls back originals whose offset the producer does not know.
            || (decision == Decision::Rollback && self.may_be_rolled_back_unnamed(fate, time_ms))
    }

    fn may_be_rolled_back_unnamed(&self, fate: &Fate, time_ms: i64) -> bool {
        let is_unknown = |number: &usize| self.history.batch_of(*number).outcome == Outcome::Unknown;
        let is_unnamed = |(number, message): (usize, &Message)| {
            let batch = self.history.batch_of(number);
            matches!(message.kind, Kind::Command { decision: Decision::Rollback, target, .. }
                if target != UNKNOWN_OFFSET && batch.sent_ms <= time_ms && self.fate_at(batch.partition, target).is_none())
        };
        fate.numbers.iter().any(is_unknown) && self.history.messages.iter().enumerate().any(is_unnamed)
    }

    /// Returns whether the broker can have parked a half message by `time_ms`.
    fn may_be_parked(&self, fate: &Fate, time_ms: i64) -> bool {
        let checks =
            fate.check_backs_ms.iter().filter(|check_ms| **check_ms - self.plan.skew_ms_max <= time_ms);
        fate.parked > 0 && (checks.count() >= CHECKS_MAX || self.plan.allows_unclean)
    }

    /// Checks that a rejection has a cause, and that no command for a missing offset succeeds.
    fn check_response(&self, batch: &SentBatch) -> Verdict {
        let kinds = self.history.messages[batch.numbers.clone()].iter().map(|message| message.kind);
        let commands: Vec<_> = kinds
            .filter_map(|kind| match kind {
                Kind::Command { decision, target, .. } => Some((kind, decision, target)),
                _ => None,
            })
            .collect();
        let is_by_id = |(kind, ..): &&(Kind, _, _)| matches!(kind, Kind::Command { id: Some(_), .. });
        if matches!(batch.outcome, Outcome::Stored { .. }) {
            self.workload.count("commands by message ID", commands.iter().filter(is_by_id).count());
        }
        let is_justified = match &batch.outcome {
            Outcome::Stored { .. } => commands.iter().all(|(_, _, target)| *target != UNKNOWN_OFFSET),
            Outcome::Rejected(reason) => commands.iter().any(|&(kind, decision, target)| {
                header_of(kind).is_some_and(|(name, value)| reason.contains(&format!("{name}={value}:")))
                    && self
                        .fate_at(batch.partition, target)
                        .is_none_or(|fate| self.is_rejection_justified(batch, reason, fate, decision))
            }),
            Outcome::Unknown | Outcome::Lost => true,
        };
        if is_justified {
            return Ok(());
        }
        let fates = commands.iter().filter_map(|(_, _, target)| self.fate_at(batch.partition, *target));
        let fates: Vec<_> = fates.map(|fate| self.describe(fate)).collect();
        Err(format!("the response to {batch:?} is wrong\n{}", fates.join("\n")))
    }

    /// Returns whether what the `reason` says about a record was true at the time of the response, and stayed true.
    fn is_rejection_justified(
        &self,
        batch: &SentBatch,
        reason: &str,
        fate: &Fate,
        decision: Decision,
    ) -> bool {
        let (kind, time_ms) = (self.history.messages[fate.numbers[0]].kind, batch.answered_ms);
        let delivery = fate.deliveries.first();
        let is_unread = delivery.is_none() && self.may_be_unread(fate);
        let was_delivered = is_unread
            || delivery.is_some_and(|record| record.timestamp_ms - self.plan.skew_ms_max <= time_ms);
        let was_withdrawn = delivery.is_none()
            && (self.may_be_sent(fate, Decision::Cancel, time_ms)
                || self.may_be_sent(fate, Decision::Rollback, time_ms));
        let was_parked = self.may_be_parked(fate, time_ms);
        let is_delayed = matches!(kind, Kind::Delayed { .. } | Kind::Scheduled { .. });
        let says = |words| reason.contains(words);
        let is_id_unknown = says("or half message with that x-msg-id");
        self.workload.count("commands that came too late", says("already").into());
        let may_be_ordinary =
            matches!(kind, Kind::Scheduled { .. }) && delivery.is_none_or(|record| record.origin.is_none());
        if says("already delivered") {
            is_delayed && was_delivered
        } else if says("already committed") {
            self.may_be_sent(fate, Decision::Commit, time_ms) && (delivery.is_some() || is_unread)
        } else if says("already rolled back") {
            was_withdrawn
        } else if says("already parked") {
            was_parked
        } else if is_id_unknown && may_be_ordinary {
            true
        } else if says("no record at offset") || is_id_unknown {
            // Retention deletes a hidden record only once it is resolved.
            let is_aborted = self.history.batch_of(fate.numbers[0]).is_committed != Some(true);
            let needs_decision = is_delayed || kind == Kind::Half;
            self.plan.retention != Retention::Forever
                && (!needs_decision || was_delivered || was_withdrawn || was_parked || is_aborted)
        } else if says("is in the same batch") {
            let id = self.history.messages[fate.numbers[0]].id;
            batch.numbers.clone().any(|number| id.is_some() && self.history.messages[number].id == id)
        } else if says("the same batch") {
            fate.commands.iter().any(|(other, number)| *other != decision && batch.numbers.contains(number))
        } else if decision == Decision::Cancel {
            !is_delayed || may_be_ordinary
        } else {
            kind != Kind::Half
        }
    }

    /// Checks the `read_committed` consumers, the share group and the view against the transactions and the logs.
    fn check_consumers(&self) -> Verdict {
        let history = self.history;
        let fail = |what: &str, number| Err(format!("{what}: {}", history.describe(number)));
        for (number, is_aborted) in history
            .acquired
            .iter()
            .map(|number| (*number, false))
            .chain(history.read_committed.iter().copied())
        {
            if history.batch_of(number).is_committed == Some(is_aborted) {
                return fail("a read_committed consumer was misled about a transaction", number);
            }
        }
        for (log, view) in history.logs.iter().zip(&history.view_logs) {
            for record in
                log.records().filter(|_| self.plan.has_share_group && self.plan.retention != Retention::Time)
            {
                if history.batch_of(record.number).is_committed == Some(true)
                    && !history.acquired.contains(&record.number)
                {
                    return fail("the share group has skipped a record", record.number);
                }
            }
            for (offset, found) in &view.0 {
                let expected =
                    log.0.get(offset).map(|stored| stored.filter(|record| tag_of(record.number) == "even"));
                if expected.is_some_and(|expected| expected != *found) {
                    return Err(format!("the view has {found:?} at offset {offset} instead of {expected:?}"));
                }
            }
        }
        Ok(())
    }

    fn describe(&self, fate: &Fate) -> String {
        let numbers = fate.numbers.iter().chain(fate.commands.iter().map(|(_, number)| number));
        let lines: Vec<_> = numbers.map(|number| self.history.describe(*number)).collect();
        format!("{}\n{:?}, check-backs at {:?}", lines.join("\n"), fate.deliveries, fate.check_backs_ms)
    }
}
