//! The control thread of a node of a cluster: it writes what the quorum wants durable, applies what that has committed, and decides in its turns.
//!
//! What a turn decides is applied as any other node's: from the log, when it is committed and durable here. Its clients are answered when the live
//! nodes use it. Beside what they ask a turn does what the cluster needs: this node's registration, fences, [seats](Seating), [`Duties`], elections.

use std::pin::pin;
use std::sync::Arc;

use async_channel::{Receiver, Sender};
use bytes::{Buf as _, Bytes};
use futures_util::future::{Either, select};
use reactor::Instant;
use reactor::planted::{Planted, planted};
use tracing::{error, info, warn};
use wire::kafka::ErrorCode;

use super::{Controller, DISK_IS_FULL, Proposal, Working, end_if_unknown, rest};
use crate::cluster::messages::{Ask, Event, Later, Nodes, Office};
use crate::cluster::{Client, Unseated, end_unseated};
use crate::control::command::{Decision, Mode, Refusal};
use crate::control::duties::Duties;
use crate::control::elections::Elections;
use crate::control::jobs::{Job, Jobs};
use crate::control::limits::JOBS_MAX;
use crate::control::membership::{Who, groups_of, image_of, local, own};
use crate::control::metadata_log::{LogError, Room, decode_groups, encode_groups, frames};
use crate::control::seating::Seating;
use crate::ids::NodeId;
use crate::limits::{CHANGE_WAITED_FOR, QUORUM_SILENCE, REPEATED_BYTES_A_MS};
use crate::metadata::image::{Inconsistent, MetadataImage};
use crate::metadata::records::Record;
use crate::metadata::records::member::{Founder, MemberRecord};
use crate::metadata::version::{OLDEST, Traits};
use crate::quorum::{Body, Entry, Index, Message, Point, Said, Write};

/// See the module.
pub(in crate::control) struct InCluster {
    cluster: Client,
    events: Receiver<Event>,
    who: Who,
    seating: Seating,
    /// The image as of the entry behind which the quorum's log begins, or is about to.
    base: (Index, Arc<MetadataImage>),
    is_forgetting: bool,
    /// The last entry that the image has.
    applied: Index,
    /// The commit index that is durable.
    written_commit: Index,
    /// A write that has failed, and is tried again.
    unwritten: Option<(Write, Option<Bytes>)>,
    /// What this node says of itself, and who waits until it has once.
    registration: (Vec<Record>, Option<Sender<u64>>),
    elections: Elections,
    duties: Duties,
    turn: Turn,
    /// Since when requests wait without a turn.
    waits_since: Option<Instant>,
}

enum Turn {
    None,
    Asked(Instant),
    Granted { after: Point, office: Option<Office>, at: Instant },
    Decided(Decided),
}

/// What is on its way into the log.
struct Decided {
    after: Point,
    groups: Bytes,
    done: Vec<Box<dyn Job>>,
    registers: bool,
    at: Instant,
    /// When it was sent last.
    sent: Instant,
}

impl std::fmt::Debug for InCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "a member that has applied entry {}", self.applied)
    }
}

/// All that the thread has.
struct Member {
    own: Box<InCluster>,
    controller: Controller,
    jobs: Jobs,
}

impl InCluster {
    pub(in crate::control) fn new(
        (cluster, events): (Client, Receiver<Event>),
        (who, life): (Who, u64),
        (base, applied): ((Index, Arc<MetadataImage>), Index),
        (registration, registered): (Vec<Record>, Sender<u64>),
    ) -> Self {
        Self {
            cluster,
            events,
            seating: Seating::new(&who, life),
            who,
            duties: Duties::default(),
            base,
            is_forgetting: false,
            applied,
            written_commit: applied,
            unwritten: None,
            registration: (registration, Some(registered)),
            elections: Elections::default(),
            turn: Turn::None,
            waits_since: None,
        }
    }

    /// Serves until nobody can send a request any more; then the cluster's reactor ends too.
    pub(in crate::control) async fn run(
        self: Box<Self>,
        controller: Controller,
        requests: Receiver<Proposal>,
    ) {
        let (events, cluster) = (self.events.clone(), self.cluster.clone());
        let mut member = Member { own: self, controller, jobs: Jobs::default() };
        member.tell_nodes();
        loop {
            while member.jobs.len() < JOBS_MAX
                && let Ok(next) = requests.try_recv()
            {
                next.admit(&mut member.jobs, &member.controller.image);
            }
            member.take_turn();
            rest().await;
            let has_room = member.jobs.len() < JOBS_MAX;
            let next = {
                let request = pin!(async {
                    if has_room { requests.recv().await } else { std::future::pending().await }
                });
                match select(pin!(member.controller.answers.next()), select(pin!(events.recv()), request))
                    .await
                {
                    Either::Left((used, _)) => Either::Left(used),
                    Either::Right((Either::Left((Ok(event), _)), _)) => Either::Right(Either::Left(event)),
                    Either::Right((Either::Right((Ok(request), _)), _)) => {
                        Either::Right(Either::Right(request))
                    }
                    Either::Right(_) => break,
                }
            };
            match next {
                Either::Left((version, done)) => {
                    let answer = (!done.is_empty())
                        .then(|| Later(Box::new(move || done.into_iter().for_each(Job::answer))));
                    cluster.ask(Ask::Uses { version, answer });
                }
                Either::Right(Either::Left(event)) => member.take(event).await,
                Either::Right(Either::Right(request)) => {
                    request.admit(&mut member.jobs, &member.controller.image);
                }
            }
        }
        cluster.close();
    }
}

impl Member {
    async fn take(&mut self, event: Event) {
        match event {
            Event::Write(write, state) => self.write(write, state).await,
            Event::Shown(first, entries) => {
                if let Err(fault) = self.apply(first, &entries).await {
                    end(&fault).await;
                }
            }
            // Its log will tell of the last one first.
            Event::Turn { after, .. } if matches!(self.own.turn, Turn::Decided(_)) => {
                self.own.cluster.ask(Ask::Decided { after, groups: None });
            }
            Event::Turn { after, office } => {
                self.own.turn = Turn::Granted { after, office, at: reactor::now() }
            }
            Event::Answers(answers) => self.own.elections.hear(answers, &self.controller.image),
            Event::Encode { to, message } => {
                let state = self.state_for(&message);
                self.own.cluster.ask(Ask::Encoded { to, message, state });
            }
            Event::Served if !std::mem::replace(&mut self.own.who.has_served, true) => {
                // If not, the next snapshot says it, or the next life.
                if let Err(failure) = self.controller.log.append(&[vec![own(MemberRecord::Served)]]) {
                    end_if_unknown(&failure).await;
                }
            }
            Event::Served => {}
            Event::Knock(knock) => self.own.seating.hear(knock, &self.controller.image),
            Event::Address(address) => self.own.seating.is_at(address),
            Event::Tick(office) => {
                if let Some((write, state)) = self.own.unwritten.take() {
                    self.write(write, state).await;
                }
                self.own.elections.look(&self.controller.image);
                self.own.duties.look(&self.controller.image, &self.controller.config, office);
                self.give_up_when_late();
            }
        }
    }

    fn must_register(&self) -> bool {
        let image = &self.controller.image;
        if self.own.registration.1.is_some() {
            return image.hindrance(image.local_node(), self.started_with()).is_none();
        }
        !image.is_live(image.local_node())
    }

    /// One that may not register answers its controller all the same, and would lead what it led in its last life.
    fn must_fence_itself(&self) -> bool {
        let image = &self.controller.image;
        self.own.registration.1.is_some() && !self.must_register() && image.is_live(image.local_node())
    }

    /// Its traits, and the newest version that it knows.
    fn started_with(&self) -> (Traits, u8) {
        let Some(own) = &self.controller.config.cluster else { unreachable!("it is of a cluster") };
        (own.traits, own.version)
    }

    /// Asks for a turn when there is something to decide, and decides when it is there.
    fn take_turn(&mut self) {
        let now = reactor::now();
        self.own.waits_since = self.own.waits_since.or(Some(now)).filter(|_| !self.jobs.is_empty());
        self.own.turn = match std::mem::replace(&mut self.own.turn, Turn::None) {
            Turn::Granted { after, office, .. } if after.index == self.own.applied => {
                self.decide(after, office.as_ref())
            }
            turn @ Turn::Granted { after, at, .. }
                if after.index > self.own.applied && now.since(at) < QUORUM_SILENCE =>
            {
                turn
            }
            turn @ Turn::Asked(at) if now.since(at) < QUORUM_SILENCE => turn,
            turn @ Turn::Decided(_) => turn,
            Turn::Granted { after, .. } => {
                self.own.cluster.ask(Ask::Decided { after, groups: None });
                Turn::None
            }
            Turn::Asked(_) | Turn::None => Turn::None,
        };
        let wants = !self.jobs.is_empty()
            || self.must_register()
            || self.must_fence_itself()
            || self.own.elections.are_due()
            || self.own.duties.are_due()
            || self.own.seating.is_due(&self.controller.image);
        if wants && matches!(self.own.turn, Turn::None) {
            self.own.cluster.ask(Ask::Turn);
            self.own.turn = Turn::Asked(now);
        }
    }

    fn decide(&mut self, after: Point, office: Option<&Office>) -> Turn {
        let Controller { config, image, log, .. } = &self.controller;
        // What keeps a cluster going is written on a full disk too, as long as it can be.
        let mut working = Working::new(config, image, Room::ForAll);
        let registers = self.must_register() && working.take_own(self.registration(after));
        if self.must_fence_itself() {
            working.take_own(vec![Record::Life { node: image.local_node().0, is_live: false }]);
        }
        for node in office.iter().flat_map(|office| &office.silent).filter(|node| image.is_live(**node)) {
            warn!(%node, "a node is silent, and is fenced");
            working.take_own(vec![Record::Life { node: node.0, is_live: false }]);
        }
        working.take_own(Vec::from_iter(self.own.seating.moved(&working.image)));
        while let Some(records) = self.own.seating.next(&working.image) {
            working.take_own(records);
        }
        let due = self.own.duties.decide(&working.image, config, office);
        working.take_own(due);
        let elected = self.own.elections.decide(&working.image);
        working.take_own(elected);
        (working.room, working.work, self.own.waits_since) = (log.room(), 0, None);
        let done = working.decide(&mut self.jobs);
        let signed = working.sign(|image| self.own.seating.signature(image, after.index));
        let groups = encode_groups(&working.groups).map(Bytes::from);
        self.own.cluster.ask(Ask::Decided {
            after,
            groups: groups.as_ref().ok().filter(|groups| !groups.is_empty()).cloned(),
        });
        match groups {
            Ok(groups) if !groups.is_empty() => {
                let at = reactor::now();
                Turn::Decided(Decided { after, groups, done, registers, at, sent: at })
            }
            groups => {
                let outcome = groups
                    .map(drop)
                    .map_err(|large| Refusal::new(ErrorCode::PolicyViolation, large.to_string()));
                let done = self.settle(done, &outcome.and(signed));
                self.controller.answers.add_behind_all(done);
                Turn::None
            }
        }
    }

    /// The first of all also says what the cluster is, and that the other founders are yet to come.
    fn registration(&self, after: Point) -> Vec<Record> {
        let (image, founding, mut records) = (&self.controller.image, &self.own.who.founding, Vec::new());
        if image.cluster_id().is_empty() {
            records.push(Record::Cluster { id: founding.cluster_id.clone() });
        }
        let (own, version) = self.started_with();
        if image.seats().is_none() {
            records.extend((version > OLDEST).then_some(Record::Version { version }));
            records.extend(founding.seats().all.into_iter().map(Box::new).map(Record::Seat));
            let unknown = founding.founders.iter().filter(|founder| image.node(founder.node).is_none());
            for Founder { node: NodeId(node), disk } in unknown {
                let traits = Traits { only_votes: true, ..Traits::default() };
                records.push(Record::Shards { node: *node, count: disk.shards.max(1) });
                records.extend((disk.shards == 0).then_some(Record::Traits { node: *node, traits }));
            }
        }
        records.push(self.own.seating.registration(image, after.index));
        records.extend(self.own.registration.0.iter().cloned());
        let (node, known) = (
            image.local_node().0,
            image.node(image.local_node()).map(|node| node.traits).unwrap_or_default(),
        );
        let traits = Traits { votes: known.votes, ..own };
        records.extend((traits != known).then_some(Record::Traits { node, traits }));
        records.push(Record::Life { node, is_live: true });
        records
    }

    fn settle(&mut self, mut done: Vec<Box<dyn Job>>, outcome: &Result<(), Refusal>) -> Vec<Box<dyn Job>> {
        self.jobs.settle(outcome);
        for job in &mut done {
            job.settle(outcome);
        }
        done
    }

    fn give_up_when_late(&mut self) {
        let late = |text: &str| Refusal::new(ErrorCode::RequestTimedOut, text);
        match std::mem::replace(&mut self.own.turn, Turn::None) {
            Turn::Decided(Decided { done, at, .. }) if at.elapsed() >= CHANGE_WAITED_FOR => {
                let unknown =
                    late("Most nodes have not confirmed the change in time. It may happen yet, or not.");
                self.settle(done, &Err(unknown)).into_iter().for_each(Job::answer);
            }
            Turn::Decided(mut decided) => {
                // It may have been lost. It can be taken only once. A large one may still be on its way, and heartbeats wait behind each copy.
                let has_gone =
                    decided.sent.elapsed().as_millis() as usize >= decided.groups.len() / REPEATED_BYTES_A_MS;
                if decided.at.elapsed() >= QUORUM_SILENCE && has_gone {
                    decided.sent = reactor::now();
                    self.own
                        .cluster
                        .ask(Ask::Decided { after: decided.after, groups: Some(decided.groups.clone()) });
                }
                self.own.turn = Turn::Decided(decided);
            }
            turn => {
                self.own.turn = turn;
                if self.own.waits_since.is_some_and(|since| since.elapsed() >= CHANGE_WAITED_FOR) {
                    let mut working =
                        Working::new(&self.controller.config, &self.controller.image, Room::ForDeletions);
                    working.refusal = Some(late(
                        "The cluster has no controller that this node can reach. Nothing was changed.",
                    ));
                    let done = working.decide(&mut self.jobs);
                    self.settle(done, &Ok(())).into_iter().for_each(Job::answer);
                }
            }
        }
    }

    /// One image for all of these entries.
    async fn apply(&mut self, first: Index, entries: &[Entry]) -> Result<(), Inconsistent> {
        let (before, is_behind_snapshot) =
            (Arc::clone(&self.controller.image), first - 1 != self.own.applied);
        assert!(!is_behind_snapshot || (self.own.applied < self.own.base.0 && first - 1 == self.own.base.0));
        let (from, groups) =
            (if is_behind_snapshot { &self.own.base.1 } else { &before }, groups_of(entries)?);
        let (image, changes) = if is_behind_snapshot {
            let image = from.replay(&groups)?.renew_topics(usize::MAX).image;
            let changes = image.changes_since(&before);
            (image, changes)
        } else {
            let mut applied = from.apply_all(&groups)?;
            let renewed = applied.image.renew_topics(usize::MAX);
            applied.changes.extend(renewed.changes);
            (renewed.image, applied.changes)
        };
        self.own.applied = first - 1 + entries.len() as u64;
        // Before any shard has it: it would take the replicas of its successor for its own.
        if self.own.seating.is_unseated(&image) {
            end_unseated(Unseated::Gone).await;
        }
        self.own.seating.news(&image).into_iter().for_each(|seats| self.own.cluster.ask(Ask::Seats(seats)));
        let done = self.conclude(first, entries, image.version());
        if image.version() == before.version() {
            self.controller.answers.add_behind_all(done);
        } else {
            self.controller.publish(Arc::new(image), changes, done).await;
            self.tell_nodes();
            self.controller.log.keep_room_for(self.controller.image.partition_count());
            self.own.elections.look(&self.controller.image);
        }
        if self.controller.log.wants_snapshot()
            && !self.own.is_forgetting
            && self.own.applied > self.own.base.0
        {
            (self.own.base, self.own.is_forgetting) =
                ((self.own.applied, Arc::clone(&self.controller.image)), true);
            self.own.cluster.ask(Ask::Forget(self.own.applied));
        }
        Ok(())
    }

    /// Those whose requests are through by what has become of this node's last turn, if these entries tell.
    fn conclude(&mut self, first: Index, entries: &[Entry], version: u64) -> Vec<Box<dyn Job>> {
        let decided = match std::mem::replace(&mut self.own.turn, Turn::None) {
            Turn::Decided(decided) if decided.after.index < self.own.applied => decided,
            turn => {
                self.own.turn = turn;
                return Vec::new();
            }
        };
        let outcome =
            match (decided.after.index + 1).checked_sub(first).map(|place| &entries[place as usize].body) {
                Some(Body::Group(groups)) if *groups == decided.groups => Ok(()),
                Some(_) => Err(Refusal::new(
                    ErrorCode::NotController,
                    "Another change came first. Nothing was changed: ask again.",
                )),
                None => Err(Refusal::new(
                    ErrorCode::RequestTimedOut,
                    "This node was behind. The change may have happened, or not.",
                )),
            };
        if let Some(registered) = self.own.registration.1.take_if(|_| decided.registers && outcome.is_ok()) {
            let _ = registered.try_send(version);
        }
        self.settle(decided.done, &outcome)
    }

    fn tell_nodes(&self) {
        let image = &self.controller.image;
        let is_empty = |node: &NodeId| image.partitions().all(|(_, each)| each.replica_on(*node).is_none());
        self.own.cluster.ask(Ask::Nodes(Nodes {
            drained: image
                .nodes()
                .filter(|node| node.is_leaving())
                .map(|node| node.id)
                .filter(is_empty)
                .collect(),
            live: image.nodes().filter(|node| !node.is_fenced).map(|node| node.id).collect(),
            traits: image.nodes().map(|node| (node.id, node.traits)).collect(),
            version: image.cluster_version(),
        }));
    }

    /// Until it is durable the quorum asks for no other, and this node promises nothing.
    async fn write(&mut self, write: Write, state: Option<Bytes>) {
        if let Some((base, state)) = write.base.as_ref().zip(state.clone()) {
            match self.image_from(state) {
                Ok(image) => self.own.base = (base.last.index, Arc::new(image)),
                Err(fault) => return end(&fault).await,
            }
        }
        let written = match &write.base {
            None => self.append(write.clone()),
            Some(base) => {
                assert_eq!(base.last.index, self.own.base.0);
                match self.snapshot(write.clone()) {
                    // The files that are there go on.
                    Err(failure @ LogError::Io(..)) if state.is_none() => {
                        error!(error = %failure, "metadata snapshot failed");
                        let known = self.own.written_commit.saturating_sub(base.last.index);
                        self.append(Write {
                            base: None,
                            first: write.first + known,
                            entries: write.entries[known as usize..].to_vec(),
                            ..write
                        })
                    }
                    written => written,
                }
            }
        };
        if let Err(failure) = written {
            self.controller.note_failure(&failure).await;
            self.own.unwritten = Some((write, state));
            return;
        }
        self.own.is_forgetting &= write.base.is_none();
        self.own.written_commit = write.commit;
        self.controller.published.send_if_modified(|published| std::mem::take(&mut published.log_failed));
        self.own.cluster.ask(Ask::Synced);
    }

    fn append(&mut self, write: Write) -> Result<(), LogError> {
        self.controller.log.append(&[vec![own(MemberRecord::Written(write))]])
    }

    fn snapshot(&mut self, write: Write) -> Result<(), LogError> {
        let (version, mut state) = (self.own.base.1.version(), self.own.base.1.state());
        state.extend(self.own.who.records(write));
        self.controller
            .log
            .snapshot(version, &state)
            .inspect(|()| info!(version, records = state.len(), "metadata snapshot written"))
    }

    /// For another node: `CRC-32C of the rest 4 | version 8 | groups`, little-endian.
    fn state_for(&self, message: &Message) -> Option<Bytes> {
        let (index, image) = &self.own.base;
        if !matches!(&message.said, Said::Snapshot(base) if base.last.index == *index) {
            return None;
        }
        let mut bytes = [&[0; 4][..], &image.version().to_le_bytes()].concat();
        for records in frames(&image.state()) {
            bytes.extend(encode_groups(&[records.to_vec()]).ok()?);
        }
        let crc = crc32c::crc32c(&bytes[4..]);
        bytes[..4].copy_from_slice(&crc.to_le_bytes());
        Some(bytes.into())
    }

    fn image_from(&self, mut state: Bytes) -> Result<MetadataImage, Inconsistent> {
        let is_whole = state.try_get_u32_le().is_ok_and(|crc| crc == crc32c::crc32c(&state));
        let version = state.try_get_u64_le().ok().filter(|_| is_whole);
        let version = version.ok_or_else(|| Inconsistent("a snapshot was damaged on its way".to_owned()))?;
        image_of(local(&self.controller.config), &decode_groups(&state).map_err(Inconsistent)?, version)
    }
}

impl Working {
    /// A turn may be a deposed controller's, and its image old. So a client is agreed with only by an entry that nobody else can have written,
    /// also where nothing is to change; and not where a change would find no room.
    pub(super) fn sign(
        &mut self,
        signature: impl FnOnce(&MetadataImage) -> Option<Record>,
    ) -> Result<(), Refusal> {
        if !self.has_agreed || planted(Planted::AgreesAlone) {
            return Ok(());
        }
        if self.room < Room::ForChanges && self.groups.is_empty() {
            return Err(Refusal::new(ErrorCode::KafkaStorageError, DISK_IS_FULL));
        }
        self.room = Room::ForAll;
        self.take_own(Vec::from_iter(signature(&self.image)));
        Ok(())
    }

    /// Records that no client has asked for; whether they fit.
    fn take_own(&mut self, records: Vec<Record>) -> bool {
        self.take(Decision { records, answer: () }, Mode::Apply).is_ok()
    }
}

/// A node that went on would have other metadata than the rest.
async fn end(fault: &Inconsistent) {
    error!(%fault, "this node cannot follow the metadata of its cluster, and ends at once");
    reactor::process::end().await;
}
