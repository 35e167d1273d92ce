//! Enforces the storage and rate quotas of [namespaces](broker_metadata::namespaces) for all protocols, and
//! serves `corelane namespace`.

mod admin;
mod rates;
mod usage;

use std::rc::Rc;

use broker_metadata::namespaces::Namespace;
use broker_metadata::view::TopicRef;
use reactor::Priority;

use crate::context::Context;
pub use rates::{Charges, turn_bytes};
pub use usage::{StorageUsage, is_full, is_reserve_full};

/// Something whose traffic counts towards the namespaces that contain it.
#[derive(Debug, Clone, Copy)]
pub enum Subject<'a> {
    /// A topic.
    Topic(TopicRef<'a>),
    /// The virtual host with this name.
    Vhost(&'a str),
}

/// Registers the operations `namespace/*`. The first shard also starts to measure storage.
pub fn start(context: &Rc<Context>) {
    admin::register(context);
    context.operations.serve_peers(usage::report);
    if context.shard.index.index() == 0 {
        reactor::spawn(Priority::Background, "namespace-usage", usage::run(Rc::clone(context))).detach();
    }
}

/// Returns whether any namespace exists.
pub fn exist(context: &Context) -> bool {
    context.shard.with_image(|image| !image.namespaces().is_empty())
}

/// Calls `visit` for each namespace that contains `subject`.
fn for_each(context: &Context, subject: Subject<'_>, visit: impl FnMut(&Namespace)) {
    context.shard.with_image(|image| {
        if image.namespaces().is_empty() {
            return;
        }
        let name = match subject {
            Subject::Topic(TopicRef::Name(name)) => Some(name),
            Subject::Topic(TopicRef::Id(id)) => image.topic_by_id(&id).map(|topic| topic.name.as_str()),
            Subject::Vhost(name) => image.messaging().vhost(name).map(|vhost| vhost.prefix.as_str()),
        };
        image.namespaces().containing(name.unwrap_or_default()).for_each(visit);
    });
}
