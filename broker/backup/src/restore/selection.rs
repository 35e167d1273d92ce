//! Works out what a restore into a cluster that is in use selects, and which names its topic and queues get.

use std::collections::BTreeMap;

use broker_bucket::Bucket;
use broker_filter::regex::NameRegex;
use broker_metadata::image::MetadataImage;
use broker_metadata::topic_name;

use crate::admin::Arguments;
use crate::definitions::{Definition, QueueDefinition};
use crate::error::{Result, failed};
use crate::format::Index;

/// The topics and queues of a backup.
#[derive(Default)]
struct Contents {
    /// The names of the topics that are not internal, by id.
    topics: BTreeMap<[u8; 16], String>,
    queues: Vec<QueueDefinition>,
    /// The prefix of each virtual host's topics.
    prefixes: BTreeMap<String, String>,
}

/// Turns a queue into a pattern for its topic, sets [`Arguments::renamed`], and checks that the names of queues are free.
pub(super) async fn resolve(
    image: &MetadataImage,
    source: &Bucket,
    index: &Index,
    arguments: &mut Arguments,
) -> Result {
    let (contents, id) = (Contents::read(source, index).await?, arguments.backup().id);
    let topic_of = |queue: &QueueDefinition| contents.topics.get(&queue.stored?.topic);
    if let Some((vhost, name)) = &arguments.queue {
        let queue = contents.queues.iter().find(|queue| (&queue.vhost, &queue.name) == (vhost, name));
        let topic = queue.and_then(topic_of).ok_or_else(|| {
            failed(format!(
                "Backup {id} has no AMQP queue '{name:.255}' in vhost '{vhost:.255}'. Pass --id to restore an earlier \
                 backup, or --topics for the queues of a group."
            ))
        })?;
        arguments.topics = Some(topic.replace('.', "\\."));
    }
    let pattern = NameRegex::new(arguments.topics.as_deref().unwrap_or(".*"))
        .map_err(|error| failed(format!("The pattern for topics is invalid: {error}")))?;
    let is_selected =
        |queue: &&QueueDefinition| topic_of(queue).is_some_and(|name| pattern.is_whole_match(name));
    let required: Vec<_> =
        contents.queues.iter().filter(is_selected).filter(|queue| is_required(arguments, queue)).collect();
    if let Some(name) = arguments.new_name.clone() {
        let matches: Vec<_> = contents.topics.values().filter(|name| pattern.is_whole_match(name)).collect();
        let [old] = matches[..] else {
            return Err(failed(format!(
                "--as needs --queue, or --topics that matches one topic, but backup {id} has {} that match.",
                matches.len()
            )));
        };
        let prefix = required.first().map_or("", |queue| contents.prefix(image, &queue.vhost));
        let new = if arguments.queue.is_some() { format!("{prefix}{name}") } else { name };
        topic_name::check(&new).map_err(|reason| failed(format!("The new name is invalid: {reason}")))?;
        if topic_name::is_internal(&new) {
            return Err(failed(format!("'{new}' is the name of an internal topic.")));
        }
        if !required.is_empty() && !image.namespaces().have_same_owner(old, &new) {
            return Err(failed(format!("'{new}' is in another namespace than the queue of topic '{old}'.")));
        }
        // From now on, this is the name of the queue.
        arguments.new_name =
            Some(new.strip_prefix(prefix).filter(|rest| !rest.is_empty()).unwrap_or(&new).to_owned());
        arguments.renamed = Some((old.clone(), new));
    }
    for queue in required.into_iter().filter(|_| arguments.offsets_of.is_empty()) {
        let (vhost, name) = (&queue.vhost, arguments.new_name.as_ref().unwrap_or(&queue.name));
        if image.messaging().vhost(vhost).is_some_and(|vhost| vhost.queues.contains_key(name.as_str())) {
            return Err(failed(format!(
                "Queue '{name}' already exists in vhost '{vhost}'. Pass --as with a name that is free."
            )));
        }
    }
    Ok(())
}

/// Returns whether a queue on a selected topic is what the user has asked for: the named one, or the topic's owner.
pub(super) fn is_required(arguments: &Arguments, queue: &QueueDefinition) -> bool {
    queue.stored.is_some_and(|stored| stored.owns_topic)
        || arguments.queue.as_ref().is_some_and(|(vhost, name)| (&queue.vhost, &queue.name) == (vhost, name))
}

impl Contents {
    async fn read(source: &Bucket, index: &Index) -> Result<Self> {
        let mut contents = Self::default();
        for key in &index.definitions {
            for definition in Definition::read_page(source, key).await? {
                match definition {
                    Definition::Topic(topic) if !topic_name::is_internal(&topic.name) => {
                        contents.topics.extend(topic.stored.map(|stored| (stored.id, topic.name)));
                    }
                    Definition::Queue(queue) => contents.queues.push(queue),
                    Definition::Namespace { name, prefix, .. } => _ = contents.prefixes.insert(name, prefix),
                    _ => {}
                }
            }
        }
        Ok(contents)
    }

    fn prefix<'a>(&'a self, image: &'a MetadataImage, vhost: &str) -> &'a str {
        let current = image.messaging().vhost(vhost).map(|vhost| vhost.prefix.as_str());
        current.or(self.prefixes.get(vhost).map(String::as_str)).unwrap_or_default()
    }
}
