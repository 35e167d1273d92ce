//! Verifies each delivery as it arrives, and the whole history at the end.

use std::collections::BTreeMap;

use wire::amqp::{Table, Value};

use super::history::{CopyId, History, Observation, Process};
use super::plan::Plan;
use super::topology::{Queue, Route};
use crate::checkers::Verdict;

/// Checks a delivery to the consumer that started with `subscription`.
pub(super) fn check_delivery(
    plan: &Plan,
    history: &History,
    subscription: Observation,
    copy: CopyId,
    headers: &Table,
) -> Verdict {
    let message = &history.messages[copy.number];
    let age_ms = reactor::wall_clock_ms() - message.published_ms;
    if !message.route.queues().contains(&copy.queue) {
        return Err(format!("{copy:?} is misrouted: {message:?}"));
    }
    if matches!(message.route, Route::Delayed { delay_ms } if age_ms < delay_ms) {
        return Err(format!("{copy:?} is delivered early, after {age_ms} ms: {message:?}"));
    }
    let original = history.copies.get(&CopyId { is_dead_letter: false, ..copy });
    if copy.is_dead_letter {
        let has_cause = match headers.get("x-first-death-reason").and_then(Value::as_str) {
            Some("rejected") => original.is_some_and(|fate| fate.rejections > 0),
            Some("expired") => copy.queue == Queue::Expiring && age_ms >= plan.ttl_ms,
            Some("delivery_limit") => copy.queue == Queue::Orders && plan.delivery_limit.is_some(),
            _ => false,
        };
        return has_cause
            .then_some(())
            .ok_or_else(|| format!("{copy:?} has no cause: {original:?}, {headers:?}"));
    }
    match original.and_then(|fate| fate.commit) {
        Some(commit) if !copy.queue.is_forwarded_to() && must_know(subscription, commit) => {
            Err(format!("{copy:?} is delivered to {subscription:?} after its acknowledgement in {commit:?}"))
        }
        _ => Ok(()),
    }
}

/// Records a delivery through `gateway`, and checks whether it may repeat an earlier one.
pub(super) fn check_repetition(
    plan: &Plan,
    history: &mut History,
    gateway: Process,
    copy: CopyId,
    is_redelivered: bool,
) -> Verdict {
    let is_connected = history.is_running(gateway);
    let fate = history.copies.entry(copy).or_default();
    if (copy.is_dead_letter || copy.queue.is_forwarded_to()) && !plan.is_fault_free {
        return Ok(());
    }
    // The first delivery can arrive after the second, through a slow node.
    if !is_redelivered && std::mem::replace(&mut fate.has_unmarked_delivery, true) {
        return Err(format!("{copy:?} is delivered twice without the flag redelivered"));
    }
    if plan.keeps_consumers
        && is_connected
        && let Some(owner) = fate.owner.replace(gateway)
        && history.is_running(owner)
    {
        return Err(format!(
            "{copy:?} is delivered again, although its consumer on {owner:?} stayed connected"
        ));
    }
    Ok(())
}

/// Records a successful commit that acknowledges `copy`. Only a forwarded message can have another one.
pub(super) fn check_commit(history: &mut History, copy: CopyId, commit: Observation) -> Verdict {
    let fate = history.copies.entry(copy).or_default();
    match fate.commit.replace(commit) {
        Some(earlier) if !copy.is_dead_letter && !copy.queue.is_forwarded_to() => {
            Err(format!("{copy:?} is acknowledged in {earlier:?}, and again in {commit:?}"))
        }
        _ => Ok(()),
    }
}

/// Checks the history once the queues are empty. `losses_max` returns how many published messages the crashes may have
/// dropped from an asynchronous queue. They excuse no message that was delivered or forwarded.
pub(super) fn check(history: &History, losses_max: impl Fn(Queue) -> usize) -> Verdict {
    let is_excused = |copy: &CopyId| {
        !history.copies.contains_key(copy)
            && !matches!(history.messages[copy.number].route, Route::Delayed { .. })
            && history.logs.get(&copy.queue).is_none_or(|numbers| !numbers.contains(&copy.number))
            && history.unfinished().filter(|lost| lost.queue == copy.queue).count() <= losses_max(copy.queue)
    };
    if let Some(copy) = history.unfinished().find(|copy| !is_excused(copy)) {
        let (message, fate) = (&history.messages[copy.number], history.copies.get(&copy));
        return Err(format!("{copy:?} was confirmed, but is lost: {message:?}, {fate:?}"));
    }
    // The messages that one channel leaves behind may reach the next channel after later ones.
    if let Some(numbers) = history.first_deliveries.values().next() {
        check_order(history, numbers).map_err(|reason| format!("the only consumer of a queue {reason}"))?;
    }
    history.logs.iter().try_for_each(|(queue, numbers)| {
        check_order(history, numbers).map_err(|reason| format!("the topic of {queue:?} {reason}"))
    })
}

/// Checks that each message appears once, and in the order in which its channel has published it.
fn check_order(history: &History, numbers: &[usize]) -> Verdict {
    let mut latest = BTreeMap::new();
    for &number in numbers {
        let message = &history.messages[number];
        if let Some(previous) = latest.insert(message.channel, number).filter(|previous| *previous >= number)
        {
            return Err(format!("has message {number} after message {previous} of its channel: {message:?}"));
        }
    }
    Ok(())
}

/// Returns whether a consumer can be served only by hosts that know of a commit.
///
/// Other consumers may still receive the message: a delivery can be on its way through a slow node, and a deposed
/// host serves its own node until that notices.
fn must_know(subscription: Observation, commit: Observation) -> bool {
    subscription.channel == commit.channel
        || (subscription.at > commit.at && subscription.image_version >= commit.image_version)
}
