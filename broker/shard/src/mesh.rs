//! The mesh: a bounded channel from each shard to every other shard.
//!
//! A channel delivers calls in the order in which they were sent, so calls from one connection arrive in
//! request order. A full channel makes the sender wait; it never drops calls and never grows. Responses
//! travel on a oneshot channel that the caller creates before sending. A response can therefore always be
//! delivered, and two shards with full channels cannot deadlock.
//!
//! The channels are short, and senders that find one full are queued fairly by client. A single call does not
//! wait behind thousands of calls from another client.
//!
//! In a [`pairwise`] mesh, a target that is slow to serve one sender delays no other. It has shards² possible channels,
//! so a sender creates its channel with its first call. In a [`shared`] mesh, all senders use one channel per target.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use async_channel::{Receiver, Sender, TrySendError};
use broker_config::ids::ShardId;
use reactor::resource::ClientKey;
use reactor::resource::{FairQueue, QueueTicket};
use reactor::{Priority, SchedulingGroup, sync};

/// One shard's endpoint of a mesh with calls of type `C`, in a form that can be moved to the shard's thread.
#[derive(Debug)]
pub struct MeshEnd<C> {
    shard: ShardId,
    /// Indexed by target shard.
    connectors: Arc<[Connector<C>]>,
    /// The new channels from other shards.
    acceptor: Receiver<Receiver<C>>,
}

/// Gives a sender its channel to one target.
#[derive(Debug)]
enum Connector<C> {
    /// Creates a channel for `capacity` calls, and hands its receiver to the target.
    Pairwise { acceptor: Sender<Receiver<C>>, capacity: usize },
    /// The channel of all senders.
    Shared(Sender<C>),
}

/// A shard's mesh endpoint on its own thread, with fair queuing in front of the outgoing channels.
pub struct Mesh<C> {
    end: MeshEnd<C>,
    /// The outgoing channels, indexed by target shard.
    outgoing: Vec<OnceCell<Outgoing<C>>>,
    /// The incoming channels that have been accepted.
    incoming: RefCell<Vec<Receiver<C>>>,
}

struct Outgoing<C> {
    channel: Sender<C>,
    backlog: Rc<Backlog<C>>,
}

/// Calls that are waiting for capacity in one channel. A call is removed if its sender is canceled.
struct Backlog<C> {
    queue: RefCell<FairQueue<(C, sync::Sender<()>)>>,
    /// Whether a task is currently moving calls into the channel.
    is_draining: Cell<bool>,
}

/// Removes a call from its backlog when dropped.
struct BacklogEntry<'a, C>(&'a Backlog<C>, QueueTicket);

/// The error returned when the target shard has stopped and accepts no more calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardGone;

/// Creates a mesh with a channel for each pair of shards, which holds `capacity` calls. Returns the endpoints in shard
/// order.
pub fn pairwise<C: Send>(shards: u32, capacity: usize) -> Vec<MeshEnd<C>> {
    create(shards, |acceptor| Connector::Pairwise { acceptor, capacity })
}

/// Like [`pairwise`], with one channel for each target.
pub fn shared<C: Send>(shards: u32, capacity: usize) -> Vec<MeshEnd<C>> {
    create(shards, |acceptor| {
        let (channel, receiver) = async_channel::bounded(capacity);
        assert!(acceptor.try_send(receiver).is_ok(), "a new acceptor has room");
        Connector::Shared(channel)
    })
}

fn create<C>(shards: u32, connector: impl Fn(Sender<Receiver<C>>) -> Connector<C>) -> Vec<MeshEnd<C>> {
    // Each shard connects only once, and a bounded channel would reserve room for all of them.
    let (senders, acceptors): (Vec<_>, Vec<_>) = (0..shards).map(|_| async_channel::unbounded()).unzip();
    let connectors: Arc<[_]> = senders.into_iter().map(connector).collect();
    let end =
        |(index, acceptor)| MeshEnd { shard: ShardId(index), connectors: Arc::clone(&connectors), acceptor };
    (0..shards).zip(acceptors).map(end).collect()
}

impl<C: Send + 'static> Mesh<C> {
    /// Creates the mesh handle for an endpoint. Must be called on the thread of the endpoint's shard.
    pub fn new(end: &MeshEnd<C>) -> Mesh<C> {
        Mesh {
            end: MeshEnd { connectors: Arc::clone(&end.connectors), acceptor: end.acceptor.clone(), ..*end },
            outgoing: end.connectors.iter().map(|_| OnceCell::new()).collect(),
            incoming: RefCell::default(),
        }
    }

    /// Returns the shard that owns this endpoint.
    pub fn local_shard(&self) -> ShardId {
        self.end.shard
    }

    /// Returns the number of shards in the mesh.
    pub fn shards(&self) -> u32 {
        self.outgoing.len() as u32
    }

    /// Queues `call` for `target`, waiting while the channel is full.
    pub async fn send(&self, target: ShardId, mut call: C) -> Result<(), ShardGone> {
        assert_ne!(target, self.end.shard, "a shard must not call itself over the mesh");
        let Outgoing { channel, backlog } =
            self.outgoing[target.index()].get_or_init(|| self.connect(target));
        if !backlog.is_draining.get() {
            call = match channel.try_send(call) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Closed(_)) => return Err(ShardGone),
                Err(TrySendError::Full(call)) => call,
            };
        }
        let (notify, queued) = sync::oneshot();
        let _waiting =
            BacklogEntry(backlog, backlog.queue.borrow_mut().push(ClientKey::current(), 0, (call, notify)));
        if !backlog.is_draining.replace(true) {
            // Run in the broker's own scheduling group. In a busy client's group, the task would delay the
            // calls of other clients.
            let drain = backlog.clone().drain_into(channel.clone());
            reactor::spawn_in_group(SchedulingGroup::SYSTEM, Priority::Latency, "mesh-backlog", drain)
                .detach();
        }
        queued.await.map_err(|_| ShardGone)
    }

    /// Waits for the next incoming channel, which should be served by its own task. Returns `None` if no more can come.
    pub async fn accept(&self) -> Option<Receiver<C>> {
        let calls = self.end.acceptor.recv().await.ok()?;
        self.incoming.borrow_mut().push(calls.clone());
        Some(calls)
    }

    /// Returns the number of calls that wait in the incoming channels.
    pub fn queued_calls(&self) -> usize {
        self.incoming.borrow().iter().map(Receiver::len).sum()
    }

    fn connect(&self, target: ShardId) -> Outgoing<C> {
        let channel = match &self.end.connectors[target.index()] {
            Connector::Shared(channel) => channel.clone(),
            Connector::Pairwise { acceptor, capacity } => {
                let (channel, receiver) = async_channel::bounded(*capacity);
                // If the target has stopped, the receiver is dropped, which closes the channel.
                let _ = acceptor.try_send(receiver);
                channel
            }
        };
        Outgoing {
            channel,
            backlog: Rc::new(Backlog { queue: RefCell::default(), is_draining: Cell::new(false) }),
        }
    }
}

impl<C> Drop for Mesh<C> {
    /// Closes the channels that were never accepted, so that their senders get [`ShardGone`] too.
    fn drop(&mut self) {
        self.end.acceptor.close();
        while self.end.acceptor.try_recv().is_ok() {}
    }
}

impl<C> Backlog<C> {
    async fn drain_into(self: Rc<Self>, channel: Sender<C>) {
        while let Some((call, notify)) = self.next() {
            if channel.send(call).await.is_ok() {
                // The sender may have been canceled.
                let _ = notify.send(());
            }
            reactor::yield_if_needed().await;
        }
        self.is_draining.set(false);
    }

    fn next(&self) -> Option<(C, sync::Sender<()>)> {
        let mut queue = self.queue.borrow_mut();
        let (mut position, next) = queue.pop()?;
        queue.charge(&mut position, 1);
        Some(next)
    }
}

impl<C> Drop for BacklogEntry<'_, C> {
    fn drop(&mut self) {
        let call = self.0.queue.borrow_mut().remove(self.1);
        drop(call);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run<Fut: Future<Output = ()> + 'static>(shards: u32, test: impl FnOnce(Vec<Mesh<u32>>) -> Fut) {
        reactor::Builder::new("test")
            .run(|| test(pairwise(shards, 2).iter().map(Mesh::new).collect()))
            .unwrap();
    }

    #[test]
    fn channel_is_created_by_its_first_call() {
        run(3, |ends| async move {
            for (from, call) in [(0, 7), (1, 8), (0, 9)] {
                ends[from].send(ShardId(2), call).await.unwrap();
            }
            assert_eq!([0, 1, 2].map(|shard| ends[shard].end.acceptor.len()), [0, 0, 2]);
            let (first, second) = (ends[2].accept().await.unwrap(), ends[2].accept().await.unwrap());
            assert_eq!(ends[2].queued_calls(), 3);
            assert_eq!([&first, &first, &second].map(|calls| calls.try_recv().unwrap()), [7, 9, 8]);
        });
    }

    #[test]
    fn shared_mesh_has_one_channel_per_target() {
        let test = || async {
            let mut ends: Vec<Mesh<u32>> = shared(3, 4).iter().map(Mesh::new).collect();
            for (from, call) in [(0, 7), (1, 8), (0, 9)] {
                ends[from].send(ShardId(2), call).await.unwrap();
            }
            let calls = ends[2].accept().await.unwrap();
            assert!(ends[2].accept().await.is_none());
            assert_eq!([(); 3].map(|()| calls.try_recv().unwrap()), [7, 8, 9]);
            drop((calls, ends.pop()));
            assert_eq!(ends[0].send(ShardId(2), 1).await, Err(ShardGone));
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn channel_is_bounded() {
        run(2, |ends| async move {
            ends[0].send(ShardId(1), 1).await.unwrap();
            assert_eq!(ends[1].accept().await.unwrap().capacity(), Some(2));
        });
    }

    #[test]
    fn calls_to_a_stopped_shard_fail() {
        run(3, |mut ends| async move {
            ends[0].send(ShardId(2), 1).await.unwrap();
            ends.pop();
            for end in &ends {
                assert_eq!(end.send(ShardId(2), 2).await, Err(ShardGone));
            }
        });
    }

    #[test]
    fn backlog_is_drained_fairly_between_clients() {
        let test = || async {
            let ends = pairwise::<u16>(2, 2);
            let sender = Rc::new(Mesh::new(&ends[0]));
            let (backlog_len, started) = (200, Rc::new(std::cell::Cell::new(0)));
            for (number, address) in std::iter::repeat_n(1, backlog_len).chain([2]).enumerate() {
                let (sender, task_started) = (sender.clone(), started.clone());
                let call = async move {
                    task_started.set(number + 1);
                    sender.send(ShardId(1), address).await.unwrap();
                };
                let share = SchedulingGroup::for_client(address, 1);
                reactor::spawn_in_group(share, Priority::Latency, "call", call).detach();
                while started.get() <= number {
                    reactor::yield_now().await;
                }
            }
            let receiver = Mesh::new(&ends[1]);
            let calls = receiver.accept().await.unwrap();
            let mut before = 0;
            while calls.recv().await != Ok(2) {
                before += 1;
            }
            assert!(before <= 4, "{before} of {backlog_len}");
        };
        reactor::Builder::new("test").run(test).unwrap();
    }
}
