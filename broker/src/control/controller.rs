//! The one place where metadata changes: decide, commit, publish, answer.
//!
//! Requests are decided one element after another, each against the image that the one before leads to; `jobs` says whose is
//! next. The records of one turn are written and synced together; only then the new image goes to every shard, and a client has
//! its answer when every shard uses that image, so that it can produce to a new topic at once. Between turns the thread rests.
//!
//! A change that is refused because of the disk is not on disk. Where that is not known the process ends before anybody is
//! answered: a topic that goes on taking records after a refused deletion must not be gone at the next start.

mod in_cluster;

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use async_channel::{Receiver, Sender};
use futures_util::future::{Either, select};
use storage::Origin;
use tokio::sync::watch;
use tracing::{error, info};
use wire::kafka::ErrorCode;

use crate::config::BrokerConfig;
use crate::control::admin::Published;
use crate::control::command::{Command, Decision, Mode, Outcomes, Refusal, Rules};
use crate::control::jobs::{Job, Jobs, repeated};
use crate::control::limits::{
    ELEMENTS_GUESSED_MAX, JOBS_MAX, METADATA_BYTES_MAX, PARTITIONS_PER_REQUEST_MAX, REPLACED_IMAGES_MAX,
    TOPIC_RESOLVED_WORK, TOPICS_RENEWED_A_STEP, TURN_BYTES_MAX, TURN_WORK_MAX,
};
use crate::control::metadata_log::{Group, LogError, MetadataLog, Room, encode_groups};
use crate::control::{ImageUpdate, audited};
use crate::metadata::acls::audit;
use crate::metadata::image::{MetadataImage, TopicChange};
use crate::metadata::records::Record;
use crate::metadata::topic_name;
use crate::session::Session;
pub(super) use in_cluster::InCluster;

/// A request on its way to the control thread.
pub(super) struct Proposal(Box<Admit>);

type Admit = dyn FnOnce(&mut Jobs, &MetadataImage) + Send;

impl Proposal {
    /// Of commands that are decided in their order, in the turns of `origin`; and where the outcomes will come.
    pub(super) fn of<C: Command>(
        all: Vec<C>,
        mode: Mode,
        (origin, session): (Origin, Session),
    ) -> (Self, Receiver<Outcomes<C::Answer>>) {
        let (reply, answer) = async_channel::bounded(1);
        let mut partitions_left = PARTITIONS_PER_REQUEST_MAX;
        let client = session.clone();
        let tell = move |(answer, changes): (C::Answer, Vec<String>)| {
            for change in changes {
                audit::changed(&client, &change);
            }
            answer
        };
        let decide = move |working: &mut Working, (command, is_repeated): (C, bool)| {
            if let Some(refusal) = &working.refusal {
                return Err(refusal.clone());
            }
            if is_repeated && let Some(refusal) = command.repeated() {
                return Err(refusal);
            }
            let mut rules =
                Rules { partitions_left, ..Rules::new(&working.image, &working.config, &session, mode) };
            let decided = command.decide(&mut rules);
            partitions_left = rules.partitions_left;
            working.work += rules.work;
            let (decided, image) = (decided?, &working.image);
            let is_audited =
                mode == Mode::Apply && image.acls().are_enforced() && session.principal.user().is_some();
            let changes = if is_audited { audited::changes(image, &decided.records) } else { Vec::new() };
            let answer = working.take(decided, mode)?;
            working.has_agreed |= mode == Mode::Apply && C::IS_OF_CLIENT;
            Ok((answer, changes))
        };
        let admit = move |jobs: &mut Jobs, image: &MetadataImage| {
            let work = all.iter().take(ELEMENTS_GUESSED_MAX).map(|command| command.work(image, mode)).sum();
            let begin = move || {
                let twice = repeated(all.iter().map(Command::key));
                all.into_iter().zip(twice)
            };
            // A client that went away needs no answer.
            jobs.add((origin, work), begin, decide, move |outcomes| {
                drop(reply.try_send(outcomes.into_iter().map(|outcome| outcome.map(&tell)).collect()));
            });
        };
        (Self(Box::new(admit)), answer)
    }

    /// Puts it among those that wait.
    fn admit(self, jobs: &mut Jobs, image: &MetadataImage) {
        self.0(jobs, image);
    }
}

/// The state of the control thread.
#[derive(Debug)]
pub(super) struct Controller {
    pub(super) config: Arc<BrokerConfig>,
    pub(super) log: MetadataLog,
    pub(super) image: Arc<MetadataImage>,
    pub(super) shards: Vec<Sender<ImageUpdate>>,
    pub(super) published: watch::Sender<Published>,
    pub(super) answers: Answers,
}

/// Answers that wait until every shard uses the image that they tell of, in the order of the images. No more images are on
/// their way to a shard than its queue holds, so no more batches wait here.
#[derive(Default)]
pub(super) struct Answers {
    waiting: VecDeque<Waiting>,
    /// Images that no shard uses any more and a request may still look at. The last who lets go of an image frees what no
    /// other shares, and that may take long: it is to be this thread.
    replaced: Vec<Arc<MetadataImage>>,
}

struct Waiting {
    applied: Receiver<()>,
    version: u64,
    done: Vec<Box<dyn Job>>,
    replaced: Arc<MetadataImage>,
    /// Freed here too.
    _changes: Arc<[TopicChange]>,
}

impl std::fmt::Debug for Answers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} batches of answers", self.waiting.len())
    }
}

impl Answers {
    /// Gives the next answers when it is their time; waits for ever when there are none. May be dropped at any time.
    async fn give_next(&mut self) {
        self.next().await.1.into_iter().for_each(Job::answer);
    }

    /// The next version that all shards use, and whose answers have waited for it.
    async fn next(&mut self) -> (u64, Vec<Box<dyn Job>>) {
        let Some(next) = self.waiting.front() else { return std::future::pending().await };
        // Nothing is ever sent: the channel closes when the last shard has let go of its update.
        let _ = next.applied.recv().await;
        let Some(Waiting { version, done, replaced, .. }) = self.waiting.pop_front() else {
            unreachable!("it was there")
        };
        self.replaced.push(replaced);
        self.replaced.retain(|image| Arc::strong_count(image) > 1);
        if self.replaced.len() > REPLACED_IMAGES_MAX {
            self.replaced.remove(0);
        }
        (version, done)
    }

    /// Of a turn that has changed nothing. They may tell of earlier turns too, so they wait for their images.
    fn add_behind_all(&mut self, done: Vec<Box<dyn Job>>) {
        match self.waiting.back_mut() {
            Some(last) => last.done.extend(done),
            None => done.into_iter().for_each(Job::answer),
        }
    }
}

const DISK_IS_FULL: &str = "The disk is full: what room is left for metadata is for deletions.";

/// What one turn adds up to.
pub(super) struct Working {
    config: Arc<BrokerConfig>,
    /// In the metadata log.
    room: Room,
    /// What everybody is told, for nothing can be committed.
    refusal: Option<Refusal>,
    image: MetadataImage,
    groups: Vec<Group>,
    changes: Vec<TopicChange>,
    /// A client is to be told that something is as it wants it.
    has_agreed: bool,
    /// The last decision was a change of the broker's settings, which topics are yet to follow: that is up to who asked for it.
    pub(super) owes_topics: bool,
    /// How often topics were looked at for that: there is a new image also without records.
    renewals: usize,
    /// What it cost so far: one unit is a partition that is made or looked at, about a microsecond.
    pub(super) work: u64,
}

impl Controller {
    /// Serves until nobody can send a request any more. Runs on any executor; syncs of the metadata log hold its thread.
    pub(super) async fn run(mut self, requests: Receiver<Proposal>) {
        let mut jobs = Jobs::default();
        loop {
            if jobs.is_empty() {
                let next = match select(pin!(self.answers.give_next()), pin!(requests.recv())).await {
                    Either::Left(((), _)) => continue,
                    Either::Right((next, _)) => next,
                };
                let Ok(first) = next else { break };
                first.admit(&mut jobs, &self.image);
            }
            while jobs.len() < JOBS_MAX
                && let Ok(next) = requests.try_recv()
            {
                next.admit(&mut jobs, &self.image);
            }
            self.turn(&mut jobs).await;
            while let Either::Left(_) = select(pin!(self.answers.give_next()), pin!(rest())).await {}
        }
        // Shards that stop drop their updates; then the last answers go out too.
        while !self.answers.waiting.is_empty() {
            self.answers.give_next().await;
        }
    }

    /// Decides as much as a turn allows, makes it durable and publishes it.
    async fn turn(&mut self, jobs: &mut Jobs) {
        let mut working = Working::new(&self.config, &self.image, self.log.room());
        let mut done = working.decide(jobs);
        let durable = self.commit(&working.groups).await;
        jobs.settle(&durable);
        for job in &mut done {
            job.settle(&durable);
        }
        if durable.is_err() {
            // What topics follow is durable since earlier turns, whatever others wanted in this one.
            let renewals = if self.image.has_stale_topics() { working.renewals } else { 0 };
            working = Working::new(&self.config, &self.image, self.log.room());
            (0..renewals).take_while(|_| working.renew_some_topics()).for_each(drop);
        }
        if working.groups.is_empty() && working.renewals == 0 {
            return self.answers.add_behind_all(done);
        }
        let versions = working.groups.len() as u64;
        assert_eq!(
            working.image.version(),
            self.image.version() + versions,
            "a version is a group of the log"
        );
        // Only what was written says that the log is well again.
        self.published.send_modify(|published| published.log_failed &= versions == 0);
        self.publish(Arc::new(working.image), working.changes, done).await;
        self.snapshot_when_due().await;
    }

    /// Returns when the records are committed, or refused. With one node that is a sync of its metadata log, which holds this thread and
    /// nothing else: shards never wait for it.
    async fn commit(&mut self, groups: &[Group]) -> Result<(), Refusal> {
        if groups.is_empty() {
            return Ok(());
        }
        let Err(failure) = self.log.append(groups) else { return Ok(()) };
        self.note_failure(&failure).await;
        Err(Refusal::new(ErrorCode::KafkaStorageError, format!("The metadata log failed: {failure}.")))
    }

    async fn note_failure(&mut self, failure: &LogError) {
        end_if_unknown(failure).await;
        // Whoever asks again would make it say so again.
        if !self.published.borrow().log_failed {
            error!(error = %failure, "metadata cannot be made durable, changes are refused");
        }
        self.published.send_modify(|published| published.log_failed = true);
    }

    /// The shards get the next image; those who are `done` wait for that.
    async fn publish(
        &mut self,
        image: Arc<MetadataImage>,
        changes: Vec<TopicChange>,
        done: Vec<Box<dyn Job>>,
    ) {
        let (version, changes): (u64, Arc<[TopicChange]>) = (image.version(), changes.into());
        let replaced = std::mem::replace(&mut self.image, Arc::clone(&image));
        self.published.send_modify(|published| published.image = image);
        let (receipt, applied) = async_channel::bounded(1);
        for shard in &self.shards {
            let (image, changes) = (Arc::clone(&self.image), Arc::clone(&changes));
            // A shard that is gone needs no image.
            let _ = shard.send(ImageUpdate { image, changes, receipt: receipt.clone() }).await;
        }
        self.answers.waiting.push_back(Waiting { applied, version, done, replaced, _changes: changes });
    }

    async fn snapshot_when_due(&mut self) {
        if !self.log.wants_snapshot() {
            return;
        }
        let (version, state) = (self.image.version(), self.image.state());
        match self.log.snapshot(version, &state) {
            Ok(()) => info!(version, records = state.len(), "metadata snapshot written"),
            Err(failure) => {
                end_if_unknown(&failure).await;
                error!(error = %failure, "metadata snapshot failed");
            }
        }
    }
}

impl Working {
    fn new(config: &Arc<BrokerConfig>, image: &MetadataImage, room: Room) -> Self {
        Self {
            config: Arc::clone(config),
            room,
            refusal: None,
            image: image.clone(),
            groups: Vec::new(),
            changes: Vec::new(),
            has_agreed: false,
            owes_topics: false,
            renewals: 0,
            work: 0,
        }
    }

    /// As much as a turn allows; the requests that are through.
    fn decide(&mut self, jobs: &mut Jobs) -> Vec<Box<dyn Job>> {
        let (mut done, mut bytes) = (Vec::new(), 0);
        while self.work < TURN_WORK_MAX.get() && bytes < TURN_BYTES_MAX && !jobs.is_empty() {
            let before = self.groups.len();
            done.extend(jobs.step(self));
            if self.config.cluster.is_some() {
                bytes += encode_groups(&self.groups[before..]).map_or(TURN_BYTES_MAX, |groups| groups.len());
            }
        }
        done
    }

    /// With default settings and no topic.
    #[cfg(test)]
    pub(super) fn empty() -> Self {
        let config = Arc::new(BrokerConfig::new(crate::config::Settings::default()).unwrap());
        let node = crate::ids::NodeId(config.server.node_id);
        let local = crate::metadata::image::Local { node, settings: Arc::clone(&config.settings) };
        Self::new(&config, &MetadataImage::empty(local).unwrap(), Room::ForAll)
    }

    /// Takes a decision over into the working image.
    fn take<T>(&mut self, decision: Decision<T>, mode: Mode) -> Result<T, Refusal> {
        let Decision { records, answer } = decision;
        if records.is_empty() {
            return Ok(answer);
        }
        let is_own = matches!(&records[0], Record::Topic { name, .. } if topic_name::is_internal(name));
        if mode == Mode::Apply && self.room < Room::needed_by(&records) && !is_own {
            return Err(Refusal::new(ErrorCode::KafkaStorageError, DISK_IS_FULL));
        }
        let applied = self.image.apply(&records).map_err(|fault| {
            error!(%fault, "a decision does not fit the metadata that it was made for");
            Refusal::new(ErrorCode::UnknownServerError, fault.to_string())
        })?;
        self.work += work_of(&applied.changes);
        let said_bytes = applied.image.said_bytes();
        if said_bytes > METADATA_BYTES_MAX.max(self.image.said_bytes()) && !is_own {
            let text = format!(
                "Names, settings and quotas in the metadata may take no more than {METADATA_BYTES_MAX} bytes, whatever the \
                 settings are: topics or settings must be deleted first."
            );
            return Err(Refusal::new(ErrorCode::PolicyViolation, text));
        }
        if mode == Mode::Apply {
            self.owes_topics = records.iter().any(|record| matches!(record, Record::BrokerConfig { .. }));
            self.image = applied.image;
            self.changes.extend(applied.changes);
            self.groups.push(records);
        }
        Ok(answer)
    }

    /// Some more topics follow the broker's settings; whether there are others.
    pub(super) fn renew_some_topics(&mut self) -> bool {
        let applied = self.image.renew_topics(TOPICS_RENEWED_A_STEP.count());
        self.work += TOPICS_RENEWED_A_STEP.get() * TOPIC_RESOLVED_WORK + work_of(&applied.changes);
        self.image = applied.image;
        self.changes.extend(applied.changes);
        self.renewals += 1;
        self.image.has_stale_topics()
    }
}

/// Ends the process when nobody knows what the next start will find. Clients see a connection that closes, and ask again.
async fn end_if_unknown(failure: &LogError) {
    if matches!(failure, LogError::Unknown(..)) {
        error!(error = %failure, "the metadata on disk are not known any more: the broker ends at once, its next start reads them");
        reactor::process::end().await;
    }
}

/// Each topic that changed is made anew, with all its partitions.
fn work_of(changes: &[TopicChange]) -> u64 {
    let partitions = |change: &TopicChange| match change {
        TopicChange::Created(topic) | TopicChange::Removed(topic) => topic.partitions.len() as u64,
        TopicChange::Changed { after, .. } => after.partitions.len() as u64,
    };
    changes.iter().map(partitions).sum()
}

/// Lets all others on this thread have their turn.
async fn rest() {
    let mut is_rested = false;
    let once = std::future::poll_fn(|context| {
        if std::mem::replace(&mut is_rested, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    });
    once.await;
}

#[cfg(test)]
mod tests;
