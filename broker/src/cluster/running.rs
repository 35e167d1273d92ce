//! The quorum at work, and what its leader, the *controller*, does beside it: it gives turns, says which nodes are silent, and sees to the [`voters`].
//!
//! **Turns.** Every node decides the changes that its own clients ask for. It asks the controller for the turn, is told the log's last entry,
//! decides on the image as of that, and sends what has come of it. That becomes the next entry only if the log still ends there. So a turn
//! spares work, and nothing depends on its being kept.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use async_channel::{Receiver, Sender};
use bytes::Bytes;
use reactor::{Instant, TcpListener};
use tracing::{info, warn};

use super::clocks::Clocks;
use super::handshake::Own;
use super::links::Links;
use super::messages::{Ask, Begin, Event, Later, NodeStatus, Nodes, Office, Said, Status};
use super::voters;
use crate::config::cluster::NODES_MAX;
use crate::ids::NodeId;
use crate::limits::{
    CLOCKS_TOLD_EVERY, CONTROLLER_STEADY_AFTER, EVERYWHERE_WITHIN, LEFT_BEHIND_AFTER, METADATA_STUCK_AFTER,
    NODE_SILENCE, QUORUM_HEARTBEAT, QUORUM_LATE, QUORUM_SILENCE, TURN_KEPT_MAX,
};
use crate::metadata::records::seat::{Reached, Seats};
use crate::quorum::{self, Index, Member, Message, Point, Raft, Term, Timed};
use crate::transport::Transport;

/// See the module.
pub(super) struct Running {
    timed: Timed,
    own: NodeId,
    identity: Rc<Own>,
    /// As they were when they changed last.
    seats: Seats,
    links: Rc<Links>,
    events: Sender<Event>,
    listener: Rc<TcpListener>,
    /// What the control thread was told of.
    shown: Index,
    /// The state of the log's base, from when it has come until it is written.
    received: Option<(Index, Bytes)>,
    /// Since when a write is not durable.
    writing_since: Option<Instant>,
    /// As last logged.
    controller: Option<(NodeId, Term)>,
    turns: Turns,
    /// This node waits for one.
    wants_turn: bool,
    nodes: Nodes,
    /// When each node spoke last, or since when its silence counts.
    heard: BTreeMap<NodeId, Instant>,
    /// No process listens there.
    gone: BTreeSet<NodeId>,
    uses: BTreeMap<NodeId, u64>,
    /// Answers that wait until all use a version, and since when.
    answers: VecDeque<(u64, Instant, Later)>,
    tick_at: Instant,
    /// When it last knew no controller, or did not run.
    lost_at: Instant,
    clocks: Clocks,
    clock_told_at: Instant,
    /// When each node said last how far its metadata go, and that.
    reached: BTreeMap<NodeId, (Instant, Index)>,
    /// Since when another has had more, and how far its own went then.
    behind: Option<(Instant, Index)>,
}

/// Of a controller.
#[derive(Default)]
struct Turns {
    /// Who has it, and since when.
    given: Option<(NodeId, Instant)>,
    wanted: VecDeque<NodeId>,
    /// When this node took one to fence others.
    fenced_at: Option<Instant>,
    /// When it asked last who is to vote.
    voters_at: Option<Instant>,
}

impl Running {
    pub(super) fn new(
        Begin { own, seats, stored }: Begin,
        (identity, links): (Rc<Own>, Rc<Links>),
        events: Sender<Event>,
        listener: Rc<TcpListener>,
    ) -> Self {
        let (raft, now) = (Raft::new(own, stored), reactor::now());
        #[cfg(feature = "simulator")]
        super::told_votes::check_vote(own, raft.vote());
        identity.learn(&seats);
        Self {
            shown: raft.shown(),
            timed: Timed::new(raft, now, reactor::random_u64()),
            own: own.node,
            heard: BTreeMap::new(),
            identity,
            seats: Seats::default(),
            links,
            events,
            listener,
            received: None,
            writing_since: None,
            controller: None,
            turns: Turns::default(),
            wants_turn: false,
            nodes: Nodes::default(),
            gone: BTreeSet::new(),
            uses: BTreeMap::new(),
            answers: VecDeque::new(),
            tick_at: now,
            lost_at: now,
            clocks: Clocks::default(),
            clock_told_at: now,
            reached: BTreeMap::new(),
            behind: None,
        }
    }

    /// Until nobody can ask any more.
    pub(super) async fn run(mut self, asks: &Receiver<Ask>) {
        loop {
            self.follow_seats();
            if self.identity.is_ending() {
                return std::future::pending().await;
            }
            self.go_on();
            let due = self.timed.next_tick().map_or(self.tick_at, |due| due.min(self.tick_at));
            match reactor::timeout(due.since(reactor::now()), asks.recv()).await {
                Ok(Ok(ask)) => self.take(ask),
                Ok(Err(_)) => return,
                Err(_) => {}
            }
            if reactor::now() >= due {
                self.tick();
            }
            reactor::give_way().await;
        }
    }

    fn follow_seats(&mut self) {
        let Some(seats) =
            self.identity.has_news.take().then(|| self.identity.seats().as_deref().cloned()).flatten()
        else {
            return;
        };
        let before = std::mem::replace(&mut self.seats, seats);
        for member in before.members().filter(|member| !self.seats.has(*member)) {
            self.uses.remove(&member.node);
            self.gone.remove(&member.node);
            self.clocks.forget(member.node);
            self.reached.remove(&member.node);
        }
        self.heard.retain(|node, _| self.seats.all.iter().any(|seat| seat.node == *node));
        for seat in &self.seats.all {
            let heard = self.heard.entry(seat.node).or_insert_with(reactor::now);
            if seat.member().is_some_and(|member| !before.has(member)) {
                *heard = reactor::now();
            }
        }
        self.timed.raft.set_members(self.seats.members().collect());
        self.links.follow_seats();
    }

    fn take(&mut self, ask: Ask) {
        self.follow_seats();
        let now = reactor::now();
        match ask {
            Ask::Begin(_) => unreachable!("a quorum begins once"),
            Ask::Listening => {
                self.listener.close();
                self.tell(Event::Served);
            }
            Ask::LetIn { stream, has_magic } => self.links.let_in(Transport::take_over(stream), has_magic),
            Ask::Dial { from, to, line, reply } => self.links.dial(from, to, line, reply),
            Ask::Answers(answers) => self.tell_controller(Said::Answers(answers)),
            Ask::Status(reply) => drop(reply.send(self.status())),
            Ask::Synced => {
                self.writing_since = None;
                self.timed.raft.synced();
            }
            Ask::Turn => {
                self.wants_turn = true;
                self.tell_controller(Said::Turn);
            }
            Ask::Decided { after, groups } => self.tell_controller(Said::Decided { after, groups }),
            // A snapshot may have come meanwhile.
            Ask::Forget(index) if index <= self.timed.raft.shown() => self.timed.raft.forget_up_to(index),
            Ask::Forget(_) => {}
            Ask::Encoded { to, message, state } => {
                if !state.is_some_and(|state| self.links.send(to.node, Said::Quorum(message), state)) {
                    self.timed.raft.disconnected(to);
                }
            }
            Ask::Nodes(nodes) => {
                self.identity.version.set(nodes.version);
                self.nodes = nodes;
            }
            Ask::Uses { version, answer } => {
                self.answers.extend(answer.map(|answer| (version, now, answer)));
                if self.uses.insert(self.own, version) != Some(version) {
                    self.seats.members().for_each(|member| self.tell_uses(member.node));
                }
            }
            Ask::Seats(seats) => {
                self.identity.learn(&seats);
                // One that is behind must know a controller that has come since.
                for member in seats.members() {
                    self.links.send(member.node, Said::Seats(seats.clone()), Bytes::new());
                }
            }
            Ask::Pass(Event::Knock(_)) if self.events.len() >= NODES_MAX => {}
            Ask::Pass(event) => self.tell(event),
            Ask::Heard { from: member, .. } | Ask::Link { to: member, .. } if !self.seats.has(member) => {}
            Ask::Heard { from, said, body } => self.hear(from, said, body),
            Ask::Link { to, is_refused: true } => {
                if self.gone.insert(to.node) {
                    self.timed.gone(now, to);
                }
            }
            Ask::Link { to, is_refused: false } => {
                self.gone.remove(&to.node);
                self.timed.raft.disconnected(to);
                self.tell_uses(to.node);
            }
        }
    }

    fn hear(&mut self, from: Member, said: Said, body: Bytes) {
        let now = reactor::now();
        match said {
            Said::Quorum(message) if message.is_sound() => {
                // Who only asks for votes may hear nobody.
                if !matches!(message.said, quorum::Said::AskPreVote { .. }) {
                    self.heard.insert(from.node, now);
                }
                let base = self.timed.raft.base().last.index;
                self.timed.receive(now, from, message);
                if self.timed.raft.base().last.index != base {
                    self.received = Some((self.timed.raft.base().last.index, body));
                }
            }
            Said::Quorum(_) => {}
            Said::Granted(after) => {
                self.wants_turn = false;
                self.tell(Event::Turn { after, office: None });
            }
            Said::Uses(version, reached) => {
                self.uses.insert(from.node, version);
                self.reached.insert(from.node, (now, reached.index));
                self.identity.note_reached(from, reached);
                if let Some(ahead_ms) =
                    self.clocks.hear(from.node, body).filter(|_| self.identity.may_log("clocks"))
                {
                    warn!(node = %from.node, ahead_ms, "this node's clock and another's are apart");
                }
            }
            Said::Seats(seats) => self.identity.learn(&seats),
            _ if !self.timed.raft.leads() => {}
            Said::Turn if self.turns.wanted.contains(&from.node) => {}
            Said::Turn => self.turns.wanted.push_back(from.node),
            Said::Decided { after, groups } => {
                self.turns.given.take_if(|(node, _)| *node == from.node);
                if let Some(groups) = groups.filter(|_| self.timed.raft.last() == after) {
                    // Who has decided sees what becomes of it in the log.
                    let _ = self.timed.raft.propose(groups);
                }
            }
            Said::Answers(answers) => self.tell(Event::Answers(answers)),
        }
    }

    fn tick(&mut self) {
        let now = reactor::now();
        // Time in which this process did not run says nothing of the others.
        if now.since(self.tick_at) >= QUORUM_LATE {
            self.heard.values_mut().for_each(|heard| *heard = now);
        }
        if self.is_lost() {
            self.lost_at = now;
        }
        let is_behind = self.reached.values().any(|(_, index)| *index > self.shown);
        let known =
            self.behind.filter(|(_, shown)| *shown == self.shown && now.since(self.tick_at) < QUORUM_LATE);
        self.behind = known.or(Some((now, self.shown))).filter(|_| is_behind);
        self.timed.tick(now, reactor::random_u64());
        if now.since(self.clock_told_at) >= CLOCKS_TOLD_EVERY {
            self.clock_told_at = now;
            self.seats.members().for_each(|member| self.tell_uses(member.node));
        }
        // Also early: from then on it is due with the quorum's, and an idle node wakes once for both.
        self.tick_at = now + QUORUM_HEARTBEAT;
        if self.events.is_empty() {
            self.tell(Event::Tick(self.timed.raft.decides().then(|| self.office(Vec::new()))));
        }
    }

    /// Does what follows from all that has happened.
    fn go_on(&mut self) {
        // Its images stand still, so it can neither be the controller nor lead a partition: it falls silent, and is fenced.
        let is_stuck = self.is_stuck();
        if is_stuck {
            self.timed.raft.resign();
        }
        self.note_controller();
        self.give_turn();
        for (to, message) in self.timed.raft.take_messages() {
            if is_stuck && message.said != quorum::Said::TakeOver {
                continue;
            }
            // Its node may have another disk.
            if !self.seats.has(to) {
                continue;
            }
            #[cfg(feature = "simulator")]
            if message.said == (quorum::Said::Vote { granted: true }) {
                super::told_votes::note_vote(
                    self.timed.raft.own(),
                    quorum::Vote { term: message.term, of: Some(to) },
                );
            }
            if matches!(message.said, quorum::Said::Snapshot(_)) {
                self.encode(to, message);
            } else {
                self.links.send(to.node, Said::Quorum(message), Bytes::new());
            }
        }
        let raft = &self.timed.raft;
        let applied = self.shown.max(raft.base().last.index);
        // Behind the write of a snapshot even without entries: it says that its image counts.
        if raft.shown() > self.shown && raft.shown() >= applied {
            self.shown = raft.shown();
            self.tell(Event::Shown(applied + 1, raft.shown_behind(applied).to_vec()));
        }
        if let Some(write) = self.timed.raft.take_write() {
            self.writing_since = Some(reactor::now());
            let base = write.base.as_ref().map(|base| base.last.index);
            let state = self.received.take_if(|(index, _)| Some(*index) == base);
            self.tell(Event::Write(write, state.map(|(_, state)| state)));
        }
        while let Some((version, since, _)) = self.answers.front()
            && (since.elapsed() >= EVERYWHERE_WITHIN
                || self
                    .nodes
                    .live
                    .iter()
                    .all(|node| self.gone.contains(node) || self.uses.get(node) >= Some(version)))
        {
            self.answers.pop_front().into_iter().for_each(|(_, _, answer)| answer.0());
        }
    }

    /// That is much work, and in vain for one who is not there.
    fn encode(&mut self, to: Member, message: Message) {
        let is_there = self.heard.get(&to.node).is_some_and(|heard| heard.elapsed() < NODE_SILENCE);
        if is_there && !self.gone.contains(&to.node) {
            self.tell(Event::Encode { to, message });
        } else {
            // It answers this when it is there again.
            let heartbeat =
                quorum::Said::Append { before: self.timed.raft.base().last, entries: Vec::new(), commit: 0 };
            self.links.send(to.node, Said::Quorum(Message { said: heartbeat, ..message }), Bytes::new());
            self.timed.raft.disconnected(to);
        }
    }

    fn note_controller(&mut self) {
        let raft = &self.timed.raft;
        let Some(now) = raft.leader().map(|leader| (leader.node, raft.term())) else { return };
        let before = self.controller.replace(now);
        if before == Some(now) {
            return;
        }
        info!(node = %now.0, term = now.1, "the cluster has a controller");
        self.turns = Turns::default();
        // Followers do not speak to each other.
        let others =
            self.heard.iter_mut().filter(|(node, _)| before.is_none_or(|(before, _)| before != **node));
        others.for_each(|(_, heard)| *heard = reactor::now());
        if self.wants_turn {
            self.tell_controller(Said::Turn);
        }
    }

    fn give_turn(&mut self) {
        let (now, raft) = (reactor::now(), &self.timed.raft);
        let is_kept = |(node, since): &(NodeId, Instant)| {
            now.since(*since) < TURN_KEPT_MAX && !self.gone.contains(node)
        };
        if !raft.decides() || self.turns.given.as_ref().is_some_and(is_kept) {
            return;
        }
        // Between two turns: it is an entry too.
        if self.turns.voters_at.is_none_or(|at| now.since(at) >= QUORUM_HEARTBEAT) {
            self.turns.voters_at = Some(now);
            self.change_voters();
        }
        let (raft, is_silent) = (&self.timed.raft, |node: &NodeId| {
            self.is_silent(*node, NODE_SILENCE) || self.gone.contains(node)
        });
        let mut silent: Vec<NodeId> =
            self.nodes.live.iter().copied().filter(|node| *node != self.own && is_silent(node)).collect();
        // Then the fault is more likely here; and what it decided now might be committed when all is well again.
        if !raft.voters().most(|voter| voter.node == self.own || !is_silent(&voter.node)) {
            silent.clear();
        }
        let fences =
            !silent.is_empty() && self.turns.fenced_at.is_none_or(|at| now.since(at) >= QUORUM_HEARTBEAT);
        let Some(node) = (if fences { Some(self.own) } else { self.turns.wanted.pop_front() }) else {
            return;
        };
        let after: Point = raft.last();
        self.turns.given = Some((node, now));
        if node == self.own {
            self.turns.fenced_at = fences.then_some(now).or(self.turns.fenced_at);
            self.wants_turn = false;
            self.tell(Event::Turn { after, office: Some(self.office(silent)) });
        } else {
            self.links.send(node, Said::Granted(after), Bytes::new());
        }
    }

    fn is_silent(&self, node: NodeId, time: Duration) -> bool {
        node != self.own && self.heard.get(&node).is_none_or(|heard| heard.elapsed() >= time)
    }

    fn office(&self, silent: Vec<NodeId>) -> Office {
        let nodes = self.seats.all.iter().map(|seat| seat.node);
        let long_gone =
            nodes.filter(|node| self.is_silent(*node, self.identity.config.repairs_after)).collect();
        let long_known = |member: Member| {
            let (version, since) = self.links.version_of(member.node)?;
            (since.elapsed() >= self.identity.config.upgrades_after).then_some(version)
        };
        Office {
            version: self.seats.members().map(long_known).min().flatten(),
            silent,
            long_gone,
            voters: self.timed.raft.voters().members().iter().map(|voter| voter.node).collect(),
        }
    }

    fn change_voters(&mut self) {
        let is_up = |node: &NodeId| !self.is_silent(*node, QUORUM_SILENCE) && !self.gone.contains(node);
        let (up, long_gone) = (
            self.nodes.live.iter().copied().filter(is_up).collect::<Vec<_>>(),
            self.office(Vec::new()).long_gone,
        );
        let seen = voters::Seen {
            own: self.own,
            seats: &self.seats,
            most: self.identity.config.voters,
            traits: &self.nodes.traits,
            up: &up,
            long_gone: &long_gone,
            drained: &self.nodes.drained,
        };
        if let Some(next) = voters::next(self.timed.raft.voters(), seen)
            && self.timed.raft.change_voters(next).is_ok()
        {
            info!(voters = ?self.office(Vec::new()).voters.iter().map(|node| node.0).collect::<Vec<_>>(), "other nodes vote");
        }
    }

    fn tell_controller(&mut self, said: Said) {
        match self.timed.raft.leader() {
            Some(leader) if leader.node == self.own => self.hear(leader, said, Bytes::new()),
            Some(leader) => drop(self.links.send(leader.node, said, Bytes::new())),
            None => {}
        }
    }

    fn tell_uses(&self, node: NodeId) {
        let reached = Reached { index: self.shown, life: self.identity.identity.borrow().life };
        self.links.send(
            node,
            Said::Uses(self.uses.get(&self.own).copied().unwrap_or(0), reached),
            Clocks::own(),
        );
    }

    fn tell(&self, event: Event) {
        let _ = self.events.try_send(event);
    }

    fn is_stuck(&self) -> bool {
        self.writing_since.is_some_and(|since| since.elapsed() >= METADATA_STUCK_AFTER)
    }

    fn is_lost(&self) -> bool {
        self.timed.raft.leader().is_none() || reactor::now().since(self.tick_at) >= NODE_SILENCE
    }

    fn status(&self) -> Status {
        let (raft, uses) = (&self.timed.raft, |node| self.uses.get(&node).copied().unwrap_or(0));
        Status {
            controller: raft.leader().map(|leader| leader.node),
            is_steady: !self.is_lost()
                && self.lost_at.elapsed() >= CONTROLLER_STEADY_AFTER
                && self.clocks.far_ahead_ms() <= 0,
            far_ahead_ms: self.clocks.far_ahead_ms(),
            is_stuck: self.is_stuck()
                || self.behind.is_some_and(|(since, _)| since.elapsed() >= LEFT_BEHIND_AFTER),
            term: raft.term(),
            version: uses(self.own),
            nodes: self
                .seats
                .all
                .iter()
                .map(|seat| NodeStatus {
                    id: seat.node,
                    votes: raft.voters().members().iter().any(|voter| voter.node == seat.node),
                    uses: uses(seat.node),
                    is_heard: seat.node == self.own
                        || self.reached.get(&seat.node).is_some_and(|(at, _)| at.elapsed() < NODE_SILENCE),
                    knows: self.links.version_of(seat.node).map(|(version, _)| version),
                })
                .collect(),
        }
    }
}
