//! The rules that keep records inside their namespace.
//!
//! The broker itself moves or exposes records through AMQP queues, views and dead-letter topics. None of these may
//! cross the boundary of a namespace, whatever the ACLs allow. The one exception is a view of a topic that belongs to
//! no namespace.

use broker_config::share_config::DEAD_LETTER_TOPIC;

use super::Namespaces;
use crate::image::MetadataImage;

impl Namespaces {
    /// Returns whether two names or prefixes have the same owner, or both have none.
    pub fn have_same_owner(&self, first: &str, second: &str) -> bool {
        self.owner(first) == self.owner(second)
    }

    /// Returns whether the topic `view` may be a view of `source`.
    pub fn allows_view(&self, view: &str, source: &str) -> bool {
        self.owner(source).is_empty() || self.have_same_owner(view, source)
    }
}

impl MetadataImage {
    /// Describes a queue, view or dead-letter topic that crosses the boundary of the namespace with `prefix`.
    pub fn find_crossing(&self, prefix: &str) -> Option<String> {
        let (namespaces, definitions) = (self.namespaces(), self.messaging());
        let readers =
            self.topics_with_prefix(prefix).flat_map(|topic| definitions.queues_of_topic(&topic.id));
        let vhosts = definitions.vhosts().filter(|vhost| vhost.prefix.starts_with(prefix));
        let queue = readers
            .chain(vhosts.flat_map(|vhost| vhost.queues.values().chain(definitions.rule_queues(vhost))))
            .find_map(|queue| {
                let (vhost, topic) = (definitions.vhost(&queue.vhost)?, self.topic_by_id(&queue.topic()?)?);
                (!namespaces.have_same_owner(&vhost.prefix, &topic.name)).then(|| {
                    format!("queue '{}' in vhost '{}' uses topic '{}'", queue.name, vhost.name, topic.name)
                })
            });
        let view = self.topics_with_prefix(prefix).find_map(|topic| {
            let views = self.views_of(&topic.name).map(|view| (view, &topic.name));
            let mut pairs = views.chain([(&topic.name, &self.source_of(topic).name)]);
            let (view, source) = pairs.find(|(view, source)| !namespaces.allows_view(view, source))?;
            Some(format!("'{view}' is a view of topic '{source}'"))
        });
        let group = self.configured_groups().find_map(|(group, overrides)| {
            let topic = overrides.get(DEAD_LETTER_TOPIC).filter(|topic| !topic.is_empty())?;
            ((group.starts_with(prefix) || topic.starts_with(prefix))
                && !namespaces.have_same_owner(group, topic))
            .then(|| format!("group '{group}' has the dead-letter topic '{topic}'"))
        });
        queue.or(view).or(group)
    }
}
