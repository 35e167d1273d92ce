//! Large sends and receives, a few of which a shard begins in a turn.
//!
//! The kernel copies on this thread, when it is told to send or receive and the socket is ready. A crowd of clients that send
//! or ask for much would make one turn as long as all their copies; with this it is as long as a few, and clients that send
//! and ask for little do not wait for the others.
//!
//! Clients take turns, by the bytes that they send and receive, however many connections they have ([`FairLine`]). A place is
//! had for one turn of the reactor, and the next turn has as many, whatever has become of those who had them: nobody keeps one
//! by a socket that is not ready, or by having so much to do that his task is not polled again for long.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;

use bytes::Bytes;
use reactor::metrics::Level;
use reactor::sync::{Sender, oneshot};
use reactor::{PoolBuffer, Priority};
use storage::Origin;
use storage::fair_line::FairLine;

use super::requests::Share;
use crate::limits;
use crate::transport::Transport;

/// The places of a shard, of sends or of receives.
#[derive(Default)]
pub struct Places {
    /// The turn of the reactor that is counted,
    turn: Cell<u64>,
    /// how many have begun in it, and how many in the one before.
    begun: Cell<usize>,
    begun_before: Cell<usize>,
    /// Those who wait for a later one.
    line: RefCell<FairLine<Waiter>>,
    /// Receives that the kernel goes on with by itself when their clients send.
    awaited: Level,
}

struct Waiter {
    bytes: usize,
    call: Sender<()>,
}

impl Places {
    /// Bytes of the next step of something large: few when others are at it too, so that they take turns.
    pub fn step(&self) -> usize {
        // One of the turn before may have been this one's own.
        let alone = self.begun() == 0 && self.begun_before.get() <= 1 && self.line.borrow().is_empty();
        if alone { limits::STEP_BYTES_ALONE } else { limits::STEP_BYTES }
    }

    /// Waits until the client for which this task works may begin to send or receive up to so many bytes. It should then do so at
    /// once.
    pub async fn begin(self: &Rc<Self>, bytes: usize) {
        if bytes < limits::BULK_BYTES || self.begin_now() {
            return;
        }
        let (call, called) = oneshot();
        let is_first = self.line.borrow().is_empty();
        self.line.borrow_mut().add(Origin::of_task(), 0, Waiter { bytes, call });
        if is_first {
            // For the broker: a client that has much to do would keep the places of others.
            let give = self.clone().give();
            reactor::spawn_for(reactor::Share::OWN, Priority::Latency, "bulk-places", give).detach();
        }
        // An error says that the shard ends.
        let _ = called.await;
    }

    fn begin_now(&self) -> bool {
        let begun = self.begun();
        let may = begun < limits::BULK_BEGUN_A_TURN && self.line.borrow().is_empty();
        if may {
            self.begun.set(begun + 1);
        }
        may
    }

    /// How many have begun in this turn.
    fn begun(&self) -> usize {
        let (turn, last) = (reactor::turn(), self.turn.get());
        if turn != last {
            self.turn.set(turn);
            let begun = self.begun.replace(0);
            self.begun_before.set(if turn == last + 1 { begun } else { 0 });
        }
        self.begun.get()
    }

    /// Gives the places of each turn to those who wait, until nobody does.
    async fn give(self: Rc<Self>) {
        while !self.line.borrow().is_empty() {
            reactor::yield_now().await;
            while self.begun() < limits::BULK_BEGUN_A_TURN && self.call_next() {}
        }
    }

    fn call_next(&self) -> bool {
        let mut line = self.line.borrow_mut();
        let Some((mut place, Waiter { bytes, call })) = line.take_next() else { return false };
        // Who has left needs none.
        if call.send(()).is_ok() {
            line.count_work(&mut place, bytes as u64);
            self.begun.set(self.begun.get() + 1);
        }
        true
    }

    /// Receives behind what `buffer` holds until so many bytes have come, or the client sends no more. How many came.
    pub async fn receive(
        self: &Rc<Self>,
        (stream, share): (&Transport, &Share),
        buffer: PoolBuffer,
        bytes: usize,
    ) -> (io::Result<usize>, PoolBuffer) {
        if bytes >= limits::BULK_BYTES && self.awaited.get() >= limits::BULK_AWAITED_MAX.get() {
            return self.receive_what_is_there((stream, share), buffer, bytes).await;
        }
        let _awaited = (bytes >= limits::BULK_BYTES).then(|| self.awaited.enter());
        self.begin(bytes).await;
        // Until now it waited for its turn, not for the client.
        share.receives();
        stream.recv_into(buffer, bytes).await
    }

    /// The same without asking the kernel for more than has come: what it is asked for it copies as soon as that comes, in one turn
    /// for all who wait for it.
    async fn receive_what_is_there(
        self: &Rc<Self>,
        (stream, share): (&Transport, &Share),
        mut buffer: PoolBuffer,
        bytes: usize,
    ) -> (io::Result<usize>, PoolBuffer) {
        let mut received = 0;
        share.receives();
        while received < bytes {
            if let Err(error) = stream.readable().await {
                return (Err(error), buffer);
            }
            let waited = share.pause();
            self.begin(bytes - received).await;
            share.receives_again(waited);
            let (result, filled) = stream.recv_into(buffer, 1).await;
            buffer = filled;
            match result {
                Ok(0) => break,
                Ok(some) => received += some,
                Err(error) => return (Err(error), buffer),
            }
        }
        (Ok(received), buffer)
    }
}

/// As how many bytes a send counts: hundreds of tiny parts take the kernel longer than their bytes do.
pub fn weight(parts: &[Bytes]) -> usize {
    parts.iter().map(|part| part.len() + limits::SEND_PART_BYTES).sum()
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use reactor::Share;

    use super::*;

    const BYTES: usize = limits::STEP_BYTES;

    #[test]
    fn clients_take_turns_however_many_connections_they_have() {
        let test = || async {
            let (places, served) = (Rc::new(Places::default()), Rc::new(RefCell::new(Vec::new())));
            let connection = |share| {
                let (places, served) = (places.clone(), served.clone());
                reactor::spawn_for(share, Priority::Latency, "connection", async move {
                    places.begin(BYTES).await;
                    served.borrow_mut().push((share, reactor::turn()));
                })
            };
            let [heavy, same_address, other_address] =
                [(1, 1), (1, 2), (2, 1)].map(|(address, name)| Share::of_client(address, name));
            let mut tasks: Vec<_> = (0..40).map(|_| connection(heavy)).collect();
            reactor::yield_now().await;
            tasks.extend([same_address, other_address].map(connection));
            for task in tasks {
                task.await;
            }
            let served = served.borrow();
            for light in [same_address, other_address] {
                let before = served.iter().position(|(share, _)| *share == light);
                assert!(before.is_some_and(|before| before < 10), "{served:?}");
            }
            let turns = served[served.len() - 1].1 - served[0].1 + 1;
            assert!(turns >= (served.len() / limits::BULK_BEGUN_A_TURN) as u64 - 1, "{served:?}");
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn a_place_is_had_for_one_turn_whatever_its_task_does() {
        let test = || async {
            let places = Rc::new(Places::default());
            let alone = places.step();
            for _ in 0..limits::BULK_BEGUN_A_TURN {
                assert!(places.begin(BYTES).now_or_never().is_some());
            }
            assert!(places.step() < alone);
            let mut third = Box::pin(places.begin(BYTES));
            assert!(third.as_mut().now_or_never().is_none());
            assert!(places.begin(limits::BULK_BYTES - 1).now_or_never().is_some(), "it is little");
            let turn = reactor::turn();
            third.await;
            // Where each turn has time for one task: two for the task that calls, and its own.
            assert!(reactor::turn() <= turn + 3);
            for _ in 0..2 {
                reactor::yield_now().await;
            }
            assert_eq!(places.step(), alone);
        };
        reactor::Builder::new("test").run(test).unwrap();
    }
}
