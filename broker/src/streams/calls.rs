//! Questions from this shard to those of other nodes, and theirs to it ([`crate::shard::transactions`]).
//!
//! One connection to each, made with the first call. Many calls are on their way at once, and are answered in any order. Any may be lost, or
//! be served when its caller has given up. Who is called gives signs of life while he owes an answer; without them the connection is given up.
//!
//! Until there is a new one, calls go by way of a third node: when only the cable between two is cut, neither is fenced, and both go on leading.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::select;
use reactor::Priority;
use reactor::sync::{Notify, Queue};

use super::{Peer, Streams};
use crate::cluster::frame;
use crate::cluster::messages::Line;
use crate::ids::{NodeId, ShardId};
use crate::limits::PEER_FRAME_BYTES_MAX;
use crate::shard::transactions::{Answer, Call};
use crate::transport::Transport;

/// Calls that are on their way on one connection, and that a shard serves at a time; more get no answer.
const CALLS_MAX: usize = 4_096;
/// Those of one frame: each has less than a megabyte, and most 100 bytes.
const CALLS_A_FRAME: usize = 16;
/// Between signs of life, and for how long they may fail to come.
const BEAT: Duration = Duration::from_millis(250);
const SILENCE_MAX: Duration = Duration::from_millis(1_500);

/// Number, version of the caller's image, what he wants, and of whom.
type Numbered = (u64, u64, Call, Onward);
/// Node and shard, if it is to be passed on.
type Onward = Option<(i32, u32)>;

/// Those of one shard.
pub(super) struct Calls {
    outgoing: RefCell<BTreeMap<Peer, Rc<Outgoing>>>,
    /// Those whose last connection has ended, or was not made.
    unreached: RefCell<BTreeSet<Peer>>,
    incoming: Queue<(u64, Call, Onward, Owed)>,
    served: Rc<Cell<usize>>,
}

struct Outgoing {
    unsent: Queue<Numbered>,
    awaited: RefCell<BTreeMap<u64, oneshot::Sender<Answer>>>,
    has_awaited: Notify,
}

/// The way back to who has called.
pub struct Owed {
    number: u64,
    answers: Rc<Answers>,
    served: Rc<Cell<usize>>,
}

#[derive(Default)]
struct Answers {
    unsent: RefCell<Vec<(u64, Answer)>>,
    /// With these.
    owed: Cell<usize>,
    news: Notify,
}

impl Default for Calls {
    fn default() -> Self {
        Self {
            outgoing: RefCell::default(),
            unreached: RefCell::default(),
            incoming: Queue::new(CALLS_MAX),
            served: Rc::default(),
        }
    }
}

impl Owed {
    /// Sends it, if the connection is still there.
    pub fn answer(self, answer: Answer) {
        self.served.set(self.served.get() - 1);
        self.answers.unsent.borrow_mut().push((self.number, answer));
        self.answers.news.notify_all();
    }
}

impl Streams {
    /// Asks a shard of another node, which is to have this one's image first.
    pub async fn call(self: &Rc<Self>, to: Peer, call: Call) -> Answer {
        let version = self.shard.image().version();
        let Some(third) = self.way_around(to) else { return self.send_call(to, version, call, None).await };
        self.line(to);
        self.send_call(third, version, call, Some((to.0.0, to.1.0))).await
    }

    /// What another node asks, with the version of its image. Each is to be answered.
    pub async fn next_call(self: &Rc<Self>) -> Option<(u64, Call, Owed)> {
        loop {
            let (version, call, onward, owed) = self.calls.incoming.pop().await?;
            let Some((node, shard)) = onward else { return Some((version, call, owed)) };
            let (streams, to) = (Rc::clone(self), (NodeId(node), ShardId(shard)));
            let pass_on = async move { owed.answer(streams.send_call(to, version, call, None).await) };
            reactor::spawn(Priority::Latency, "call", pass_on).detach();
            reactor::give_way().await;
        }
    }

    /// By chance: that one may be cut off too, and its caller asks again.
    fn way_around(&self, to: Peer) -> Option<Peer> {
        let image = self.calls.unreached.borrow().contains(&to).then(|| self.shard.image())?;
        let others =
            image.nodes().filter(|node| !node.is_fenced && ![to.0, image.local_node()].contains(&node.id));
        others.map(|node| (node.id, ShardId(0))).min_by_key(|_| reactor::random_u64())
    }

    async fn send_call(self: &Rc<Self>, to: Peer, version: u64, call: Call, onward: Onward) -> Answer {
        let (number, (sender, answer), line) = (self.next_number(), oneshot::channel(), self.line(to));
        if line.awaited.borrow().len() >= CALLS_MAX
            || line.unsent.try_push((number, version, call, onward)).is_err()
        {
            return Answer::None;
        }
        line.awaited.borrow_mut().insert(number, sender);
        line.has_awaited.notify_all();
        // Its end ends the wait.
        drop(line);
        answer.await.unwrap_or(Answer::None)
    }

    /// Has a connection made, if there is none.
    fn line(self: &Rc<Self>, to: Peer) -> Rc<Outgoing> {
        Rc::clone(self.calls.outgoing.borrow_mut().entry(to).or_insert_with(|| {
            let line = Rc::new(Outgoing {
                unsent: Queue::new(CALLS_MAX),
                awaited: RefCell::default(),
                has_awaited: Notify::new(),
            });
            // It serves all clients, not the one who needs it first.
            reactor::spawn_for(
                reactor::Share::OWN,
                Priority::Latency,
                "calls",
                Rc::clone(self).keep_line(to, Rc::clone(&line)),
            )
            .detach();
            line
        }))
    }

    /// Until the connection ends.
    pub(super) async fn serve_calls(self: Rc<Self>, connection: Rc<Transport>) {
        let (answers, Calls { incoming, served, .. }) = (Rc::new(Answers::default()), &self.calls);
        let take = async {
            while answers.owed.get() <= CALLS_MAX
                && let Ok((calls, _)) =
                    frame::receive::<Vec<Numbered>>(&connection, PEER_FRAME_BYTES_MAX).await
            {
                for (number, version, call, onward) in calls.into_iter().take(CALLS_A_FRAME) {
                    answers.owed.set(answers.owed.get() + 1);
                    let next = (
                        version,
                        call,
                        onward,
                        Owed { number, answers: Rc::clone(&answers), served: Rc::clone(served) },
                    );
                    let taken = if served.replace(served.get() + 1) < CALLS_MAX {
                        incoming.try_push(next)
                    } else {
                        Err(next)
                    };
                    taken.unwrap_or_else(|(.., owed)| owed.answer(Answer::None));
                }
                answers.news.notify_all();
                reactor::give_way().await;
            }
        };
        select(pin!(take), pin!(answers.send_all(&connection))).await;
    }

    async fn keep_line(self: Rc<Self>, to: Peer, line: Rc<Outgoing>) {
        if let Ok(Some(stream)) =
            reactor::timeout(SILENCE_MAX, self.cluster.dial(self.shard.index, to, Line::Calls)).await
        {
            self.calls.unreached.borrow_mut().remove(&to);
            let (connection, heard) = (Transport::take_over(stream), Cell::new(false));
            let take = async {
                let has_more = || heard.set(true);
                while let Ok((answers, _)) =
                    frame::receive_telling::<Vec<(u64, Answer)>>(&connection, PEER_FRAME_BYTES_MAX, has_more)
                        .await
                {
                    heard.set(true);
                    for (number, answer) in answers {
                        let _ = line.awaited.borrow_mut().remove(&number).map(|caller| caller.send(answer));
                    }
                    reactor::give_way().await;
                }
            };
            select(select(pin!(take), pin!(line.send_all(&connection))), pin!(line.silence(&heard))).await;
        }
        self.calls.outgoing.borrow_mut().remove(&to);
        self.calls.unreached.borrow_mut().insert(to);
    }
}

impl Outgoing {
    async fn send_all(&self, connection: &Transport) -> io::Result<()> {
        while let Some(first) = self.unsent.pop().await {
            let calls: Vec<_> = std::iter::once(first)
                .chain(std::iter::from_fn(|| self.unsent.try_pop()))
                .take(CALLS_A_FRAME)
                .collect();
            frame::send(connection, &calls, Vec::new()).await?;
            reactor::give_way().await;
        }
        Ok(())
    }

    /// Returns when an answer has been owed for long, and nothing was `heard`.
    async fn silence(&self, heard: &Cell<bool>) {
        loop {
            while self.awaited.borrow().is_empty() {
                self.has_awaited.notified().await;
            }
            heard.set(false);
            reactor::sleep(SILENCE_MAX).await;
            if !heard.get() {
                return;
            }
        }
    }
}

impl Answers {
    async fn send_all(&self, connection: &Transport) -> io::Result<()> {
        loop {
            while self.owed.get() == 0 {
                self.news.notified().await;
            }
            let has_some = async {
                while self.unsent.borrow().is_empty() {
                    self.news.notified().await;
                }
            };
            let _ = reactor::timeout(BEAT, has_some).await;
            let count = self.unsent.borrow().len().min(CALLS_A_FRAME);
            let some: Vec<_> = self.unsent.borrow_mut().drain(..count).collect();
            self.owed.set(self.owed.get() - count);
            frame::send(connection, &some, Vec::new()).await?;
            reactor::give_way().await;
        }
    }
}
