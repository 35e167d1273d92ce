//! Retained messages (MQTT 5, section 3.3.1.3).
//!
//! The leader of the only partition of `__mqtt_retained` holds the last retained message of every topic in memory,
//! and responds to a request only when the state that it reports is committed. Each gateway shard sends it one batch
//! of changes at a time, and reads the matches of a new subscription page by page.
#![allow(missing_docs, reason = "the rkyv derives generate undocumented types")]

mod limits;
mod runtime;
mod table;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use broker_config::ids::ShardAddress;
use broker_coordinator::leaders::Leaders;
use broker_ledger::{Budget, Plan};
use broker_messaging::publish::fences::Stamp;
use broker_metadata::topic_name::MQTT_RETAINED_TOPIC;
use broker_server::rpc;
use reactor::Instant;
use rkyv::{Archive, Deserialize, Serialize};
use wire::amqp::{Exception, ReplyCode};

use self::limits::{CALL_TIMEOUT, PAGE_BYTES, RETRY_DELAY};
use self::runtime::RetainedRuntime;
use crate::{Mqtt, Publication};

pub(crate) use self::table::deletion_of;

/// The state of one shard, as a gateway and possibly as the leader.
#[derive(Default)]
pub struct Retained {
    leaders: Leaders<RetainedRuntime>,
    /// The changes without a result, in order. A task sends them for as long as there are any.
    pending: RefCell<VecDeque<PendingChange>>,
    incarnation: OnceCell<u64>,
    next_sequence: Cell<u64>,
}

/// Some of the retained messages that match a filter, in the order of their topics.
#[derive(Archive, Serialize, Deserialize, Debug, Default)]
pub struct Page {
    pub publications: Vec<Arc<Publication>>,
    /// The topic after which the next page starts, or `None` on the last page.
    pub next: Option<String>,
}

/// A request to the leader in one leader epoch.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) struct Request {
    leader_epoch: i32,
    action: Action,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
enum Action {
    Store { batch: BatchId, changes: Vec<Change> },
    Read { vhost: String, filter: String, after: Option<String> },
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
struct Change {
    publication: Arc<Publication>,
    /// See [`table::Message::user`].
    user: String,
    /// The stamp of the publisher, if it is an MQTT client.
    stamp: Option<Arc<Stamp>>,
}

#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) enum Response {
    /// Tells for each publication whether it was accepted.
    Stored(Vec<bool>),
    Page(Page),
    Unavailable,
}

/// Orders the batches of a gateway, so that a delayed attempt cannot overwrite a later batch.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy)]
struct BatchId {
    gateway: ShardAddress,
    /// A random number that changes when the gateway restarts.
    incarnation: u64,
    sequence: u64,
}

struct PendingChange {
    change: Change,
    deadline: Instant,
    done: Box<dyn FnOnce(bool)>,
}

impl Retained {
    /// Returns the number and the memory in bytes of all retained messages, or zeros unless this shard is the leader.
    pub(crate) fn totals(&self) -> (usize, usize) {
        self.leaders.current(0).map_or((0, 0), |runtime| runtime.totals())
    }
}

/// Returns the next unexpired messages whose topics match a valid `filter` and sort after `after`.
///
/// The page reflects every change that was reported as stored before the call. Returns `None` if no leader has
/// responded for 30 seconds.
pub async fn read(mqtt: &Rc<Mqtt>, vhost: &str, filter: &str, after: Option<String>) -> Option<Page> {
    let action = Action::Read { vhost: vhost.to_owned(), filter: filter.to_owned(), after };
    let deadline = reactor::now() + CALL_TIMEOUT;
    let _permit = mqtt.gateway.retained_reads.acquire(1).await;
    match call(mqtt, action, deadline).await {
        Response::Page(mut page) => {
            for publication in &mut page.publications {
                mqtt.gateway.large_messages.deduplicate(publication);
            }
            Some(page)
        }
        Response::Stored(_) | Response::Unavailable => None,
    }
}

/// Replaces the retained message of a topic, or deletes it if the payload is empty. It counts against the share of `user`.
///
/// The changes of a shard take effect in the order of their calls. `done` is called later, in the same order, with
/// whether the change is known to be committed. The caller must limit the number of pending changes. A change
/// fails if its stamp is that of a connection whose successor has stored a message.
pub(crate) fn store(
    mqtt: &Rc<Mqtt>,
    publication: Arc<Publication>,
    user: &str,
    stamp: Option<Arc<Stamp>>,
    done: Box<dyn FnOnce(bool)>,
) {
    let mut pending = mqtt.retained.pending.borrow_mut();
    if pending.is_empty() {
        crate::spawn("mqtt-retain", send_pending(Rc::clone(mqtt)));
    }
    pending.push_back(PendingChange {
        change: Change { publication, user: user.to_owned(), stamp },
        deadline: reactor::now() + CALL_TIMEOUT,
        done,
    });
}

/// Checks that a publication with the RETAIN flag fits in a record batch, assuming that the leader is configured like
/// this node.
pub(crate) fn check_size(mqtt: &Mqtt, publication: &Publication) -> Result<(), Exception> {
    let (bytes, bytes_max) = (publication.bytes(), mqtt.messaging.context.shard.store.append_bytes_max());
    if publication.retain && bytes > bytes_max {
        let reason =
            format!("the retained message needs {bytes} bytes, and commit.log.bytes allows {bytes_max}");
        return Err(ReplyCode::PreconditionFailed.because(reason));
    }
    Ok(())
}

/// Starts or stops this shard's runtime according to the current metadata.
pub(crate) fn follow_leadership(mqtt: &Rc<Mqtt>) {
    let shard = &mqtt.messaging.context.shard;
    let plan = Plan::of(&mqtt.messaging.context.config, shard.image().shards());
    let bytes_max = plan.bytes(Budget::MqttRetained) as usize;
    mqtt.retained
        .leaders
        .update(shard, MQTT_RETAINED_TOPIC, |log| Rc::new(RetainedRuntime::new(log, bytes_max)));
}

/// Stops this shard's runtime at shutdown.
pub(crate) fn stop(mqtt: &Mqtt) {
    mqtt.retained.leaders.stop_all();
}

pub(crate) async fn serve(mqtt: Rc<Mqtt>, request: Request) -> Response {
    let runtime =
        mqtt.retained.leaders.current(0).filter(|runtime| runtime.log.epoch.0 == request.leader_epoch);
    let Some(runtime) = runtime else { return Response::Unavailable };
    let response = match request.action {
        Action::Read { vhost, filter, after } => {
            runtime.read(&vhost, &filter, after).await.map(Response::Page)
        }
        Action::Store { batch, changes } => {
            runtime.store(batch, changes, &mqtt.counters).await.map(Response::Stored)
        }
    };
    response.unwrap_or(Response::Unavailable)
}

async fn send_pending(mqtt: Rc<Mqtt>) {
    let retained = &mqtt.retained;
    let mut has_more = true;
    while has_more {
        let (mut changes, mut bytes, mut deadline) = (Vec::new(), 0, reactor::now());
        for pending in &*retained.pending.borrow() {
            bytes += pending.change.publication.bytes();
            if bytes > PAGE_BYTES && !changes.is_empty() {
                break;
            }
            changes.push(pending.change.clone());
            deadline = pending.deadline;
        }
        let batch = BatchId {
            gateway: mqtt.messaging.context.address(),
            incarnation: *retained.incarnation.get_or_init(reactor::random_u64),
            sequence: retained.next_sequence.replace(retained.next_sequence.get() + 1),
        };
        let count = changes.len();
        let results = match call(&mqtt, Action::Store { batch, changes }, deadline).await {
            Response::Stored(results) => results,
            Response::Page(_) | Response::Unavailable => vec![false; count],
        };
        let finished: Vec<_> = retained.pending.borrow_mut().drain(..count).collect();
        // If a callback adds a change to the empty queue, that starts another task.
        has_more = !retained.pending.borrow().is_empty();
        for (change, is_stored) in finished.into_iter().zip(results) {
            (change.done)(is_stored);
        }
        reactor::yield_if_needed().await;
    }
}

/// Repeats a request until the current leader serves it or the deadline passes.
async fn call(mqtt: &Rc<Mqtt>, action: Action, deadline: Instant) -> Response {
    let attempt = async || {
        let shard = &mqtt.messaging.context.shard;
        let leader_epoch = shard.image().topic(MQTT_RETAINED_TOPIC)?.partition(0)?.leader_epoch.0;
        let request = Request { leader_epoch, action: action.clone() };
        rpc::call_leader(&mqtt.messaging.context, (MQTT_RETAINED_TOPIC, 0), request).await
    };
    while reactor::now() < deadline {
        if let Ok(Some(response)) = reactor::timeout(deadline.since(reactor::now()), attempt()).await
            && !matches!(response, Response::Unavailable)
        {
            return response;
        }
        reactor::sleep(RETRY_DELAY).await;
    }
    Response::Unavailable
}

#[cfg(test)]
pub(crate) mod tests {
    use golden::assert_variants;

    use super::*;
    use crate::protocol::tests::{GATEWAY, publication, stamp};

    pub(crate) fn request() -> Request {
        let action =
            Action::Read { vhost: "/".to_owned(), filter: "#".to_owned(), after: Some("a".to_owned()) };
        Request { leader_epoch: 1, action }
    }

    #[test]
    fn messages_keep_their_format() {
        let batch = BatchId { gateway: GATEWAY.address, incarnation: 3, sequence: 4 };
        let change =
            Change { publication: publication(), user: "alice".to_owned(), stamp: Some(Arc::new(stamp())) };
        assert_variants!(
            "retained-action",
            [Action::Store { batch, changes: vec![change] }, request().action]
        );
        let page = Page { publications: vec![publication()], next: Some("a".to_owned()) };
        assert_variants!(
            "retained-response",
            [Response::Stored(vec![true]), Response::Page(page), Response::Unavailable]
        );
    }
}
