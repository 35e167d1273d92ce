//! Binds queues to JMS topics, and decides whether a plain address is a queue or a topic.
//!
//! A *plain address* is a name that its client has marked neither as a queue nor as a topic. It is a topic for as long
//! as a subscription has a binding with the argument [`PLAIN`], and otherwise a queue. The consumers of that queue
//! continue to receive, because it is then bound to the topic as well.

use broker_messaging::{declare, host};
use broker_metadata::access::{QueueOperation, VhostAction, filter_of_key, topic_of_key};
use broker_metadata::messaging::arguments::PLAIN;
use broker_metadata::messaging::bindings::{Binding, Destination};
use broker_metadata::messaging::jms::{TOPIC_EXCHANGE, VIRTUAL_TOPIC, WILDCARDS, topic_binding};
use broker_metadata::messaging::queue::QueueDefinition;
use broker_metadata::messaging::vhost::Permission;
use wire::amqp::ReplyCode;
use wire::kafka::Str;

use super::check_plain_name;
use crate::failure::Result;
use crate::peer::Peer;

/// Returns whether the messages for a plain address go to the topic with that name.
pub(crate) fn is_topic(peer: &Peer, name: &str) -> bool {
    peer.messaging.topology().has_plain_subscribers(&peer.client.vhost, name)
}

/// Returns whether the client's messages for a plain address go to the topic. A producer that may not write the topic
/// continues to send to a queue that has consumers, so that a new subscriber cannot stop it.
pub(super) fn sends_to_topic(peer: &Peer, name: &Str) -> bool {
    let allows = |action: VhostAction<'_>| peer.client.allows(&peer.messaging, action);
    is_topic(peer, name)
        && ((allows(VhostAction::Exchange(Permission::Write, TOPIC_EXCHANGE))
            && allows(VhostAction::MqttPublish(&topic_of_key(name))))
            || !is_bound(peer, name, name))
}

/// Returns whether a plain address is a topic, or becomes one with its first subscription. It does not if a JMS client
/// has created a queue with that name, or if one was declared.
pub(crate) fn may_be_topic(peer: &Peer, name: &str) -> bool {
    is_topic(peer, name)
        || peer.messaging.topology().queue(&peer.client.vhost, name).is_none_or(|queue| queue.is_implicit())
}

/// Checks that the client may subscribe to a plain address, whose messages would otherwise enter the queue `name`.
pub(crate) fn authorize_plain(peer: &Peer, name: &str) -> Result {
    check_plain_name(name, &WILDCARDS)?;
    Ok(peer.client.authorize(&peer.messaging, VhostAction::Queue(QueueOperation::Consume, name))?)
}

/// Adds the binding of a subscription, and makes its key a topic for plain producers. Without `is_plain`, the second
/// step is left out if it is not possible, or if the client lacks a permission for it.
pub(crate) async fn bind(peer: &Peer, unmarked: Binding, is_plain: bool) -> Result {
    let name = &unmarked.routing_key;
    let marked = Binding { arguments: unmarked.arguments.clone().with(PLAIN, true), ..unmarked.clone() };
    let is_first = !is_topic(peer, name);
    if (is_plain || may_mark(peer, name)) && (!is_first || keep_consumers(peer, name, is_plain).await?) {
        add(peer, marked.clone()).await?;
        if is_first {
            // A consumer may have attached meanwhile, and have found no topic yet.
            keep_consumers(peer, name, is_plain).await?;
        }
    } else if !exists(peer, &marked) {
        add(peer, unmarked.clone()).await?;
    }
    // The marked binding always wins, so concurrent members of a subscription cannot remove both.
    if exists(peer, &marked) && exists(peer, &unmarked) {
        Box::pin(declare::unbind(&peer.messaging, &peer.client, unmarked)).await?;
    }
    Ok(())
}

/// Makes a queue receive the messages of a topic. If it already does, the client needs no permission to bind.
pub(super) async fn ensure_bound(peer: &Peer, queue: &Str, topic: &Str, is_plain: bool) -> Result {
    if is_bound(peer, queue, topic) && (!is_plain || is_topic(peer, topic)) {
        return Ok(());
    }
    bind(peer, topic_binding(queue, topic), is_plain).await
}

/// Binds the queue of a new consumer to the topic with its name. A plain consumer of an implicit queue does so if it
/// has the permissions, and any consumer of a plain address must once that is a topic. The consumer calls this after it
/// has registered, so that either it or a concurrent first subscriber notices the other.
pub(crate) async fn follow(peer: &Peer, queue: &QueueDefinition, is_plain: bool) -> Result {
    let name = &queue.name;
    if (is_plain || queue.is_implicit())
        && !is_bound(peer, name, name)
        && (is_topic(peer, name)
            || (is_plain && queue.is_implicit() && is_exact(name) && may_bind(peer, name)))
    {
        add(peer, topic_binding(name, name)).await?;
    }
    Ok(())
}

/// Binds the queue of a plain address if it has consumers that have not bound it, which may be away just now. Otherwise
/// it keeps its messages and gets no further ones. A missing permission is an error if `is_required`, and otherwise
/// makes the result `false`.
async fn keep_consumers(peer: &Peer, name: &Str, is_required: bool) -> Result<bool> {
    let queue = peer.messaging.topology().queue(&peer.client.vhost, name).cloned();
    let Some(queue) = queue.filter(|it| it.is_implicit() && !is_bound(peer, name, name)) else {
        return Ok(true);
    };
    match Box::pin(host::status(&peer.messaging, &queue, false)).await {
        Ok(status) if status.consumers.is_empty() && status.counters.acknowledged == 0 => Ok(true),
        Ok(_) if !is_required && !may_bind(peer, name) => Ok(false),
        Ok(_) => add(peer, topic_binding(name, name)).await.map(|()| true),
        Err(error) if error.code == ReplyCode::NotFound => Ok(true),
        Err(error) => Err(error.into()),
    }
}

/// Returns whether a JMS subscription may attract the messages for the plain address `name`. Nothing is audited.
fn may_mark(peer: &Peer, name: &str) -> bool {
    // These prefixes, which include that of temporary topics, never name a plain queue.
    !name.starts_with(VIRTUAL_TOPIC)
        && !name.starts_with("amq.")
        && is_exact(name)
        && may_be_topic(peer, name)
        && peer.client.allows(&peer.messaging, VhostAction::Queue(QueueOperation::Consume, name))
}

/// Returns whether the client may bind a queue to the topic with its name. Nothing is audited.
fn may_bind(peer: &Peer, name: &str) -> bool {
    let allows = |action: VhostAction<'_>| peer.client.allows(&peer.messaging, action);
    allows(VhostAction::Queue(QueueOperation::Bind, name))
        && allows(VhostAction::Exchange(Permission::Read, TOPIC_EXCHANGE))
        && allows(VhostAction::MqttReadAll(&filter_of_key(name)))
}

fn is_exact(name: &str) -> bool {
    !name.split('.').any(|word| WILDCARDS.contains(&word))
}

fn exists(peer: &Peer, binding: &Binding) -> bool {
    let topology = peer.messaging.topology();
    let vhost = topology.vhost(&peer.client.vhost);
    vhost.is_some_and(|vhost| topology.bindings(vhost).any(|bindings| bindings.contains(binding)))
}

fn is_bound(peer: &Peer, queue: &Str, topic: &Str) -> bool {
    let (topology, destination) = (peer.messaging.topology(), Destination::Queue(queue.clone()));
    let Some(vhost) = topology.vhost(&peer.client.vhost) else { return false };
    topology
        .bindings(vhost)
        .flat_map(|bindings| bindings.with_destination(&destination))
        .any(|binding| binding.source == TOPIC_EXCHANGE && binding.routing_key == *topic)
}

/// Adds a binding as it is.
pub(crate) async fn add(peer: &Peer, binding: Binding) -> Result {
    Ok(Box::pin(declare::bind(&peer.messaging, &peer.client, binding)).await?)
}
