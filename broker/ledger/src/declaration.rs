//! The terms in which a budget is declared.

use broker_config::BrokerConfig;
use broker_config::memory::MemoryScale;
use reactor::Knob;

/// The least and the most memory of a node that counts as [spare](Size::Spare), as fractions (1/N).
pub(crate) const SPARE_DIVISORS: [u64; 2] = [24, 3];

/// How a budget is sized and counted.
#[derive(Clone, Copy)]
pub(crate) struct Declaration {
    pub(crate) meter: Meter,
    pub(crate) size: Size,
    pub(crate) scope: Scope,
    pub(crate) counts: Counts,
    /// Whether the budget is rarely full, and so comes out of the node's headroom instead of shrinking the others.
    pub(crate) is_in_headroom: bool,
    /// The property that overrides `size`.
    pub(crate) setting: Option<Setting>,
}

/// The source of a budget's metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Meter {
    /// Its [`Pool`](crate::Pool).
    Pool,
    /// A [`Report`](crate::Report) from durable or replicated state, which has its own counters because it must load
    /// whatever the limit is.
    Report,
    /// The ledger only provides the size.
    None,
}

/// The rule for the size of a budget.
#[derive(Clone, Copy)]
pub(crate) enum Size {
    Scaled(Bounds),
    /// The small, medium and large tiers of a request pool.
    Tiers([Bounds; 3]),
    /// A total for the node, or an amount for each shard if that is more.
    NodeOrShards {
        node: Bounds,
        shard: Bounds,
    },
    /// The memory of the budget's scope divided by `divisor`. It does not depend on the other budgets, so enabling a
    /// protocol cannot leave durable state above its limit.
    Fraction {
        divisor: u64,
        min: u64,
        max: u64,
    },
    /// Some quarters of the node's spare memory, up to `max` bytes. That is what the other budgets leave at
    /// [`MemoryScale::ONE_EIGHTH`], within [`SPARE_DIVISORS`]. A large budget with this rule costs the node no shard.
    Spare {
        quarters: u64,
        max: u64,
    },
}

/// A size in bytes that is `standard` times the [`MemoryScale`], between `min` and `max`.
#[derive(Clone, Copy)]
pub(crate) struct Bounds {
    pub(crate) min: u64,
    /// Replaces `min` from [`MemoryScale::ONE_EIGHTH`] on.
    pub(crate) preferred_min: u64,
    pub(crate) standard: u64,
    pub(crate) max: u64,
    /// Replaces `standard` in the simulator, also with less than `min`.
    pub(crate) knob: Option<Knob>,
}

/// What has a budget of the declared size.
#[derive(Clone, Copy)]
pub(crate) enum Scope {
    Shard,
    Node,
    /// The node, but each shard may use this much of it, regardless of the others.
    NodeWithShardFloor(Bounds),
}

/// When a budget counts towards the startup sum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Counts {
    Always,
    /// The default size comes out of the unbudgeted memory, and only the excess of a setting counts.
    AboveDefault,
    WithBucket,
    WithTiering,
    /// With an AMQP, MQTT, STOMP, RocketMQ or management listener.
    OnGateway,
    /// On a gateway. Queues are placed regardless of listeners, so above the standard scale it also counts on every
    /// cluster node that holds data.
    OnQueueHost,
    OnMqttGateway,
    /// Like [`Self::OnQueueHost`], for MQTT sessions.
    OnSessionHost,
}

/// A property that holds the size of a budget.
#[derive(Clone, Copy)]
pub(crate) struct Setting {
    pub(crate) name: &'static str,
    pub(crate) get: fn(&BrokerConfig) -> u64,
    pub(crate) set: fn(&mut BrokerConfig, u64),
}

impl Declaration {
    pub(crate) const fn new(meter: Meter, size: Size) -> Self {
        Self {
            meter,
            size,
            scope: Scope::Shard,
            counts: Counts::Always,
            is_in_headroom: false,
            setting: None,
        }
    }

    pub(crate) const fn per(self, scope: Scope) -> Self {
        Self { scope, ..self }
    }

    pub(crate) const fn counts(self, counts: Counts) -> Self {
        Self { counts, ..self }
    }

    pub(crate) const fn in_headroom(self) -> Self {
        Self { is_in_headroom: true, ..self }
    }

    pub(crate) const fn set_by(self, setting: Setting) -> Self {
        Self { setting: Some(setting), ..self }
    }
}

impl Bounds {
    pub(crate) fn at(&self, scale: MemoryScale) -> u64 {
        let standard = self.knob.map_or(self.standard, |knob| knob.get());
        let min = if scale >= MemoryScale::ONE_EIGHTH { self.preferred_min } else { self.min };
        scale.of(standard).clamp(min.min(standard), self.max.max(standard))
    }
}
