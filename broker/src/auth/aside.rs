//! Signatures and hashes of passwords take up to milliseconds, and strangers order them. So side threads make them, a few at a time for each
//! shard, and clients take turns by their addresses: a storm of logins waits for itself.

use std::io;
use std::rc::Rc;

use futures_channel::oneshot;
use reactor::{Priority, SideThread};
use storage::Origin;
use storage::fair_turns::FairTurns;

use crate::ids::ShardId;
use crate::limits::{ASIDE_CALLS_A_SHARD, ASIDE_CALLS_MAX, SHARDS_A_LOGIN_THREAD};

/// Each is started by its first call.
static OF_CLIENTS: [SideThread; 16] = [const { SideThread::new("logins", ASIDE_CALLS_MAX) }; 16];
static OF_NODES: SideThread = SideThread::new("peer-logins", ASIDE_CALLS_MAX);

/// A reactor's way to its thread.
pub struct Aside {
    thread: &'static SideThread,
    turns: Rc<FairTurns>,
}

impl Aside {
    /// For the clients of a shard.
    pub fn of_shard(shard: ShardId) -> Self {
        let thread = &OF_CLIENTS[shard.index() / SHARDS_A_LOGIN_THREAD % OF_CLIENTS.len()];
        Self { thread, turns: FairTurns::new(ASIDE_CALLS_A_SHARD) }
    }

    /// For the reactor that knows the other nodes.
    pub fn of_nodes() -> Self {
        Self { thread: &OF_NODES, turns: FairTurns::new(ASIDE_CALLS_A_SHARD) }
    }

    /// In the turn of the client for which this task works.
    ///
    /// # Errors
    /// There is no thread.
    pub async fn call<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        let (turn, thread) = (self.turns.take(Origin::of_task()).await, self.thread);
        let (done, outcome) = oneshot::channel();
        // The thread goes on when the caller has gone, and so does his turn.
        let call = async move {
            let _ = done.send(thread.call(move || Ok(work())).await);
            drop(turn);
        };
        reactor::spawn_as(reactor::standing(), Priority::Latency, "aside", call).detach();
        outcome.await.map_err(io::Error::other)?
    }
}
