//! The mesh: a bounded queue from each shard to each other shard.
//!
//! A lane carries calls of one kind in the order in which they were sent, so what a connection sends to another
//! shard arrives in the connection's order. A full lane makes the sender wait; it never drops and never grows.
//! Answers travel on a one-shot slot that the caller made before it sent the call, so an answer always has a
//! place to go and two full shards cannot wait for each other.
//!
//! Lanes are short, and before a full one clients take turns: one call does not wait for thousands of somebody else.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use async_channel::{Receiver, Sender, TrySendError};
use reactor::{Priority, Share, sync};
use storage::Origin;
use storage::fair_line::{FairLine, Place};

use crate::ids::ShardId;

/// One shard's end of a mesh whose calls are of type `C`, on its way to the shard's thread.
#[derive(Debug)]
pub struct MeshEnd<C> {
    me: ShardId,
    /// By target shard; the slot of this shard is closed and never used.
    to: Vec<Sender<C>>,
    /// One queue per other shard.
    from: Vec<Receiver<C>>,
}

/// The same as its shard uses it.
pub struct Mesh<C> {
    end: MeshEnd<C>,
    /// By target shard.
    backlogs: Vec<Rc<Backlog<C>>>,
}

/// Calls that wait for room in a lane, each as long as its sender does.
struct Backlog<C> {
    line: RefCell<FairLine<(C, sync::Sender<()>)>>,
    /// A task brings them there.
    is_moved: Cell<bool>,
}

/// A place in a backlog, left when dropped.
struct Waiting<'a, C>(&'a Backlog<C>, Place);

/// The other shard has stopped and takes no calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardGone;

/// Ends of a full mesh over `shards` shards, by shard, with `capacity` calls per direction.
pub fn mesh<C: Send>(shards: u32, capacity: usize) -> Vec<MeshEnd<C>> {
    let mut ends: Vec<MeshEnd<C>> =
        (0..shards).map(|me| MeshEnd { me: ShardId(me), to: Vec::new(), from: Vec::new() }).collect();
    for sender in 0..shards as usize {
        for receiver in 0..shards as usize {
            let (tx, rx) = async_channel::bounded(capacity);
            ends[sender].to.push(tx);
            if sender != receiver {
                ends[receiver].from.push(rx);
            }
        }
    }
    ends
}

impl<C: Send + 'static> Mesh<C> {
    /// On the thread of the end's shard.
    pub fn new(MeshEnd { me, to, from }: &MeshEnd<C>) -> Mesh<C> {
        let backlog = |_| Rc::new(Backlog { line: RefCell::default(), is_moved: Cell::new(false) });
        let backlogs = to.iter().map(backlog).collect();
        Mesh { end: MeshEnd { me: *me, to: to.clone(), from: from.clone() }, backlogs }
    }

    /// This end's shard.
    pub fn me(&self) -> ShardId {
        self.end.me
    }

    /// How many shards the mesh joins.
    pub fn shards(&self) -> u32 {
        self.end.to.len() as u32
    }

    /// Queues `call` for `target`, waiting while the lane is full.
    pub async fn send(&self, target: ShardId, mut call: C) -> Result<(), ShardGone> {
        assert_ne!(target, self.end.me, "a shard does not call itself over the mesh");
        let (lane, backlog) = (&self.end.to[target.0 as usize], &self.backlogs[target.0 as usize]);
        if !backlog.is_moved.get() {
            call = match lane.try_send(call) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Closed(_)) => return Err(ShardGone),
                Err(TrySendError::Full(call)) => call,
            };
        }
        let (notify, queued) = sync::oneshot();
        let _waiting = Waiting(backlog, backlog.line.borrow_mut().add(Origin::of_task(), 0, (call, notify)));
        if !backlog.is_moved.replace(true) {
            // For the broker: a client that has much to do would keep others waiting.
            let moving = backlog.clone().move_into(lane.clone());
            reactor::spawn_for(Share::OWN, Priority::Latency, "mesh-backlog", moving).detach();
        }
        queued.await.map_err(|_| ShardGone)
    }

    /// Queues on which calls of the other shards arrive, one per shard. Each is served by a task of its own.
    pub fn incoming(&self) -> &[Receiver<C>] {
        &self.end.from
    }

    /// Takes no further calls: senders see [`ShardGone`].
    pub fn close(&self) {
        for receiver in &self.end.from {
            receiver.close();
        }
    }
}

impl<C> Backlog<C> {
    async fn move_into(self: Rc<Self>, lane: Sender<C>) {
        while let Some((call, notify)) = self.next() {
            if lane.send(call).await.is_ok() {
                // Who has left needs to know nothing.
                let _ = notify.send(());
            }
            reactor::give_way().await;
        }
        self.is_moved.set(false);
    }

    fn next(&self) -> Option<(C, sync::Sender<()>)> {
        let mut line = self.line.borrow_mut();
        let (mut place, next) = line.take_next()?;
        line.count_work(&mut place, 1);
        Some(next)
    }
}

impl<C> Drop for Waiting<'_, C> {
    fn drop(&mut self) {
        let call = self.0.line.borrow_mut().remove(self.1);
        drop(call);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_shard_reaches_every_other_and_only_them() {
        let ends = mesh::<u32>(3, 4);
        for end in ends.iter().map(Mesh::new) {
            assert_eq!(end.shards(), 3);
            assert_eq!(end.incoming().len(), 2);
        }
        ends[0].to[2].try_send(7).expect("room");
        let got: Vec<u32> = ends[2].from.iter().filter_map(|r| r.try_recv().ok()).collect();
        assert_eq!(got, vec![7]);
    }

    #[test]
    fn a_lane_is_bounded() {
        let ends = mesh::<u32>(2, 2);
        ends[0].to[1].try_send(1).expect("room");
        ends[0].to[1].try_send(2).expect("room");
        assert!(ends[0].to[1].try_send(3).is_err());
    }

    #[test]
    fn before_a_full_lane_one_client_does_not_wait_for_all_calls_of_another() {
        let test = || async {
            let ends = mesh::<u16>(2, 2);
            let lane = Rc::new(Mesh::new(&ends[0]));
            let (crowd, asked) = (200, Rc::new(std::cell::Cell::new(0)));
            for (number, address) in std::iter::repeat_n(1, crowd).chain([2]).enumerate() {
                let (lane, has_asked) = (lane.clone(), asked.clone());
                let call = async move {
                    has_asked.set(number + 1);
                    lane.send(ShardId(1), address).await.unwrap();
                };
                let share = Share::of_client(address, 1);
                reactor::spawn_for(share, Priority::Latency, "call", call).detach();
                while asked.get() <= number {
                    reactor::yield_now().await;
                }
            }
            let mut before = 0;
            while ends[1].from[0].recv().await != Ok(2) {
                before += 1;
            }
            assert!(before <= 4, "{before} of {crowd}");
        };
        reactor::Builder::new("test").run(test).unwrap();
    }
}
