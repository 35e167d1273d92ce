//! Decides from periodic samples whether a consumer of a queue is stuck. All protocols use this rule.

use broker_metrics::attention::{Finding, Subject, Symptom};

/// The state of a consumer at one sample, and its settlements since the previous one.
#[derive(Debug, Clone, Copy, Default)]
pub struct Activity {
    /// The messages that it holds.
    pub held: u64,
    /// The further messages that it holds, but may have set aside until a later time.
    pub set_aside: u64,
    /// The ready messages that it does not ask for, and that no other consumer is taking.
    pub waiting: u64,
    /// Whether it has removed a message from its queue, by an acknowledgement or a rejection.
    pub has_finished: bool,
    /// Whether it has returned a message for another delivery.
    pub has_returned: bool,
}

/// Measures how long a consumer has had work without finishing any.
///
/// A short time without work, as between the expiry of a lock and the next delivery, neither counts nor ends the
/// measurement.
#[derive(Debug, Clone, Copy, Default)]
pub struct Stall {
    since_ms: Option<i64>,
    busy_ms: i64,
    last_busy_ms: i64,
    was_busy: bool,
    /// Since when the consumer has had messages set aside, and has finished none.
    set_aside_since_ms: Option<i64>,
}

impl Activity {
    /// Adds the activity of the same consumer in another partition.
    pub fn add(&mut self, other: Self) {
        self.held += other.held;
        self.set_aside += other.set_aside;
        self.waiting += other.waiting;
        self.has_finished |= other.has_finished;
        self.has_returned |= other.has_returned;
    }

    /// Describes the result of [`Stall::observe`].
    pub fn finding(self, subject: Subject, protocol: &str, client: &str, found: (Symptom, i64)) -> Finding {
        let (symptom, since_ms) = found;
        let detail = if symptom == Symptom::Unknown {
            "it holds them, as it would for a countdown, a delayed retry or a long task".to_owned()
        } else if self.has_returned {
            "it returns its messages to the queue, and acknowledges none".to_owned()
        } else if self.held > 0 {
            format!("it has received {} of them, and acknowledges none", self.held)
        } else {
            "it is connected, but has stopped reading or asking for messages".to_owned()
        };
        let count = (self.held + self.set_aside + self.waiting).max(1);
        let finding = Finding::new(symptom, subject, protocol, since_ms, count);
        Finding { client: client.to_owned(), detail, ..finding }
    }
}

impl Stall {
    /// Records a sample. Returns when the stall began, if the consumer has work now and has had some for `after_ms`.
    /// The symptom is [`Symptom::Unknown`] if that is true only of the messages that it has set aside.
    pub fn observe(&mut self, activity: Activity, now_ms: i64, after_ms: i64) -> Option<(Symptom, i64)> {
        let earlier_ms = self.set_aside_since_ms.filter(|_| !activity.has_finished);
        if activity.has_finished || (!self.was_busy && now_ms - self.last_busy_ms > after_ms) {
            *self = Self::default();
        }
        let is_busy = activity.held > 0 || activity.waiting > 0 || activity.has_returned;
        if is_busy {
            self.busy_ms += if self.was_busy { now_ms - self.last_busy_ms } else { 0 };
            (self.since_ms, self.last_busy_ms) = (self.since_ms.or(Some(now_ms)), now_ms);
        }
        self.was_busy = is_busy;
        self.set_aside_since_ms = (activity.set_aside > 0).then_some(earlier_ms.unwrap_or(now_ms));
        let stuck_ms = self.since_ms.filter(|_| is_busy && self.busy_ms >= after_ms);
        let unknown_ms = self.set_aside_since_ms.filter(|since_ms| now_ms - since_ms >= after_ms);
        stuck_ms.map(|it| (Symptom::Stuck, it)).or(unknown_ms.map(|it| (Symptom::Unknown, it)))
    }

    /// Returns whether a measurement is running. Otherwise the value equals the default.
    pub fn is_running(&self) -> bool {
        self.since_ms.is_some() || self.set_aside_since_ms.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes one sample per second, with a threshold of 3 s. A consumer is idle (`.`), holds messages (`h`), holds some
    /// and has acknowledged others (`a`), has returned one (`r`), has set one aside (`s`) or takes none (`w`). A digit in
    /// the result is the second in which the reported stall began, and `?` is an unknown state.
    fn reports(samples: &str) -> String {
        let mut stall = Stall::default();
        let observe = |(second, sample): (i64, char)| {
            let activity = Activity {
                held: matches!(sample, 'h' | 'a').into(),
                set_aside: (sample == 's').into(),
                waiting: (sample == 'w').into(),
                has_finished: sample == 'a',
                has_returned: sample == 'r',
            };
            match stall.observe(activity, second * 1_000, 3_000) {
                Some((Symptom::Stuck, since_ms)) => (since_ms / 1_000).to_string(),
                Some(_) => "?".to_owned(),
                None => ".".to_owned(),
            }
        };
        (0..).zip(samples.chars()).map(observe).collect()
    }

    #[test]
    fn consumer_that_finishes_nothing_is_stuck_until_it_does() {
        assert_eq!(reports(".hhhhhahh"), "....11...");
        assert_eq!(reports("rrhrr"), "...00");
        assert_eq!(reports("hhwww."), "...00.");
    }

    #[test]
    fn full_prefetch_window_is_no_symptom_while_batches_are_acknowledged() {
        assert_eq!(reports("hhhahhahha"), "..........");
    }

    #[test]
    fn messages_that_are_set_aside_are_unknown_and_do_not_count_as_work() {
        assert_eq!(reports("sssssass"), "...??...");
        assert_eq!(reports("ssssswwww"), "...??...5");
    }

    #[test]
    fn time_without_work_does_not_count() {
        assert_eq!(reports("r.r.r.r.r.r"), "...........");
    }

    #[test]
    fn locks_that_keep_expiring_add_up_across_short_gaps() {
        assert_eq!(reports("hhh.hhh"), ".....00");
        assert_eq!(reports("hhh...hhhh"), ".........6");
    }
}
