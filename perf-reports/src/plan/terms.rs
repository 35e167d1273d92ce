//! The terms of each cost, and the reference weights from which a fit starts.
//!
//! The references are round figures for a small virtual machine. A fit scales them all to its own measurements, so
//! their ratios matter only for what those leave open.

use super::fit::Weights;
use super::traffic::Traffic;

/// One term of a cost: the name and unit of its weight, its reference weight, and its amount in some traffic.
pub(super) struct Term(pub(super) &'static str, f64, pub(super) fn(&Traffic) -> f64);

/// The number of terms at the start of [`CPU`] that run on the shards of the partitions. The others can run on any.
pub(super) const SHARD_TERMS: usize = 12;

/// The CPU seconds of the brokers.
pub(super) const CPU: [Term; 23] = [
    Term("s per GB stored", 0.6, |traffic| traffic.stored_bytes / 1e9),
    Term("µs per batch stored", 3.0, |traffic| traffic.batches / 1e6),
    Term("µs per message", 3.0, |traffic| traffic.messages / 1e6),
    Term("µs per delivery", 1.5, |traffic| traffic.deliveries / 1e6),
    Term("µs per commit", 80.0, |traffic| traffic.commits / 1e6),
    Term("µs per segment write", 100.0, |traffic| traffic.segment_writes / 1e6),
    Term("s per GB pushed to followers", 0.4, |traffic| traffic.pushed_bytes / 1e9),
    Term("µs per push", 50.0, |traffic| traffic.pushes / 1e6),
    Term("µs per partition in a fetch", 1.0, |traffic| traffic.fetched_partitions / 1e6),
    Term("s per GB for share groups", 1.0, |traffic| traffic.queued_bytes / 1e9),
    Term("µs per batch for share groups", 30.0, |traffic| traffic.queued_batches / 1e6),
    Term("µs per round of a share group", 200.0, |traffic| traffic.queue_rounds / 1e6),
    Term("cores per node", 0.02, |traffic| traffic.nodes),
    Term("s per GB received", 0.3, |traffic| traffic.received_bytes / 1e9),
    Term("s per GB into the page cache", 1.0, |traffic| traffic.cached_bytes / 1e9),
    Term("µs per record", 0.03, |traffic| traffic.records / 1e6),
    Term("µs per request", 4.0, |traffic| traffic.requests / 1e6),
    Term("µs per receive", 15.0, |traffic| traffic.receives / 1e6),
    Term("s per GB sent", 0.2, |traffic| traffic.sent_bytes / 1e9),
    Term("µs per send", 40.0, |traffic| traffic.sends / 1e6),
    Term("s per GB of TLS", 0.3, |traffic| traffic.encrypted_bytes / 1e9),
    Term("µs per TLS transfer", 5.0, |traffic| traffic.encrypted_transfers / 1e6),
    Term("cores per shard in use", 0.002, |traffic| traffic.shards * traffic.nodes.min(1.0)),
];

/// The CPU seconds of the clients.
pub(super) const CLIENT_CPU: [Term; 7] = [
    Term("s per GB produced", 0.7, |traffic| traffic.received_bytes / 1e9),
    Term("µs per record", 0.4, |traffic| traffic.records / 1e6),
    Term("µs per key", 0.4, |traffic| traffic.keyed_records / 1e6),
    Term("µs per request", 10.0, |traffic| traffic.requests / 1e6),
    Term("µs per write", 30.0, |traffic| traffic.receives / 1e6),
    Term("s per GB consumed", 0.5, |traffic| (traffic.sent_bytes + traffic.queued_bytes) / 1e9),
    Term("µs per read", 30.0, |traffic| (traffic.sends + traffic.queue_rounds) / 1e6),
];

/// The number of terms at the start of [`DISK`] that are the stored metadata of AMQP and MQTT.
pub(super) const METADATA_TERMS: usize = 2;

/// The bytes that are written to the disks, if nothing bypasses the commit log.
pub(super) const DISK: [Term; 7] = [
    Term("bytes per message", 100.0, |traffic| traffic.stored_messages),
    Term("bytes per delivery", 250.0, |traffic| traffic.stored_deliveries),
    Term("per byte stored", 2.0, |traffic| traffic.stored_bytes),
    Term("per byte of padding", 1.0, |traffic| traffic.padding_bytes),
    Term("bytes per segment write", 4096.0, |traffic| traffic.segment_writes),
    Term("bytes per round of a share group", 4096.0, |traffic| traffic.queue_rounds),
    Term("MB/s per node", 0.3, |traffic| traffic.nodes * 1e6),
];

pub(super) fn reference<const N: usize>(terms: &[Term; N]) -> Weights<N> {
    Weights(terms.each_ref().map(|term| term.1))
}

pub(super) fn amounts<const N: usize>(terms: &[Term; N], traffic: &Traffic) -> [f64; N] {
    terms.each_ref().map(|term| term.2(traffic))
}

/// Returns the part of a cost that its first `count` terms account for.
pub(super) fn leading_part<const N: usize>(weights: &Weights<N>, amounts: [f64; N], count: usize) -> f64 {
    weights.0.iter().zip(amounts).take(count).map(|(weight, amount)| weight * amount).sum()
}
