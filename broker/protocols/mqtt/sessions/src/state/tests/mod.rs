//! Drives the state machine as a coordinator does, with its log in memory.

mod arbitrary;
mod backlogs;
mod cases;
mod deleted_users;
mod fleets;
mod formats;
mod groups;
mod isolation;
mod pager;
mod random;

use std::rc::Rc;
use std::sync::Arc;

use broker_config::ids::{NodeId, ShardAddress, ShardId};
use broker_config::memory::MemoryScale;
use broker_ledger::Ledger;
use broker_metadata::access::Incarnation;

use super::State;
use super::access::Access;
use super::records::{Record, SessionMetadata};
use crate::limits::Budgets;
use crate::protocol::{
    Assigns, ChannelId, Command, CommandBatch, Connect, ConnectionId, Notice, Operation, Owner, PartitionSet,
    Reply, Room, Sequence, SessionName,
};
use crate::{Publication, Qos, SessionKey, Subscription};

const GATEWAY: ChannelId = ChannelId { address: ShardAddress::new(NodeId(1), ShardId(0)), nonce: 7 };
const ALL: PartitionSet = PartitionSet::only(0);
const BUDGETS: Budgets = Budgets { sessions: 1 << 20, relays: 1 << 20 };

/// The only coordinator of a cluster, with one gateway.
struct Harness {
    state: State,
    log: Vec<Record>,
    items: pager::Items,
    jobs: pager::Jobs,
    now_ms: i64,
    is_disk_full: bool,
    next_command: u64,
    position: Option<u64>,
    polls: u64,
    epoch: i32,
}

/// Grants everything, except to the session with this client identifier.
struct Revoked(&'static str);

impl Access for Revoked {
    fn may_read(&self, session: &SessionMetadata, _topic: &str) -> bool {
        session.key.client_id != self.0
    }

    fn incarnation(&self, _user: &str) -> Incarnation {
        Incarnation::FIRST
    }

    fn is_forgotten(&self, _incarnation: Incarnation) -> bool {
        false
    }
}

impl Harness {
    fn new() -> Self {
        let ledger = Rc::new(Ledger::new(MemoryScale::STANDARD));
        let state = State::new(0, BUDGETS, ledger, Rc::default(), Arc::new(Revoked("")));
        let mut harness = Self {
            state,
            log: Vec::new(),
            items: pager::Items::default(),
            jobs: pager::Jobs::default(),
            now_ms: 0,
            is_disk_full: false,
            next_command: 0,
            position: None,
            polls: 0,
            epoch: 0,
        };
        harness.fail_over();
        harness
    }

    /// Runs a step, and commits the journal if it is urgent.
    fn step<T>(&mut self, step: impl FnOnce(&mut State) -> T) -> T {
        self.state.begin_step(self.now_ms, if self.is_disk_full { Room::Exhausted } else { Room::Free });
        let result = step(&mut self.state);
        if self.state.journal.is_urgent {
            self.log.extend(std::mem::take(&mut self.state.journal).records);
        }
        result
    }

    fn replay(&self) -> State {
        let ledger = Rc::clone(&self.state.ledger);
        let mut state = State::new(
            self.state.partition,
            self.state.budgets,
            ledger,
            Rc::default(),
            Arc::new(Revoked("")),
        );
        state.partition_count = self.state.partition_count;
        state.backlog.limits = self.state.backlog.limits;
        for record in &self.log {
            state.apply(record);
        }
        state
    }

    fn fail_over(&mut self) {
        (self.state, self.jobs) = (self.replay(), pager::Jobs::default());
        self.epoch += 1;
        let epoch = self.epoch;
        self.step(|state| state.begin_epoch(epoch));
        self.step(State::finish_load);
    }

    fn batch(&mut self, commands: Vec<Command>) -> CommandBatch {
        let first = self.next_command;
        self.next_command += commands.len() as u64;
        CommandBatch { gateway: GATEWAY, first, commands }
    }

    fn submit(&mut self, batch: &CommandBatch) -> Vec<(u64, Reply)> {
        self.submit_since(batch, self.epoch)
    }

    fn submit_since(&mut self, batch: &CommandBatch, first_epoch: i32) -> Vec<(u64, Reply)> {
        loop {
            if let Some(replies) = self.step(|state| state.submit(batch, first_epoch)) {
                return replies;
            }
        }
    }

    fn relay(&mut self) {
        let own = self.state.partition;
        while let relays = self.state.next_relays(own)
            && let Some((last, _)) = relays.last()
        {
            while !self.step(|state| state.accept(own, &relays)) {}
            self.step(|state| state.finish_relays(own, *last));
        }
    }

    fn run(&mut self, command: Command) -> Reply {
        let batch = self.batch(vec![command]);
        let reply = self.submit(&batch).pop().map_or(Reply::Done, |(_, reply)| reply);
        self.relay();
        reply
    }

    fn connect(&mut self, connect: Connect) -> (ConnectionId, Reply) {
        (ConnectionId(self.next_command), self.run(Command::Connect(Box::new(connect))))
    }

    fn subscribe(&mut self, connection: ConnectionId, subscription: Subscription) {
        assert_eq!(
            self.run(Command::Session(connection, Operation::Subscribe(Box::new(subscription)))),
            Reply::Done
        );
    }

    fn subscriber(&mut self, client_id: &str, filter: &str) -> ConnectionId {
        let (connection, _) = self.connect(client(client_id));
        self.subscribe(connection, subscription(filter));
        connection
    }

    fn lose(&mut self, connection: ConnectionId) {
        self.run(Command::Session(connection, disconnect(Sequence(0), true)));
    }

    fn poll(&mut self) -> Vec<Notice> {
        self.polls += 1;
        let (known, fresh) = (self.position, self.polls << 32);
        let position = self.step(|state| state.open_stream(GATEWAY, known, fresh));
        let (position, notices) = self.state.take_notices(GATEWAY, position).unwrap();
        self.position = Some(position);
        notices
    }
}

fn key(client_id: &str) -> Arc<SessionKey> {
    Arc::new(SessionKey { vhost: "/".to_owned(), client_id: client_id.to_owned() })
}

fn name(client_id: &str) -> SessionName {
    client(client_id).owner.session_name(&key(client_id))
}

fn client(client_id: &str) -> Connect {
    Connect {
        key: key(client_id),
        owner: Owner { name: "alice".to_owned(), address: ([127, 0, 0, 1], 1).into(), is_superuser: false },
        clean_start: false,
        expiry_s: 60,
        will: None,
        is_forced: false,
    }
}

fn subscription(filter: &str) -> Subscription {
    Subscription { filter: filter.to_owned(), qos: Qos::ExactlyOnce, ..Subscription::default() }
}

fn message(topic: &str) -> Publication {
    Publication {
        origin: key("publisher"),
        topic: topic.to_owned(),
        qos: Qos::AtLeastOnce,
        ..Publication::default()
    }
}

/// Returns the command that publishes a message without a stamp, also to shared subscriptions.
fn publish(publication: Publication) -> Command {
    Command::Publish(Arc::new(publication), None, Assigns::All)
}

fn disconnect(sent_below: Sequence, publish_will: bool) -> Operation {
    Operation::Disconnect { sent_below, publish_will, expiry_s: None, revoke: false }
}

/// Returns `SEEDS` seeds from `SEED` on. The default starts with one that has found a bug, and `.ci/long` tries new ones.
fn seeds() -> std::ops::Range<u64> {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let first: u64 = number("SEED", 1_002_067_864);
    first..first + number("SEEDS", 30)
}
