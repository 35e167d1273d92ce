//! Black-box tests of the `corelane` binary. Each test starts its own brokers on free ports.
//!
//! The slower suites are separate targets in `stress/`, which `.ci/long` runs.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests should panic on unexpected errors")]

mod address_shares;
mod amqp;
mod apply;
mod async_durability;
mod async_replication;
mod backup;
mod balance;
mod bucket;
mod cli;
mod compaction;
mod cores;
mod data_dirs;
mod data_format;
mod disks;
mod ephemeral;
mod failing_disk;
mod failover;
mod forward_owners;
mod functions;
mod grants;
mod half_messages;
mod health;
mod host_requirements;
mod http_proxy;
mod initial_config;
mod key_index;
mod librdkafka;
mod links;
mod listen_modes;
mod many_topics;
mod memory_topics;
mod metrics;
mod moved_queues;
mod mqtt;
mod namespaces;
mod password_rotation;
mod peer_sockets;
mod pooled_budgets;
mod ports;
mod protection;
mod protocol;
mod queues;
mod quotas;
mod shards;
mod shutdown;
mod storage_defaults;
mod streams_groups;
mod tiering;
mod timers;
mod user_deletion;
mod views;
