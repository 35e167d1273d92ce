//! The state of the front end on one shard, and the calls that it serves.
//!
//! Every shard serves calls, even on a node without a RocketMQ listener. The layout of both enums is part of the peer
//! format.

#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use broker_features::Features;
use broker_server::context::Context;
use broker_server::rpc::{Service, Serving};
use broker_shard::rpc::ServiceId;
use reactor::TcpListener;
use reactor::sync::{Notify, Semaphore};
use rkyv::{Archive, Deserialize, Serialize};

use crate::admin::Admin;
use crate::calls::{self, Calls, Found, Member, Position, Pulled, Queue};
use crate::checks::{self, Checks};
use crate::client::Client;
use crate::groups::{GroupTable, Groups};
use crate::limits::SERVED_CALLS_MAX;
use crate::metrics::{Metrics, RocketMqSnapshot};
use crate::outcome::Outcome;
use crate::pop::{PopLeader, Pops};
use crate::pull::Pulls;
use crate::read::Reads;
use crate::redirects::Redirects;
use crate::send::Sends;
use crate::{append, find, inspect, reply, transactions};

/// The RocketMQ front end of one shard.
pub struct RocketMq {
    pub(crate) context: Rc<Context>,
    pub(crate) features: Rc<Features>,
    pub(crate) metrics: Rc<Metrics>,
    /// The open listeners. A shutdown removes them.
    pub(crate) listeners: RefCell<Vec<Rc<TcpListener>>>,
    /// Whether connections are rejected because the node has lost contact with the cluster.
    pub(crate) is_isolated: Cell<bool>,
    pub(crate) redirects: Rc<Redirects>,
    /// The progress of the node's shutdown. Only the first shard updates it.
    pub(crate) stage: Cell<Stage>,
    pub(crate) stage_changed: Notify,
    /// The open connections, by their ID on this shard.
    pub(crate) clients: RefCell<BTreeMap<u64, Rc<Client>>>,
    pub(crate) data_calls: Rc<Calls>,
    pub(crate) sends: Rc<Sends>,
    pub(crate) pulls: Pulls,
    pub(crate) pops: Pops,
    pub(crate) groups: Rc<Groups>,
    pub(crate) admin: Admin,
    checks: Rc<Checks>,
    reads: Reads,
    pop_leader: PopLeader,
    group_table: Rc<GroupTable>,
    peer_calls: Semaphore,
}

/// The stages of a cluster node's shutdown, in their order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    Serving,
    /// The node waits for its clients to move to other nodes.
    Draining,
    /// The wait has ended.
    Drained,
    /// No client has to move, so the node has skipped the wait.
    Unneeded,
}

impl RocketMq {
    /// Creates the front end of a shard. It serves calls from other shards until it is dropped.
    pub fn start(features: &Rc<Features>) -> Rc<Self> {
        let context = &features.context;
        let (data_calls, group_calls) = (Calls::new(context), Calls::new(context));
        let metrics = Rc::<Metrics>::default();
        let groups = Groups::new(&group_calls, Rc::clone(&context.directory));
        let reads = Reads::new(context);
        let redirects = Redirects::new(context);
        let front_end = Rc::new(Self {
            context: Rc::clone(context),
            features: Rc::clone(features),
            listeners: RefCell::default(),
            is_isolated: Cell::new(false),
            stage: Cell::new(Stage::Serving),
            stage_changed: Notify::new(),
            clients: RefCell::default(),
            sends: Sends::new(context, &data_calls, &group_calls, &groups),
            pulls: Pulls::new(&data_calls, &group_calls, &groups),
            pops: Pops::new(&data_calls),
            pop_leader: PopLeader::new(features, &group_calls, &reads),
            reads,
            admin: Admin::new(&data_calls, &group_calls, &redirects),
            checks: Checks::new(&data_calls, &groups, &metrics),
            group_table: GroupTable::new(context),
            peer_calls: Semaphore::new(SERVED_CALLS_MAX),
            data_calls,
            groups,
            redirects,
            metrics,
        });
        context.services.register::<RocketMqService<true>, _>(&front_end);
        let reading = checks::reader::run(Rc::clone(context), Rc::clone(&front_end.metrics));
        reactor::spawn(reactor::Priority::Latency, "rocketmq-check-reader", reading).detach();
        front_end
    }

    /// Returns the metrics of a shard's front end.
    pub fn snapshot(context: &Context) -> RocketMqSnapshot {
        context.services.get::<Self>().map(|it| RocketMqSnapshot::of(&it.metrics)).unwrap_or_default()
    }

    /// Returns the front end once a queue is not moving. Other nodes call the target of a move before it has the queue.
    async fn after_move(&self, queue: Queue) -> &Self {
        self.context.shard.partition_after_move(queue.id()).await;
        self
    }
}

/// Declares each call once: its type in [`calls`], the value of its response, and its handler.
macro_rules! serve_calls {
    (|$shard:ident, $call:ident| $($name:ident -> $response:ty = $handler:expr;)+) => {
        #[derive(Archive, Serialize, Deserialize)]
        pub(crate) enum Call {
            $($name(Box<calls::$name>),)+
        }

        #[derive(Archive, Serialize, Deserialize)]
        pub(crate) enum Reply {
            $($name(Outcome<$response>),)+
        }

        broker_server::rpc_requests! { RocketMqService<false>:
            $(Call::$name(calls::$name) => Reply::$name(Outcome<$response>),)+
        }

        fn serve($shard: Rc<RocketMq>, call: Call) -> Serving<Reply> {
            match call {
                $(Call::$name(call) => Box::pin(async move {
                    let $call = *call;
                    Some(Reply::$name($handler))
                }),)+
            }
        }
    };
}

serve_calls! { |shard, call|
    Append -> append::Appended = append::serve(&shard.context, call, || ()).await;

    Pull -> Pulled = shard.after_move(call.queue).await.reads.pull(call).await;
    Wake -> () = { shard.pulls.wake(&call); shard.pops.wake(&call); Ok(()) };
    Inspect -> Position = inspect::serve(&shard.after_move(call.queue).await.features, call).await;

    Find -> Vec<Found> = find::serve(&shard.after_move(call.queue).await.features, &shard.reads.remainders, call).await;
    Search -> Vec<calls::Match> = find::search(&shard.after_move(call.queue).await.features, call).await;
    Decide -> bool = transactions::decide(&shard.after_move(call.queue).await.features, call).await;
    FindProducers -> Vec<Option<calls::Claim>> = Ok(shard.checks.find_producers(call).await);
    Check -> () = { shard.checks.check(call).await; Ok(()) };
    FindRequester -> bool = Ok(!shard.groups.requesters.find(&call.0).is_empty());
    PushToRequester -> bool = reply::push(&shard.context, &shard.groups, call).await;

    SyncMembers -> calls::Membership = shard.group_table.sync_members(call).await;
    Changed -> () = { shard.groups.changed(&call); Ok(()) };
    Commit -> () = shard.group_table.commit(call).await;
    Lock -> Vec<Queue> = shard.group_table.lock(call).await;
    Offsets -> Vec<(Queue, i64)> = shard.group_table.offsets(call).await;
    OldestCommit -> Option<i64> = shard.group_table.oldest_commit(call).await;
    Members -> (Vec<Member>, bool) = shard.group_table.members(call).await;
    DeleteGroup -> () = shard.group_table.delete_group(call).await;
    GroupsOf -> Vec<String> = shard.group_table.groups_of(call).await;
    RegisterPop -> (i64, i64) = shard.group_table.register_pop(call).await;
    PublishPositions -> Vec<bool> = shard.group_table.publish_positions(call).await;
    Acquire -> calls::Acquired = shard.pop_leader.acquire(call).await;
    Acknowledge -> () = shard.pop_leader.acknowledge(call).await;
    ChangeLock -> () = shard.pop_leader.change_lock(call).await;
    Cancel -> () = shard.pop_leader.cancel(call).await;

    Redirect -> Option<calls::BrokerAddress> = Ok(shard.redirects.serve(call));
    Locate -> Vec<u32> = Ok(shard.groups.directory.find(&call.0));
}

/// Serves calls from this node, or with `IS_FOR_PEERS`, a limited number of calls from other nodes.
pub(crate) struct RocketMqService<const IS_FOR_PEERS: bool>;

impl<const IS_FOR_PEERS: bool> Service for RocketMqService<IS_FOR_PEERS> {
    type Request = Call;
    type Response = Reply;

    const ID: ServiceId = ServiceId::RocketMq;

    #[inline(never)]
    fn dispatch(context: Rc<Context>, call: Call) -> Option<Serving<Reply>> {
        let shard = context.services.get::<RocketMq>()?;
        if !IS_FOR_PEERS {
            return Some(serve(shard, call));
        }
        let slot = shard.peer_calls.try_acquire(1)?;
        Some(Box::pin(async move {
            let reply = serve(shard, call).await;
            drop(slot);
            reply
        }))
    }
}
