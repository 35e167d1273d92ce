//! Temporary queues and their bindings, which every shard of the cluster knows although they are not in the metadata
//! log.
//!
//! They are soft state. Each node owns a table of the queues that it has declared, and the table is lost with the node.
//! A change succeeds once all shards of all live nodes have it, so a later publish through any node finds it.
//!
//! | module | purpose |
//! |---|---|
//! | `item` | the entries of a table |
//! | `table` | replicates the tables, without I/O |
//! | `merge` | merges them into one snapshot, and decides between claims to the same name |
//! | `registry` | runs both on the first shard of each node, and follows the metadata |
//! | `declarers` | the users that are charged for the messages of queues |
//! | [`reply`] | direct reply-to, which needs no table |

mod declarers;
#[cfg(test)]
mod format_tests;
mod item;
mod merge;
mod registry;
pub mod reply;
mod table;
#[cfg(test)]
mod tests;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use arc_swap::ArcSwap;
use broker_config::ids::{ShardAddress, ShardId};
use broker_ledger::{Budget, Report};
use broker_metadata::messaging::bindings::Binding;
use broker_metadata::messaging::queue::{QueueDefinition, QueueStorage};
use broker_server::node_wide::NodeWide;
use broker_server::rpc;
use reactor::sync::Notify;
use rkyv::{Archive, Deserialize, Serialize};
use wire::amqp::{Exception, ReplyCode};

use self::item::{Item, QueueId};
pub(crate) use self::merge::TemporaryQueues;
use self::registry::Registry;
use crate::Messaging;
use crate::limits::{TEMPORARY_CHANGE_TIMEOUT, TEMPORARY_RETRY_DELAYS};

/// The shard that owns the tables of its node.
const REGISTRY_SHARD: ShardId = ShardId(0);

/// One shard's knowledge of temporary queues.
#[derive(Default)]
pub(crate) struct Directory {
    /// The snapshot that all shards of the node read, and that its registry replaces.
    pub(crate) queues: Arc<ArcSwap<TemporaryQueues>>,
    /// Notified after `queues` is replaced: at once if a queue of this shard has changed, and otherwise within
    /// [`TEMPORARY_NOTICE_INTERVAL`](crate::limits::TEMPORARY_NOTICE_INTERVAL).
    pub(crate) changed: Notify,
    pub(crate) declarers: RefCell<declarers::Declarers>,
    status: Cell<Status>,
    status_changed: Notify,
    /// The open connections of this shard that have declared an exclusive queue.
    owners: RefCell<BTreeSet<u64>>,
    replies: reply::Replies,
    /// Exists only on [`REGISTRY_SHARD`].
    registry: OnceCell<Rc<Registry>>,
}

/// A node's contact with its cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Status {
    /// Whether the node has fetched the tables of all live nodes since it started or was last disconnected.
    is_synchronized: bool,
    /// Whether the node is fenced or isolated.
    is_disconnected: bool,
    /// How often the node has dropped its table.
    disconnections: u64,
}

/// The requests that this module serves.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) enum Request {
    Fetch(table::Process),
    Update(table::Update),
    Edit(Edit),
    Replies(Vec<reply::Reply>),
    HasReplyAddress(reply::Recipient),
    /// Asks any shard for the size of its overflow files.
    Overflow,
}

/// A change to an existing queue, for the node that owns it.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) enum Edit {
    Delete(QueueId),
    /// A binding, and the name of its queue.
    Bind(Arc<Item>, String),
    Unbind(Arc<Item>),
}

/// The response to a [`Request`].
#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) enum Response {
    Done,
    /// The request cannot be served at the moment, or its reply address does not exist.
    Unavailable,
    /// The code and the reason of an [`Exception`].
    Failed(u16, String),
    Table(table::FullTable),
    Acknowledged(table::Acknowledgement),
    /// Bytes by virtual host.
    Overflow(Vec<(String, u64)>),
}

/// Creates a queue on this shard, and waits until every live node knows it. Returns the new queue, or the
/// queue of a concurrent declaration that took the name first.
pub(crate) async fn create(
    messaging: &Rc<Messaging>,
    queue: QueueDefinition,
) -> Result<Arc<QueueDefinition>, Exception> {
    let QueueStorage::Temporary { shard, owner, .. } = queue.storage else {
        unreachable!("a stored queue is created by the controller")
    };
    messaging.temporary.owners.borrow_mut().extend(owner);
    let item = Item::queue(&queue, shard, owner);
    // A queue can also be declared through the management API, which does not wait for this.
    reactor::timeout(TEMPORARY_CHANGE_TIMEOUT, synchronized(messaging)).await.map_err(|_| timed_out())?;
    let create = move |first: Rc<Messaging>| async move { Registry::get(&first).create(item).await };
    messaging.on_shard(REGISTRY_SHARD, create).await.unwrap_or_else(|| Err(timed_out()))
}

/// Deletes a temporary queue of any node, with its bindings and the auto-delete exchanges that this leaves unused.
pub(crate) async fn delete(messaging: &Rc<Messaging>, queue: &QueueDefinition) -> Result<(), Exception> {
    edit(messaging, queue, Edit::Delete(queue.id.0)).await
}

/// Adds a valid binding to a temporary queue of any node, and waits until every live node knows it.
pub(crate) async fn bind(
    messaging: &Rc<Messaging>,
    queue: &QueueDefinition,
    binding: Binding,
) -> Result<(), Exception> {
    let kind = messaging.topology().exchange(&queue.vhost, &binding.source).map(|exchange| exchange.kind);
    let kind = kind.ok_or_else(|| not_found("exchange", &binding.source, &queue.vhost))?;
    edit(messaging, queue, Edit::Bind(Item::binding(queue, binding, kind), queue.name.to_string())).await
}

/// Removes a binding to a temporary queue of any node.
pub(crate) async fn unbind(
    messaging: &Rc<Messaging>,
    queue: &QueueDefinition,
    binding: Binding,
) -> Result<(), Exception> {
    let kind = messaging.topology().exchange(&queue.vhost, &binding.source).map(|exchange| exchange.kind);
    let Some(kind) = kind else { return Ok(()) };
    edit(messaging, queue, Edit::Unbind(Item::binding(queue, binding, kind))).await
}

/// Deletes the exclusive queues of a connection of this shard.
pub async fn connection_closed(messaging: &Rc<Messaging>, connection: u64) {
    if messaging.temporary.owners.borrow_mut().remove(&connection) {
        let shard = messaging.context.shard.index;
        let close = move |first: Rc<Messaging>| async move {
            Registry::get(&first).close_connection(shard, connection).await;
        };
        messaging.on_shard(REGISTRY_SHARD, close).await;
    }
}

/// Waits until this node has the temporary queues of all live nodes. No connection may be opened until then.
pub async fn synchronized(messaging: &Messaging) {
    let directory = &messaging.temporary;
    if !directory.status.get().is_synchronized {
        messaging.on_shard(REGISTRY_SHARD, |first| async move { drop(Registry::get(&first)) }).await;
    }
    while !directory.status.get().is_synchronized {
        directory.status_changed.notified().await;
    }
}

/// Waits until this node has lost contact with the cluster and dropped its temporary queues. Its connections must
/// then be closed, so that their clients reconnect and declare the queues again.
pub async fn disconnected(messaging: &Messaging) {
    let directory = &messaging.temporary;
    let disconnections = directory.status.get().disconnections;
    while directory.status.get().is_connected_since(disconnections) {
        directory.status_changed.notified().await;
    }
}

/// Returns the memory of the definitions of temporary queues, which the first shard holds for its node.
pub fn memory_report(messaging: &Messaging) -> Report {
    let (budget, registry) = (Budget::MessagingDefinitions, messaging.temporary.registry.get());
    let used_bytes = registry.map_or(0, |registry| registry.memory_bytes());
    Report { budget, used_bytes, limit_bytes: messaging.context.shard.ledger.limit(budget) }
}

pub(crate) async fn serve(messaging: Rc<Messaging>, request: Request) -> Response {
    match request {
        Request::Replies(replies) => reply::deliver(&messaging, replies).await,
        Request::HasReplyAddress(recipient) => reply::serve_lookup(&messaging, &recipient),
        Request::Overflow => Response::Overflow(messaging.temporary_stores.overflow_by_vhost()),
        _ if messaging.context.shard.index != REGISTRY_SHARD => Response::Unavailable,
        Request::Fetch(from) => Registry::get(&messaging).serve_fetch(from),
        Request::Update(update) => Registry::get(&messaging).serve_update(update).await,
        Request::Edit(edit) => match Registry::get(&messaging).edit(edit).await {
            Ok(()) => Response::Done,
            // The caller's node is still in contact, and will see the queue disappear.
            Err(Exception { code: ReplyCode::ConnectionForced, .. }) => Response::Unavailable,
            Err(Exception { code, reason }) => Response::Failed(code as u16, reason),
        },
    }
}

/// The temporary queues of the cluster at one moment, for use on any thread.
pub struct Snapshot(Arc<TemporaryQueues>);

impl Snapshot {
    /// Returns the queues that a node knows now.
    pub fn of(node: &NodeWide) -> Self {
        Self(node.get::<ArcSwap<TemporaryQueues>>().load_full())
    }

    /// Returns the queues of one virtual host.
    pub fn queues<'a>(&'a self, vhost: &'a str) -> impl Iterator<Item = &'a Arc<QueueDefinition>> {
        self.0.queues(vhost)
    }
}

impl Directory {
    pub(crate) fn new(node: &NodeWide) -> Self {
        Self { queues: node.get(), ..Self::default() }
    }

    /// Wakes the tasks that follow the snapshot or the status.
    fn notify(&self, status: Status) {
        self.changed.notify_all();
        if self.status.replace(status) != status {
            self.status_changed.notify_all();
        }
    }
}

impl Status {
    /// Returns whether the node has stayed in contact since its count of disconnections had this value.
    fn is_connected_since(self, disconnections: u64) -> bool {
        !self.is_disconnected && self.disconnections == disconnections
    }
}

/// Sends a change to the node that owns `queue`, and repeats it until that node responds or the queue is gone.
async fn edit(messaging: &Rc<Messaging>, queue: &QueueDefinition, edit: Edit) -> Result<(), Exception> {
    let QueueStorage::Temporary { node, .. } = queue.storage else {
        unreachable!("a stored queue is changed by the controller")
    };
    let attempts = async {
        loop {
            let registry = ShardAddress::new(node, REGISTRY_SHARD);
            match rpc::call(&messaging.context, registry, Request::Edit(edit.clone())).await {
                Some(Response::Done) => return Ok(()),
                Some(Response::Failed(code, reason)) => {
                    return Err(ReplyCode::from_code(code)
                        .unwrap_or(ReplyCode::InternalError)
                        .because(reason));
                }
                _ if messaging.topology().queue_by_id(&queue.id).is_some() => {
                    reactor::sleep(*TEMPORARY_RETRY_DELAYS.end()).await;
                }
                _ if matches!(edit, Edit::Bind(..)) => {
                    return Err(not_found("queue", &queue.name, &queue.vhost));
                }
                _ => return Ok(()),
            }
        }
    };
    reactor::timeout(TEMPORARY_CHANGE_TIMEOUT, attempts).await.unwrap_or_else(|_| Err(timed_out()))
}

fn not_found(kind: &str, name: &str, vhost: &str) -> Exception {
    ReplyCode::NotFound.because(format!("no {kind} '{name}' in vhost '{vhost}'"))
}

fn timed_out() -> Exception {
    ReplyCode::InternalError
        .because("timed out while waiting for all nodes to confirm a change to a temporary queue")
}
