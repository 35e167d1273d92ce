//! The mesh: a bounded channel from each shard to every other shard.
//!
//! A channel delivers calls in the order in which they were sent, so calls from one connection arrive in
//! request order. A full channel makes the sender wait; it never drops calls and never grows. Responses
//! travel on a oneshot channel that the caller creates before sending. A response can therefore always be
//! delivered, and two shards with full channels cannot deadlock.
//!
//! The channels are short, and senders that find one full are queued fairly by client. A single call does not
//! wait behind thousands of calls from another client.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use async_channel::{Receiver, Sender, TrySendError};
use broker_model::ids::ShardId;
use reactor::resource::ClientKey;
use reactor::resource::{FairQueue, QueueTicket};
use reactor::{Priority, SchedulingGroup, sync};

/// One shard's endpoint of a mesh with calls of type `C`, in a form that can be moved to the shard's thread.
#[derive(Debug)]
pub struct MeshEnd<C> {
    shard: ShardId,
    /// The outgoing channels, indexed by target shard. The entry for this shard is closed and never used.
    senders: Vec<Sender<C>>,
    /// One incoming channel for each other shard.
    receivers: Vec<Receiver<C>>,
}

/// A shard's mesh endpoint on its own thread, with fair queuing in front of the outgoing channels.
pub struct Mesh<C> {
    end: MeshEnd<C>,
    /// The calls that are waiting for channel capacity, indexed by target shard.
    backlogs: Vec<Rc<Backlog<C>>>,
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

/// Creates a full mesh over `shards` shards, with channels that hold `capacity` calls each. Returns the
/// endpoints in shard order.
pub fn mesh<C: Send>(shards: u32, capacity: usize) -> Vec<MeshEnd<C>> {
    let mut ends: Vec<MeshEnd<C>> = (0..shards)
        .map(|index| MeshEnd { shard: ShardId(index), senders: Vec::new(), receivers: Vec::new() })
        .collect();
    for sender in 0..shards as usize {
        for receiver in 0..shards as usize {
            let (tx, rx) = async_channel::bounded(capacity);
            ends[sender].senders.push(tx);
            if sender != receiver {
                ends[receiver].receivers.push(rx);
            }
        }
    }
    ends
}

impl<C: Send + 'static> Mesh<C> {
    /// Creates the mesh handle for an endpoint. Must be called on the thread of the endpoint's shard.
    pub fn new(MeshEnd { shard, senders, receivers }: &MeshEnd<C>) -> Mesh<C> {
        let backlog = |_| Rc::new(Backlog { queue: RefCell::default(), is_draining: Cell::new(false) });
        let backlogs = senders.iter().map(backlog).collect();
        Mesh {
            end: MeshEnd { shard: *shard, senders: senders.clone(), receivers: receivers.clone() },
            backlogs,
        }
    }

    /// Returns the shard that owns this endpoint.
    pub fn local_shard(&self) -> ShardId {
        self.end.shard
    }

    /// Returns the number of shards in the mesh.
    pub fn shards(&self) -> u32 {
        self.end.senders.len() as u32
    }

    /// Queues `call` for `target`, waiting while the channel is full.
    pub async fn send(&self, target: ShardId, mut call: C) -> Result<(), ShardGone> {
        assert_ne!(target, self.end.shard, "a shard must not call itself over the mesh");
        let (channel, backlog) = (&self.end.senders[target.0 as usize], &self.backlogs[target.0 as usize]);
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

    /// Returns the incoming channels, one for each other shard. Each should be served by its own task.
    pub fn incoming(&self) -> &[Receiver<C>] {
        &self.end.receivers
    }

    /// Stops accepting calls. Senders get [`ShardGone`].
    pub fn close(&self) {
        for receiver in &self.end.receivers {
            receiver.close();
        }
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

    #[test]
    fn mesh_connects_each_shard_to_all_others() {
        let ends = mesh::<u32>(3, 4);
        for end in ends.iter().map(Mesh::new) {
            assert_eq!(end.shards(), 3);
            assert_eq!(end.incoming().len(), 2);
        }
        ends[0].senders[2].try_send(7).expect("channel has capacity");
        let got: Vec<u32> = ends[2].receivers.iter().filter_map(|r| r.try_recv().ok()).collect();
        assert_eq!(got, vec![7]);
    }

    #[test]
    fn channel_is_bounded() {
        let ends = mesh::<u32>(2, 2);
        ends[0].senders[1].try_send(1).expect("channel has capacity");
        ends[0].senders[1].try_send(2).expect("channel has capacity");
        assert!(ends[0].senders[1].try_send(3).is_err());
    }

    #[test]
    fn backlog_is_drained_fairly_between_clients() {
        let test = || async {
            let ends = mesh::<u16>(2, 2);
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
            let mut before = 0;
            while ends[1].receivers[0].recv().await != Ok(2) {
                before += 1;
            }
            assert!(before <= 4, "{before} of {backlog_len}");
        };
        reactor::Builder::new("test").run(test).unwrap();
    }
}
