//! The kinds of consumers that a queue can serve, and all the rules in which their queues differ.

use broker_metrics::attention::SubjectKind;

use super::pop;

/// The kind of consumer that a queue serves. It follows from the queue's name.
pub(super) enum Driver {
    /// The members of a share group.
    Share,
    /// The messaging layer. See [`amqp`](super::amqp).
    Amqp,
    /// RocketMQ's POP consumers. See [`pop`].
    Pop(pop::State),
}

/// What the owner does for the queues of one [`Driver`]. Code asks for a rule, and not for the driver.
#[expect(clippy::struct_excessive_bools, reason = "the rules are independent")]
pub(super) struct DriverRules {
    /// Whether the group's settings give the queue its policy, filter and isolation level. Other queues get their
    /// policy from the driver, and read only committed records.
    pub(super) follows_group_config: bool,
    /// Whether the queue belongs to a queue definition in the metadata, and is deleted with it.
    pub(super) follows_definition: bool,
    /// Whether the queue is listed among the groups of its partition.
    pub(super) is_listed: bool,
    /// Whether the owner transfers the dead letters. Otherwise that is up to the driver.
    pub(super) sends_dead_letters: bool,
    /// Whether the owner finishes the expired and hidden records at the head without waiting for a consumer.
    pub(super) checks_head: bool,
    /// Whether the owner may stop its periodic maintenance until the next write, record or change of the metadata.
    pub(super) may_idle: bool,
    /// Whether the owner reports the queue's metrics, and what needs attention. Otherwise the driver does.
    pub(super) reports_metrics: bool,
    /// How "Needs attention" names the queue's group, if the owner reports it.
    pub(super) subject_kind: SubjectKind,
    /// Whether the queue stops delivering before a planned leader change, so that its consumers can finish.
    pub(super) pauses_for_handover: bool,
    /// Whether the records without a key are ordered among themselves, as if they had the same key.
    pub(super) orders_keyless_records: bool,
    /// Whether a lock belongs to a receipt, and not to a consumer.
    pub(super) locks_by_receipt: bool,
    /// Whether an expired lock is logged as a warning.
    pub(super) warns_of_expired_locks: bool,
}

const SHARE: DriverRules = DriverRules {
    follows_group_config: true,
    follows_definition: false,
    is_listed: true,
    sends_dead_letters: true,
    checks_head: true,
    may_idle: true,
    reports_metrics: true,
    subject_kind: SubjectKind::ShareGroup,
    pauses_for_handover: true,
    orders_keyless_records: false,
    locks_by_receipt: false,
    warns_of_expired_locks: true,
};

const AMQP: DriverRules = DriverRules {
    follows_group_config: false,
    follows_definition: true,
    is_listed: false,
    sends_dead_letters: false,
    checks_head: false,
    may_idle: true,
    reports_metrics: false,
    subject_kind: SubjectKind::Queue,
    pauses_for_handover: false,
    orders_keyless_records: false,
    locks_by_receipt: false,
    warns_of_expired_locks: true,
};

const POP: DriverRules = DriverRules {
    follows_group_config: false,
    follows_definition: false,
    is_listed: true,
    sends_dead_letters: false,
    checks_head: false,
    may_idle: false,
    reports_metrics: true,
    subject_kind: SubjectKind::Group,
    // The locks are committed, so they survive a leader change.
    pauses_for_handover: false,
    // RocketMQ orders a whole queue, so its producers may rely on that without setting a message group.
    orders_keyless_records: true,
    locks_by_receipt: true,
    // A consumer retries a message by letting its lock expire.
    warns_of_expired_locks: false,
};

impl Driver {
    pub(super) fn rules(&self) -> &'static DriverRules {
        match self {
            Self::Share => &SHARE,
            Self::Amqp => &AMQP,
            Self::Pop(_) => &POP,
        }
    }

    /// Returns the state that only a POP queue has.
    pub(super) fn pop(&self) -> Option<&pop::State> {
        match self {
            Self::Pop(state) => Some(state),
            Self::Share | Self::Amqp => None,
        }
    }
}
