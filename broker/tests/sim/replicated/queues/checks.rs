//! Verifies the history of a run whose queues have drained.
//!
//! A deposed leader may deliver any record again, so most rules compare two calls only if
//! [one follows the other](super::history::Call::follows).

use std::collections::BTreeMap;
use std::time::Duration;

use reactor::Instant;

use super::history::{
    Acknowledgement, DeadLetter, DeadReason, Delivery, Generation, GroupHistory, History, Outcome, RecordId,
};
use super::plan::{GroupPlan, Order, Plan};
use crate::checkers::Verdict;

/// The broker's timers count whole milliseconds, on each of the nodes that a backoff passes through.
const ROUNDING: Duration = Duration::from_millis(10);

/// Checks every group.
pub(super) fn check(plan: &Plan, history: &History) -> Verdict {
    for (settings, group) in plan.groups.iter().zip(&history.groups) {
        let checker = Checker { plan, history, settings, group };
        checker.check().map_err(|reason| format!("group {}: {reason}", settings.name))?;
    }
    Ok(())
}

struct Checker<'a> {
    plan: &'a Plan,
    history: &'a History,
    settings: &'a GroupPlan,
    group: &'a GroupHistory,
}

/// The deliveries of each record.
type ByRecord<'a> = BTreeMap<RecordId, Vec<&'a Delivery>>;

impl Checker<'_> {
    fn check(&self) -> Verdict {
        for generation in &self.group.generations {
            let current = by_record(generation.current_deliveries());
            for deliveries in current.values() {
                deliveries.iter().try_for_each(|delivery| self.check_delivery(generation, delivery))?;
                self.check_exclusive(deliveries)?;
                if !self.plan.may_repeat_records() {
                    self.check_confirmed(deliveries)?;
                }
            }
            if self.settings.order == Order::Key && !self.plan.may_repeat_records() {
                self.check_key_order(generation, &current)?;
            }
        }
        let all = by_record(self.group.generations.iter().flat_map(|generation| &generation.deliveries));
        for letter in &self.group.dead_letters {
            self.check_dead_letter(letter, all.get(&letter.record).map_or(&[], Vec::as_slice))?;
        }
        self.check_nothing_lost(self.group.generations.last().unwrap())
    }

    /// Checks that a record was allowed to be delivered at all.
    fn check_delivery(&self, generation: &Generation, delivery: &Delivery) -> Verdict {
        let message = &self.history.messages[delivery.record.number];
        let reason = if !(1..=self.settings.delivery_limit).contains(&delivery.count) {
            "exceeds the delivery limit"
        } else if self.settings.reads_committed && message.is_committed == Some(false) {
            "was aborted"
        } else if self.plan.ttl.is_some_and(|ttl| delivery.call.sent > message.created + ttl + ROUNDING) {
            "had expired"
        } else if delivery.record.offset < generation.start(delivery.record.partition).offset_min {
            "is below the offset to which the group was reset"
        } else {
            return Ok(());
        };
        Err(format!("a delivered record {reason}: {delivery:?}"))
    }

    /// Checks that one owner delivers a record again only after its previous lock and backoff have ended.
    fn check_exclusive(&self, deliveries: &[&Delivery]) -> Verdict {
        for (index, first) in deliveries.iter().enumerate() {
            let has_same_owner =
                |other: &&&Delivery| first.call.owner().is_some() && first.call.owner() == other.call.owner();
            for second in deliveries[index + 1..].iter().filter(has_same_owner) {
                // Responses can overtake each other, so the counts give the order.
                let (earlier, later) =
                    if first.count < second.count { (first, second) } else { (second, first) };
                let backoff = self.settings.backoff_after(earlier.count);
                // A session that is closed releases its records without a backoff.
                let available_at = (self.locked_until(earlier) + backoff).min(earlier.session_alive_at);
                if earlier.count == later.count || later.call.received + ROUNDING < available_at {
                    return Err(format!(
                        "an owner delivered a record that was locked, in backoff or at its limit: {earlier:?} \
                         and {later:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Returns the earliest time at which an acknowledgement or a timeout can have ended a delivery's lock.
    fn locked_until(&self, delivery: &Delivery) -> Instant {
        let mut until = delivery.call.sent + self.settings.lock;
        for Acknowledgement { outcome, call, is_confirmed } in &delivery.acknowledgements {
            match outcome {
                Outcome::Renew if *is_confirmed && call.received < until => {
                    until = call.sent + self.settings.lock;
                }
                Outcome::Renew => {}
                _ => until = until.min(call.sent),
            }
        }
        until
    }

    /// Checks that no owner forgets an acknowledgement that was confirmed.
    fn check_confirmed(&self, deliveries: &[&Delivery]) -> Verdict {
        for earlier in deliveries {
            for confirmed in earlier.acknowledgements.iter().filter(|each| each.is_confirmed) {
                let available_at = confirmed.call.sent + self.settings.backoff_after(earlier.count);
                for later in deliveries.iter().filter(|later| later.call.follows(&confirmed.call)) {
                    let reason = match confirmed.outcome {
                        Outcome::Accept | Outcome::Reject => "is finished",
                        Outcome::Release if later.count <= earlier.count => "has lost its delivery count",
                        Outcome::Release if later.call.received + ROUNDING < available_at => "is in backoff",
                        Outcome::Release | Outcome::Renew => continue,
                    };
                    return Err(format!("a delivered record {reason}: {earlier:?} and then {later:?}"));
                }
            }
        }
        Ok(())
    }

    /// Checks that a record is delivered only once the previous one with its key is finished for good.
    fn check_key_order(&self, generation: &Generation, current: &ByRecord<'_>) -> Verdict {
        let (all, mut last_of_key) = (by_record(generation.deliveries.iter()), BTreeMap::new());
        for record in self.required(generation) {
            let Some(key) = self.history.messages[record.number].key else { continue };
            let Some(previous) = last_of_key.insert((record.partition, key), record) else { continue };
            let finished_at = self.finished_at(previous, &all);
            for delivery in current.get(&record).into_iter().flatten() {
                let mut repeated = current.get(&previous).into_iter().flatten();
                let repeated = repeated.find(|repeated| repeated.call.follows(&delivery.call));
                if repeated.is_some() || finished_at.is_none_or(|at| at > delivery.call.received) {
                    return Err(format!(
                        "a record overtook another with its key: {delivery:?} and {previous:?} with {:?}",
                        all.get(&previous)
                    ));
                }
            }
        }
        Ok(())
    }

    /// Checks that a dead letter has a cause, and is the only one of its record.
    fn check_dead_letter(&self, letter: &DeadLetter, deliveries: &[&Delivery]) -> Verdict {
        let message = &self.history.messages[letter.record.number];
        let has_cause = match letter.reason {
            DeadReason::Rejected => {
                let mut acknowledgements = deliveries.iter().flat_map(|delivery| &delivery.acknowledgements);
                acknowledgements.any(|each| each.outcome == Outcome::Reject)
            }
            DeadReason::DeliveryLimit => letter.delivery_count == self.settings.delivery_limit,
            DeadReason::Expired => {
                let age_ms = letter.timestamp_ms - message.timestamp_ms;
                self.plan.ttl.is_some_and(|ttl| age_ms >= ttl.as_millis() as i64)
            }
        };
        // A record can die once after each reset. Late accepts are confirmed but ignored, as in Kafka.
        let accepts = deliveries.iter().filter(|delivery| self.is_settled_by(delivery, Outcome::Accept));
        let letters = self.group.dead_letters.iter().filter(|other| other.record == letter.record);
        let is_repeated =
            accepts.count() + letters.count() > self.group.generations.len() + self.group.failed_resets;
        let reason = if !has_cause || (self.settings.reads_committed && message.is_committed == Some(false)) {
            "has no cause"
        } else if is_repeated && !self.plan.may_repeat_records() {
            "is for a record that was accepted or has another dead letter"
        } else {
            return Ok(());
        };
        Err(format!("a dead letter {reason}: {letter:?} after {deliveries:?}"))
    }

    /// Returns whether a delivery was certainly ended by an acknowledgement with `outcome`.
    fn is_settled_by(&self, delivery: &Delivery, outcome: Outcome) -> bool {
        delivery.acknowledgements.iter().any(|each| {
            (each.outcome, each.is_confirmed) == (outcome, true)
                && each.call.owner().is_some_and(|owner| Some(owner) == delivery.call.owner())
                && each.call.received + ROUNDING < delivery.call.sent + self.settings.lock
        })
    }

    /// Checks that every record was finished, and that the log kept it until then.
    fn check_nothing_lost(&self, generation: &Generation) -> Verdict {
        let all = by_record(generation.deliveries.iter());
        for record in self.required(generation) {
            let deliveries = all.get(&record).map_or(&[][..], Vec::as_slice);
            let mut acknowledgements = deliveries.iter().flat_map(|delivery| &delivery.acknowledgements);
            let is_finished = if self.settings.has_dead_letters {
                // If state is lost, a rejected record is delivered again and may then be accepted.
                let is_rejected = !self.plan.may_repeat_records()
                    && deliveries.iter().any(|each| self.is_settled_by(each, Outcome::Reject));
                let is_accepted = acknowledgements.any(|each| each.outcome == Outcome::Accept);
                (is_accepted && !is_rejected) || self.dead_letter_of(record).is_some()
            } else {
                acknowledgements.any(|each| each.outcome.is_final())
            };
            if !is_finished {
                return Err(format!("{record:?} was neither accepted nor dead-lettered: {deliveries:?}"));
            }
            let starts = self.history.log_starts.get(&record.partition);
            let deleted_at = starts.and_then(|starts| Some(*starts.range(record.offset + 1..).next()?.1));
            if deleted_at.is_some() && deleted_at < self.finished_at(record, &all) {
                return Err(format!("{record:?} was deleted at {deleted_at:?}, before {deliveries:?}"));
            }
        }
        Ok(())
    }

    /// Returns the records that a generation must finish before it is drained, in offset order.
    fn required(&self, generation: &Generation) -> impl Iterator<Item = RecordId> {
        self.history.stored.iter().copied().filter(move |record| {
            let is_committed = self.history.messages[record.number].is_committed == Some(true);
            record.offset >= generation.start(record.partition).offset_max
                && (is_committed || !self.settings.reads_committed)
        })
    }

    /// Returns the earliest time at which a record can have been finished, or `None` if it never was.
    fn finished_at(&self, record: RecordId, all: &ByRecord<'_>) -> Option<Instant> {
        let created = self.history.messages[record.number].created;
        let deliveries = all.get(&record).into_iter().flatten();
        let acknowledgements = deliveries.flat_map(|delivery| &delivery.acknowledgements);
        let acknowledged = acknowledgements.filter(|each| each.outcome.is_final()).map(|each| each.call.sent);
        // The time of such a death is unknown. If the group was reset afterwards, it has no dead letter either.
        let may_have_died = if self.group.generations.len() > 1 {
            self.settings.has_dead_letters
        } else {
            self.dead_letter_of(record).is_some_and(|letter| letter.reason != DeadReason::Rejected)
        };
        acknowledged.chain(may_have_died.then_some(created)).min()
    }

    fn dead_letter_of(&self, record: RecordId) -> Option<&DeadLetter> {
        self.group.dead_letters.iter().find(|letter| letter.record == record)
    }
}

fn by_record<'a>(deliveries: impl Iterator<Item = &'a Delivery>) -> ByRecord<'a> {
    let mut all = ByRecord::new();
    deliveries.for_each(|delivery| all.entry(delivery.record).or_default().push(delivery));
    all
}
