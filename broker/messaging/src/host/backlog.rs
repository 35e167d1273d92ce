//! Applies the [size rule](broker_server::backlog) to temporary queues, MQTT sessions and durable subscriptions.

use std::cell::Cell;
use std::io;

pub use broker_server::backlog::Bounds;
pub(crate) use broker_server::backlog::Space;
use reactor::Instant;

use crate::Messaging;
use crate::limits::FREE_SPACE_CACHE_TIME;

/// The latest measurement of a shard's disk, with its time.
#[derive(Default)]
pub(crate) struct DiskSample(Cell<Option<(Instant, Space)>>);

/// Returns the bounds of an MQTT session or a durable subscription on this shard.
///
/// A small backlog is never at its bound. If other data has filled the disk, its publishers wait instead.
pub fn bounds(messaging: &Messaging, vhost: &str) -> Bounds {
    let sample = &messaging.disk_sample.0;
    if sample.get().is_none_or(|(measured_at, _)| measured_at.elapsed() >= FREE_SPACE_CACHE_TIME) {
        sample.set(disk_space(messaging).ok().map(|space| (reactor::now(), space)));
    }
    Bounds::within(sample.get().map(|(_, space)| space).into_iter().chain(quota_space(messaging, vhost)))
}

/// Measures the shard's disk.
pub(crate) fn disk_space(messaging: &Messaging) -> io::Result<Space> {
    Space::of_disk(&messaging.context, messaging.temporary_stores.data_dir())
}

/// Returns the tightest storage quota that covers a virtual host, if any does.
///
/// The overflow of temporary queues counts here, but not in the usage at which a namespace's publishers are blocked.
pub(crate) fn quota_space(messaging: &Messaging, vhost: &str) -> Option<Space> {
    let image = messaging.context.shard.image();
    let prefix_of = |vhost: &str| image.messaging().vhost(vhost).map(|vhost| vhost.prefix.as_str());
    Space::of_quota(&messaging.context, prefix_of(vhost)?, |prefix| {
        let is_inside = |vhost: &str| prefix_of(vhost).is_some_and(|own| own.starts_with(prefix));
        messaging.temporary_stores.cluster_overflow(is_inside)
    })
}
