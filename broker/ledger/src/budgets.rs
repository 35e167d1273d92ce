//! The declaration of every memory budget. Sizes are in MiB, and apply to each shard unless a scope is given.
//!
//! Budgets for work in progress stop at their standard size, beyond which memory is better left to the page cache.
//! Those that decide how many clients or waiting messages a node holds keep growing. Things that wait for each other
//! have separate budgets, so that they cannot deadlock.

use broker_config::BrokerConfig;
use broker_config::memory::{MEMORY_TOPICS_DIVISOR, MemoryScale};
use reactor::Knob;
use storage::limits::{COLD_INDEX_BYTES_MAX, OPEN_INDEX_BYTES_MAX};

use crate::declaration::Counts::{
    AboveDefault, OnGateway, OnMqttGateway, OnQueueHost, OnSessionHost, WithBucket, WithTiering,
};
use crate::declaration::Scope::{Node, NodeWithShardFloor};
use crate::declaration::Size::{Fraction, NodeOrShards, Scaled, Spare, Tiers};
use crate::declaration::{Bounds, Declaration, Meter, Setting, Size};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
/// The memory of the largest AMQP, MQTT or STOMP message.
const LARGEST_MESSAGE_BYTES: u64 = 17 * MIB;

/// The size of [`Budget::Parked`], for simulations that set it.
pub const PARKED_BYTES_MAX: Knob = Knob::new("PARKED_BYTES_MAX", 12 * MIB, KIB..16 * KIB);
/// The standard size of [`Budget::Sessions`], for simulations that set it.
pub const SESSION_BYTES_MAX: Knob = Knob::new("SESSION_BYTES_MAX", 8 * MIB, KIB..16 * KIB);
/// The standard size of [`Budget::MqttBacklog`].
pub const MQTT_BACKLOG_BYTES_MAX: Knob = Knob::new("MQTT_BACKLOG_BYTES_MAX", 256 * MIB, 32 * KIB..128 * KIB);

macro_rules! setting {
    ($name:literal, $section:ident.$field:ident) => {
        Setting {
            name: $name,
            get: |config| config.$section.$field as _,
            set: |config, bytes| config.$section.$field = bytes as _,
        }
    };
}

macro_rules! budgets {
    ($($budget:ident $name:literal = $declaration:expr, holds: $holds:literal, full: $full:literal;)*) => {
        /// A bounded amount of memory for one purpose.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Budget {
            $(#[doc = concat!($holds, ". When full: ", $full, ".")] $budget,)*
        }

        static DECLARATIONS: [Declaration; Budget::ALL.len()] = [$($declaration),*];

        /// The contents of each budget and its behavior when full, for the reference table.
        #[cfg(test)]
        pub(crate) const DESCRIPTIONS: &[(&str, &str)] = &[$(($holds, $full)),*];

        impl Budget {
            /// All budgets, in the order of their discriminants.
            pub const ALL: &[Self] = &[$(Self::$budget),*];

            /// Returns the `kind` label of the budget's metrics.
            pub fn name(self) -> &'static str {
                [$($name),*][self as usize]
            }

            pub(crate) fn declaration(self) -> &'static Declaration {
                &DECLARATIONS[self as usize]
            }
        }
    };
}

budgets! {
    // Kafka requests.

    Write "write" = pool(Tiers([
            down_to(8, Knob::new("WRITE_SMALL_BYTES_MAX", 4 * MIB, 32 * KIB..256 * KIB)),
            // Ordinary batches occupy this tier while they arrive. In a smaller one, a few slow producers would block
            // all others at their address.
            down_to(1, Knob::new("WRITE_MEDIUM_BYTES_MAX", 32 * MIB, 64 * KIB..2 * MIB)),
            down_to(32, Knob::new("WRITE_LARGE_BYTES_MAX", 80 * MIB, 0..4 * MIB)),
        ])),
        holds: "Produce, offset commit and transaction requests",
        full: "Requests wait";
    Read "read" = pool(Tiers([
            down_to(8, Knob::new("READ_SMALL_BYTES_MAX", 2 * MIB, 32 * KIB..128 * KIB)),
            down_to(8, Knob::new("READ_MEDIUM_BYTES_MAX", 3 * MIB, 64 * KIB..MIB)),
            down_to(8, Knob::new("READ_LARGE_BYTES_MAX", 4 * MIB, 0..4 * MIB)),
        ])),
        holds: "Fetch and group requests",
        full: "Requests wait";
    Describe "describe" = pool(Tiers([
            down_to(8, Knob::new("DESCRIBE_SMALL_BYTES_MAX", MIB, 32 * KIB..128 * KIB)),
            down_to(8, Knob::new("DESCRIBE_MEDIUM_BYTES_MAX", 2 * MIB, 64 * KIB..MIB)),
            down_to(8, Knob::new("DESCRIBE_LARGE_BYTES_MAX", 2 * MIB, 0..2 * MIB)),
        ])),
        holds: "Metadata, describe and list requests",
        full: "Requests wait";
    Controller "controller" = pool(Tiers([
            down_to(8, Knob::new("CONTROLLER_SMALL_BYTES_MAX", MIB / 2, 32 * KIB..128 * KIB)),
            down_to(8, Knob::new("CONTROLLER_MEDIUM_BYTES_MAX", 3 * MIB / 2, 64 * KIB..MIB)),
            down_to(8, Knob::new("CONTROLLER_LARGE_BYTES_MAX", 2 * MIB, 0..2 * MIB)),
        ])),
        holds: "Requests that change metadata",
        full: "Requests wait";
    // A single query needs several MiB.
    Parked "parked" = pool(Scaled(down_to(1, PARKED_BYTES_MAX))),
        holds: "Waiting fetches, queries, and records that links have fetched",
        full: "Fetches return at once; searches fail with a retriable error";
    Replicating "replicating" = pool(Scaled(down_to(8, Knob::new("REPLICATING_BYTES_MAX", 16 * MIB, KIB..16 * KIB)))),
        holds: "Produce requests that wait for followers",
        full: "They stay in `write`, and are disconnected if they block others";
    Sessions "sessions" = pool(Scaled(down_to(8, SESSION_BYTES_MAX))),
        holds: "Fetch and share sessions",
        full: "Consumers send full fetches, or get `SHARE_SESSION_LIMIT_REACHED`";
    FetchOffsets "fetch_offsets" = pool(scaled(1, 4, 4)).counts(AboveDefault),
        holds: "Fetch offsets of connections that read more than ten partitions",
        full: "Consumers that have not committed show no lag in further partitions";
    Responses "responses" = pool(Scaled(down_to(8, Knob::new("RESPONSE_BYTES_MAX", 8 * MIB, 0..2 * KIB)))),
        holds: "Responses being sent, with copied records",
        full: "Fetches return fewer batches";
    // A single response to a share consumer needs several MiB.
    Unread "unread" = pool(Scaled(down_to(1, Knob::new("UNREAD_BYTES_MAX", 8 * MIB, 16 * KIB..256 * KIB)))),
        holds: "Responses that clients are not reading",
        full: "Stalled connections are closed";
    PinnedRecords "pinned_records" =
        unmetered(Scaled(down_to(8, Knob::new("HELD_RECORDS_BYTES_MAX", 32 * MIB, 4 * KIB..64 * KIB)))),
        holds: "Cached records that responses refer to",
        full: "Records are read again";
    OffsetCommits "offset_commits" = unmetered(scaled(8, 8, 8)),
        holds: "Offsets on their way to the disk",
        full: "Clients retry";

    // Durable client state. It has a maximum because checkpoints and coordinator loads take time in proportion to it.

    Groups "groups" = reported(fraction(32, 24, 256)).set_by(setting!("groups.bytes", group.bytes_max)),
        holds: "Groups, members and committed offsets",
        full: "New groups are rejected";
    Queues "queues" = reported(fraction(16, 64, 256)).set_by(setting!("queues.bytes", queue.bytes_max)),
        holds: "Delivery state of share groups and stored queues",
        full: "Large queues finish old records first; new queues are rejected";
    Producers "producers" =
        reported(fraction(16, 24, 256)).set_by(setting!("producer.state.bytes", store.producer_state_bytes)),
        holds: "Idempotent producers",
        full: "Idle producers expire early; new ones get `POLICY_VIOLATION`";
    Transactions "transactions" =
        reported(fraction(64, 16, 256)).set_by(setting!("transactions.bytes", transaction.bytes_max)),
        holds: "Transactional IDs",
        full: "Idle IDs expire early; new ones are rejected";
    Metadata "metadata" = unmetered(fraction(8, 64, 256)).per(Node).counts(AboveDefault),
        holds: "Names, configs, quotas and stored AMQP definitions",
        full: "Additions are rejected";

    // Storage.

    Buffers "buffers" = unmetered(scaled(66, 66, 66)),
        holds: "Buffers for commits, frames, files and compression",
        full: "Work waits, or uses the memory of its request";
    // At the minimum, batches of the default maximum size are still pipelined.
    Dirty "dirty" = unmetered(scaled(6, 52, 52)).set_by(setting!("dirty.bytes", store.dirty_bytes)),
        holds: "Records that await writeback",
        full: "Producers wait";
    Tail "tail" = unmetered(scaled(1, 8, 8)).set_by(setting!("tail.bytes", store.tail_bytes)),
        holds: "The newest batches",
        full: "The oldest are evicted";
    Indexes "indexes" = reported(Scaled(down_to(8, OPEN_INDEX_BYTES_MAX))),
        holds: "Indexes of active segments",
        full: "Indexes become sparser";
    ColdIndexes "cold_indexes" = unmetered(fixed_bytes(COLD_INDEX_BYTES_MAX as u64)),
        holds: "Indexes of older segments",
        full: "Indexes are read again";
    Compaction "compaction" = unmetered(scaled(2, 128, 128))
            .per(NodeWithShardFloor(bounds(2, 16, 16)))
            .set_by(setting!("log.cleaner.dedupe.buffer.size", log.cleaner_buffer_bytes)),
        holds: "The key map",
        full: "Compaction takes more passes";
    MemoryTopics "memory_topics" = unmetered(Fraction { divisor: MEMORY_TOPICS_DIVISOR, min: 0, max: u64::MAX })
            .per(Node)
            .counts(AboveDefault)
            .set_by(Setting {
                name: "memory.topics.bytes",
                get: BrokerConfig::memory_topics_bytes,
                set: |config, bytes| config.store.memory_topics_bytes = Some(bytes),
            }),
        holds: "Records of memory topics",
        full: "The oldest are evicted";
    Timers "timers" = pool(scaled(1, 16, 16)).in_headroom(),
        holds: "New timers, and delayed records that are due soon",
        full: "Smaller files are written, and records are read again";
    KeyIndex "key_index" = pool(scaled(1, 16, 16)).in_headroom(),
        holds: "New entries of key indexes",
        full: "Smaller files are written";
    MessageIds "message_ids" = pool(scaled(4, 228, 912)),
        holds: "IDs for deduplication",
        full: "The largest windows are shortened";
    RemoteCache "remote_cache" = unmetered(NodeOrShards { node: bounds(32, 256, 256), shard: bounds(4, 32, 32) })
            .per(Node)
            .counts(WithBucket)
            .set_by(setting!("remote.log.cache.bytes", remote_storage.cache_bytes)),
        holds: "Records from object storage",
        full: "Blocks are evicted";
    Uploads "uploads" = unmetered(scaled(4, 32, 32)).counts(WithTiering),
        holds: "Objects being uploaded",
        full: "Uploads wait";

    // Messaging, for AMQP, MQTT, STOMP and RocketMQ. Where a message is only passing through, one may exceed the
    // budget. Where it can stay, the minimum has room for the largest.

    MessagingContent "messaging_content" = pool(for_messages(3, bounds(8, 256, 256))).counts(OnGateway),
        holds: "Partly received messages and open transactions",
        full: "Connections wait, and are closed after 30 seconds";
    MessagingUnconfirmed "messaging_unconfirmed" = pool(scaled(4, 128, 128)).counts(OnQueueHost),
        holds: "Messages that are not yet stored, and direct replies in transit",
        full: "Publishers wait";
    MessagingCopies "messaging_copies" = pool(scaled(1, 64, 64)).counts(OnQueueHost),
        holds: "Copies of a large message for many queues",
        full: "Copies wait";
    MessagingForwarding "messaging_forwarding" = pool(scaled(2, 32, 64)).counts(OnQueueHost).in_headroom(),
        holds: "Offsets of dead letters and due messages, by target",
        full: "Sources with many waiting messages pause";
    MessagingIncoming "messaging_incoming" = pool(scaled(2, 64, 64)).counts(OnQueueHost),
        holds: "Batches being appended to queues",
        full: "The sending shard retries";
    MessagingReadCache "messaging_read_cache" = pool(scaled(2, 32, 32)).counts(OnQueueHost),
        holds: "Records that queues have read ahead, and batches from which RocketMQ consumers retry",
        full: "The oldest are evicted";
    MessagingConsumers "messaging_consumers" = pool(scaled(2, 128, 1024)).counts(OnGateway),
        holds: "Consumers, AMQP 1.0 sessions and links, selectors, and RocketMQ's pulls, subscriptions and queue locks",
        full: "New consumers are rejected";
    MessagingOvershoot "messaging_overshoot" = pool(scaled(1, 16, 16)).counts(OnGateway),
        holds: "Deliveries to paused connections",
        full: "Messages return to their queues";
    MessagingUnread "messaging_unread" = pool(for_messages(2, bounds(8, 256, 1024))).counts(OnGateway),
        holds: "Output that clients are not reading",
        full: "Stalled connections are closed";
    MessagingTemporary "messaging_temporary" = pool(for_messages(2, bounds(18, 128, 2048))).counts(OnGateway),
        holds: "Messages in temporary queues",
        full: "The largest backlogs move to disk";
    MessagingDefinitions "messaging_definitions" = reported(scaled(4, 192, 1024)).per(Node).counts(OnQueueHost).in_headroom(),
        holds: "The cluster's temporary queues and their bindings",
        full: "Declarations fail";

    // MQTT. A node divides its memory for sessions and relays among the coordinators that it may have to lead.

    MqttPublishing "mqtt_publishing" = pool(scaled(1, 32, 32)).counts(OnMqttGateway),
        holds: "Publishes that are not yet committed",
        full: "Publishers wait";
    MqttInboxes "mqtt_inboxes" = pool(scaled(2, 128, 512)).counts(OnMqttGateway),
        holds: "Deliveries that wait for their connections",
        full: "Deliveries at QoS 0 are dropped, and others slow down";
    MqttSessions "mqtt_sessions" =
        reported(Spare { quarters: 3, max: u64::MAX }).per(Node).counts(OnMqttGateway).in_headroom(),
        holds: "Sessions, subscriptions and wills",
        full: "New sessions and subscriptions are rejected";
    MqttRoutes "mqtt_routes" = reported(fraction(48, 2, 4096)).per(Node).counts(OnMqttGateway).in_headroom(),
        holds: "Which coordinators have subscribers for each topic filter of the cluster",
        full: "Publishes also go to coordinators without subscribers";
    MqttBacklog "mqtt_backlog" =
        reported(Scaled(Bounds { knob: Some(MQTT_BACKLOG_BYTES_MAX), ..bounds(32, 256, 1024) }))
            .counts(OnSessionHost).in_headroom(),
        holds: "Recently queued messages, and the index of those on disk",
        full: "Messages move to the disk; publishers wait if the index is full";
    MqttRelays "mqtt_relays" =
        reported(scaled(4, 128, 512)).per(Node).counts(OnSessionHost).in_headroom(),
        holds: "Messages between coordinators, for QoS 2 and shared subscriptions",
        full: "Publishes are rejected";
    MqttRetained "mqtt_retained" =
        reported(Spare { quarters: 1, max: 4096 * MIB }).per(Node).counts(OnMqttGateway).in_headroom(),
        holds: "Retained messages",
        full: "New ones are rejected";
}

impl Budget {
    /// Returns the size in bytes at `scale`.
    ///
    /// # Panics
    /// Panics if the size depends on more than the scale. [`Plan::bytes`](crate::Plan::bytes) covers those budgets.
    pub fn bytes_at(self, scale: MemoryScale) -> usize {
        match self.declaration() {
            Declaration { size: Scaled(bounds), setting: None, .. } => bounds.at(scale) as usize,
            _ => self.tiers_at(scale).iter().sum::<u64>() as usize,
        }
    }

    /// Returns the sizes of the small, medium and large tiers in bytes.
    ///
    /// # Panics
    /// Panics unless this is a request pool.
    pub fn tiers_at(self, scale: MemoryScale) -> [u64; 3] {
        let Tiers(tiers) = self.declaration().size else { unreachable!("{self:?} has another size rule") };
        tiers.map(|tier| tier.at(scale))
    }
}

const fn pool(size: Size) -> Declaration {
    Declaration::new(Meter::Pool, size)
}

const fn reported(size: Size) -> Declaration {
    Declaration::new(Meter::Report, size)
}

const fn unmetered(size: Size) -> Declaration {
    Declaration::new(Meter::None, size)
}

const fn scaled(min_mib: u64, standard_mib: u64, max_mib: u64) -> Size {
    Scaled(bounds(min_mib, standard_mib, max_mib))
}

/// Returns a size with room for `count` of the largest messages, except on the smallest nodes.
const fn for_messages(count: u64, bounds: Bounds) -> Size {
    Scaled(Bounds { preferred_min: count * LARGEST_MESSAGE_BYTES, ..bounds })
}

const fn fixed_bytes(bytes: u64) -> Size {
    Scaled(Bounds { min: bytes, preferred_min: bytes, standard: bytes, max: bytes, knob: None })
}

const fn fraction(divisor: u64, min_mib: u64, max_mib: u64) -> Size {
    Fraction { divisor, min: min_mib * MIB, max: max_mib * MIB }
}

const fn bounds(min_mib: u64, standard_mib: u64, max_mib: u64) -> Bounds {
    let min = min_mib * MIB;
    Bounds { min, preferred_min: min, standard: standard_mib * MIB, max: max_mib * MIB, knob: None }
}

/// Returns the bounds of a size that shrinks from `knob` to 1/`divisor` of it, and does not grow.
const fn down_to(divisor: u64, knob: Knob) -> Bounds {
    let standard = knob.default_value();
    let min = standard / divisor;
    Bounds { min, preferred_min: min, standard, max: standard, knob: Some(knob) }
}
