//! The controller, through which every metadata change passes: decide, commit, publish, respond.
//!
//! The controller works in *rounds* and yields between them. It decides requests one element at a time, each
//! against the image that the previous one produced; `jobs` chooses the next request. The records of a round
//! are written and synced together. Only then is the new image sent to the shards. A client gets its response
//! once every shard has applied that image, so it can produce to a new topic immediately.
//!
//! A change that is rejected because of a disk error is guaranteed not to be on disk. If that cannot be
//! guaranteed, the process exits before responding: a topic that keeps accepting records after its deletion
//! was rejected must not be gone after the next restart.

mod in_cluster;

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use async_channel::{Receiver, Sender};
use broker_config::BrokerConfig;
use broker_metadata::access::audit;
use broker_metadata::apply::ImageDelta;
use broker_metadata::creators::Creator;
use broker_metadata::image::{MetadataImage, TopicChange};
use broker_metadata::quota_buckets::QuotaBuckets;
use broker_metadata::records::Record;
use broker_metadata::session::{Principal, Session};
use broker_metadata::topic_name;
use futures_util::future::{Either, select};
use reactor::resource::ClientKey;
use tokio::sync::watch;
use tracing::{error, info};
use wire::kafka::ErrorCode;

use crate::capacity::shares;
use crate::command::{Command, CommandContext, CommandError, Decision, Mode, Outcomes};
use crate::commands::namespaces;
use crate::jobs::{Job, Jobs, find_duplicates};
use crate::limits::{
    ELEMENTS_ESTIMATED_MAX, JOBS_MAX, PARTITIONS_PER_REQUEST_MAX, REPLACED_IMAGES_MAX, ROUND_BYTES_MAX,
    ROUND_WORK_MAX, TOPIC_REFRESH_WORK, TOPICS_PER_REFRESH_STEP, UPDATES_MAX,
};
use crate::metadata_log::{Capacity, MetadataBatch, MetadataLog, MetadataLogError, encode_batches};
use crate::mutation_quota::MutationQuota;
use crate::published::PublishedState;
use crate::{ImageUpdate, audit_summary, capacity};
pub(super) use in_cluster::{ClusterState, RecoveredState};

/// A request in transit to the control thread.
pub(super) struct Proposal(Box<Admit>);

type Admit = dyn FnOnce(&mut Jobs, &MetadataImage) + Send;

impl Proposal {
    /// Wraps commands that are decided in order and scheduled under `client_key`. Also returns the receiver
    /// of their outcomes.
    pub(super) fn new<C: Command>(
        commands: Vec<C>,
        mode: Mode,
        client_key: ClientKey,
        session: Session,
        mutation_quota: Option<Arc<MutationQuota>>,
    ) -> (Self, Receiver<Outcomes<C::Response>>) {
        let (reply, receiver) = async_channel::bounded(1);
        let client = session.clone();
        let mut request = RequestState {
            mode,
            session,
            mutation_quota,
            has_namespace_quotas: C::HAS_NAMESPACE_QUOTAS,
            is_from_client: C::IS_CLIENT_REQUEST,
            partitions_left: PARTITIONS_PER_REQUEST_MAX,
        };
        let log_and_respond = move |(response, changes): (C::Response, Vec<String>)| {
            for change in changes {
                audit::log_change(&client, &change);
            }
            response
        };
        let decide = move |round: &mut Round, (command, is_duplicate): (C, bool)| {
            if let Some(error) = &round.error {
                return Err(error.clone());
            }
            if is_duplicate && let Some(error) = command.duplicate_error() {
                return Err(error);
            }
            let mut context = CommandContext {
                partitions_left: request.partitions_left,
                ..CommandContext::new(&round.image, &round.config, &request.session, mode)
            };
            let decision = command
                .decide(&mut context)
                .and_then(|decision| context.require_version(&decision.records).map(|()| decision));
            request.partitions_left = context.partitions_left;
            round.work += context.work;
            let (Decision { records, response }, mutated) = (decision?, context.mutated_partitions);
            let changes = request.accept(round, records, mutated)?;
            Ok((response, changes))
        };
        let admit =
            move |jobs: &mut Jobs, image: &MetadataImage| {
                let work = commands
                    .iter()
                    .take(ELEMENTS_ESTIMATED_MAX)
                    .map(|command| command.estimated_work(image, mode))
                    .sum();
                let begin = move || {
                    let duplicates = find_duplicates(commands.iter().map(Command::key));
                    commands.into_iter().zip(duplicates)
                };
                // The send fails if the client has gone away, which is harmless.
                jobs.add(client_key, work, begin, decide, move |outcomes| {
                    drop(reply.try_send(
                        outcomes.into_iter().map(|outcome| outcome.map(&log_and_respond)).collect(),
                    ));
                });
            };
        (Self(Box::new(admit)), receiver)
    }

    /// Adds the request to the job queue.
    fn admit(self, jobs: &mut Jobs, image: &MetadataImage) {
        self.0(jobs, image);
    }
}

/// What the commands of one [`Proposal`] share, whatever their type.
struct RequestState {
    mode: Mode,
    session: Session,
    mutation_quota: Option<Arc<MutationQuota>>,
    has_namespace_quotas: bool,
    is_from_client: bool,
    partitions_left: usize,
}

impl RequestState {
    /// Adds the records of a command that creates or deletes `mutated` partitions to the round, if the quotas allow it.
    /// Returns the changes for the audit log.
    fn accept(
        &self,
        round: &mut Round,
        mut records: Vec<Record>,
        mutated: usize,
    ) -> Result<Vec<String>, CommandError> {
        crate::protection::check(&round.image, &round.config, &self.session, &records, &mut round.work)?;
        let applies = self.mode == Mode::Apply;
        let quota = self.mutation_quota.as_ref().filter(|_| applies && mutated > 0);
        if let Some(Err(error)) = quota.map(|quota| quota.admit(&round.mutation_buckets)) {
            // The partitions have already been assigned, so the rejection was not free.
            round.work += mutated as u64;
            return Err(error);
        }
        let is_audited = applies
            && match self.session.principal {
                Principal::User(_) => true,
                Principal::Anonymous => {
                    round.image.acls().are_enforced() || records.iter().any(audit_summary::changes_access)
                }
                Principal::Broker => false,
            };
        let changes =
            if is_audited { audit_summary::describe_changes(&round.image, &records) } else { Vec::new() };
        let creator = shares::creator_of(&round.image, &round.config, &self.session);
        if let Some(creator) = creator {
            shares::charge(&round.image, creator, &mut records);
        }
        let creator = creator.or_else(|| shares::charged_in(&records));
        round.accept(records, self.mode, self.has_namespace_quotas, creator)?;
        if let Some(quota) = quota {
            quota.record(&round.mutation_buckets, mutated);
        }
        round.has_client_success |= applies && self.is_from_client;
        Ok(changes)
    }
}

/// The state of the control thread.
#[derive(Debug)]
pub(super) struct Controller {
    pub(super) config: Arc<BrokerConfig>,
    pub(super) log: MetadataLog,
    pub(super) image: Arc<MetadataImage>,
    pub(super) shards: Vec<Sender<ImageUpdate>>,
    pub(super) published: watch::Sender<PublishedState>,
    pub(super) pending: PendingResponses,
}

/// Responses that wait until every shard has applied the image that they describe, in image order. The queue
/// is bounded by the capacity of the shards' update channels.
#[derive(Default)]
pub(super) struct PendingResponses {
    waiting: VecDeque<PendingUpdate>,
    /// Set while the shards are too far behind to be sent the newest image.
    withheld: Option<WithheldUpdate>,
    /// Images that no shard uses any more but that a request may still reference. Dropping the last reference
    /// can take long, so this thread keeps one in order to do it.
    replaced: Vec<Arc<MetadataImage>>,
}

struct PendingUpdate {
    applied: Receiver<()>,
    version: u64,
    completed: Vec<Box<dyn Job>>,
    replaced: Arc<MetadataImage>,
    /// Held so that this thread frees it.
    _changes: Arc<[TopicChange]>,
}

/// See [`Controller::publish_without_waiting`].
struct WithheldUpdate {
    /// The last image that the shards were sent.
    last_sent: Arc<MetadataImage>,
    /// The jobs that wait for a later image.
    completed: Vec<Box<dyn Job>>,
}

impl std::fmt::Debug for PendingResponses {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} batches of pending responses", self.waiting.len())
    }
}

impl PendingResponses {
    /// Sends the next batch of responses once it is due. Never completes if there is none. Cancel safe.
    async fn respond_next(&mut self) {
        self.next().await.1.into_iter().for_each(Job::respond);
    }

    /// Waits until all shards have applied the next image. Returns its version and the jobs that were waiting
    /// for it.
    async fn next(&mut self) -> (u64, Vec<Box<dyn Job>>) {
        let Some(next) = self.waiting.front() else { return std::future::pending().await };
        // Nothing is ever sent: the channel closes when the last shard drops its update.
        let _ = next.applied.recv().await;
        let Some(PendingUpdate { version, completed, replaced, .. }) = self.waiting.pop_front() else {
            unreachable!("the queue had a front element")
        };
        self.replaced.push(replaced);
        self.replaced.retain(|image| Arc::strong_count(image) > 1);
        if self.replaced.len() > REPLACED_IMAGES_MAX {
            self.replaced.remove(0);
        }
        (version, completed)
    }

    /// Queues the jobs of a round that changed nothing. Their responses may reflect earlier rounds, so they
    /// wait for all pending images.
    fn push_after_pending(&mut self, completed: Vec<Box<dyn Job>>) {
        match (&mut self.withheld, self.waiting.back_mut()) {
            (Some(withheld), _) => withheld.completed.extend(completed),
            (None, Some(last)) => last.completed.extend(completed),
            (None, None) => completed.into_iter().for_each(Job::respond),
        }
    }
}

const DISK_FULL_MESSAGE: &str = "The disk is full: the remaining metadata space is reserved for deletions.";

/// The accumulated state of one round.
pub(super) struct Round {
    config: Arc<BrokerConfig>,
    /// Which changes the metadata log has space for.
    capacity: Capacity,
    /// If set, every command fails with this error, because nothing can be committed.
    error: Option<CommandError>,
    image: MetadataImage,
    /// An earlier state of `image`, and the number of `batches` that it includes. See [`Self::roll_back`].
    savepoint: (MetadataImage, usize),
    batches: Vec<MetadataBatch>,
    changes: Vec<TopicChange>,
    /// Whether a client's command has succeeded in this round, with or without records.
    has_client_success: bool,
    /// Whether the last decision changed the broker configuration. The job that made the change must then
    /// refresh the topics.
    pub(super) needs_topic_refresh: bool,
    /// The number of topic refresh steps, which produce a new image even without records.
    refresh_steps: usize,
    /// [`Jobs::mutation_buckets`], which the round holds while it decides.
    mutation_buckets: QuotaBuckets,
    /// The cost so far in work units. One unit is creating or visiting one partition, about a microsecond.
    pub(super) work: u64,
}

impl Controller {
    /// Serves until the request channel is closed. Runs on any executor, but blocks its thread while syncing
    /// the metadata log.
    pub(super) async fn run(mut self, requests: Receiver<Proposal>) {
        let mut jobs = Jobs::default();
        loop {
            if jobs.is_empty() {
                let next = match select(pin!(self.pending.respond_next()), pin!(requests.recv())).await {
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
            self.run_round(&mut jobs).await;
            while let Either::Left(_) = select(pin!(self.pending.respond_next()), pin!(yield_now())).await {}
        }
        // Shards that stop drop their updates, which releases the remaining responses. An update that a shard has not
        // received is dropped only with both ends of its channel.
        self.shards.clear();
        while !self.pending.waiting.is_empty() {
            self.pending.respond_next().await;
        }
    }

    /// Decides one round's worth of commands, then commits and publishes the result.
    async fn run_round(&mut self, jobs: &mut Jobs) {
        let mut round = Round::new(&self.config, &self.image, self.log.capacity());
        let mut completed = round.decide(jobs);
        let durable = self.commit(&round.batches).await;
        jobs.settle(&durable);
        for job in &mut completed {
            job.settle(&durable);
        }
        if durable.is_err() {
            // Keep the topic refresh: the broker configuration that it applies was committed in an earlier
            // round.
            let refresh_steps = if self.image.has_stale_topics() { round.refresh_steps } else { 0 };
            round = Round::new(&self.config, &self.image, self.log.capacity());
            (0..refresh_steps).take_while(|_| round.refresh_topics_step()).for_each(drop);
        }
        if round.batches.is_empty() && round.refresh_steps == 0 {
            return self.pending.push_after_pending(completed);
        }
        let versions = round.batches.len() as u64;
        assert_eq!(
            round.image.version(),
            self.image.version() + versions,
            "each batch advances the version by one"
        );
        // Only a successful write shows that the log is healthy again.
        self.published.send_modify(|published| published.log_failed &= versions == 0);
        self.publish(Arc::new(round.image), round.changes, completed).await;
        self.snapshot_when_due().await;
    }

    /// Commits the batches. On a standalone node this syncs the metadata log, which blocks only this thread;
    /// shards never wait for it.
    async fn commit(&mut self, batches: &[MetadataBatch]) -> Result<(), CommandError> {
        if batches.is_empty() {
            return Ok(());
        }
        let Err(failure) = self.log.append(batches) else { return Ok(()) };
        self.record_failure(&failure).await;
        Err(CommandError::new(ErrorCode::KafkaStorageError, format!("The metadata log failed: {failure}.")))
    }

    async fn record_failure(&mut self, failure: &MetadataLogError) {
        exit_if_indeterminate(failure).await;
        // Log only the first failure, because every client retry would repeat it.
        if !self.published.borrow().log_failed {
            error!(error = %failure, "failed to persist metadata; changes are rejected");
        }
        self.published.send_modify(|published| published.log_failed = true);
    }

    /// Sends the next image to the shards. The `completed` jobs respond once all shards have applied it.
    async fn publish(
        &mut self,
        image: Arc<MetadataImage>,
        changes: Vec<TopicChange>,
        completed: Vec<Box<dyn Job>>,
    ) {
        let replaced = self.replace_image(image);
        self.send_to_shards(replaced, changes, completed).await;
    }

    /// Like [`Self::publish`], but withholds the image if a shard's queue may be full, as it is while the shard
    /// recovers its logs. A cluster node must not wait for that, because it would stop persisting the quorum's
    /// writes and be fenced.
    async fn publish_without_waiting(
        &mut self,
        image: Arc<MetadataImage>,
        changes: Vec<TopicChange>,
        completed: Vec<Box<dyn Job>>,
    ) {
        if self.pending.withheld.is_none() && self.pending.waiting.len() < UPDATES_MAX.count() {
            return self.publish(image, changes, completed).await;
        }
        let last_sent = self.replace_image(image);
        self.pending
            .withheld
            .get_or_insert(WithheldUpdate { last_sent, completed: Vec::new() })
            .completed
            .extend(completed);
    }

    /// Sends all withheld images as one update, once the shards have applied all earlier ones.
    async fn publish_withheld(&mut self) {
        if self.pending.waiting.is_empty()
            && let Some(WithheldUpdate { last_sent, completed }) = self.pending.withheld.take()
        {
            let changes = self.image.changes_since(&last_sent);
            self.send_to_shards(last_sent, changes, completed).await;
        }
    }

    fn replace_image(&mut self, image: Arc<MetadataImage>) -> Arc<MetadataImage> {
        self.published.send_modify(|published| published.image = Arc::clone(&image));
        std::mem::replace(&mut self.image, image)
    }

    /// Sends the current image to the shards. `changes` lead to it from `replaced`, which they were sent last.
    async fn send_to_shards(
        &mut self,
        replaced: Arc<MetadataImage>,
        changes: Vec<TopicChange>,
        completed: Vec<Box<dyn Job>>,
    ) {
        let (version, changes): (u64, Arc<[TopicChange]>) = (self.image.version(), changes.into());
        let (receipt, applied) = async_channel::bounded(1);
        for shard in &self.shards {
            let (image, changes) = (Arc::clone(&self.image), Arc::clone(&changes));
            // The send fails if the shard has stopped, which is harmless.
            let _ = shard.send(ImageUpdate { image, changes, receipt: receipt.clone() }).await;
        }
        self.pending.waiting.push_back(PendingUpdate {
            applied,
            version,
            completed,
            replaced,
            _changes: changes,
        });
    }

    async fn snapshot_when_due(&mut self) {
        if !self.log.wants_snapshot() {
            return;
        }
        let (version, mut records) = (self.image.version(), 0_usize);
        match self.log.snapshot(version, self.image.snapshot_iter().inspect(|_| records += 1)) {
            Ok(()) => info!(version, records, "metadata snapshot written"),
            Err(failure) => {
                exit_if_indeterminate(&failure).await;
                error!(error = %failure, "metadata snapshot failed");
            }
        }
    }
}

impl Round {
    fn new(config: &Arc<BrokerConfig>, image: &MetadataImage, capacity: Capacity) -> Self {
        Self {
            config: Arc::clone(config),
            capacity,
            error: None,
            image: image.clone(),
            savepoint: (image.clone(), 0),
            batches: Vec::new(),
            changes: Vec::new(),
            has_client_success: false,
            needs_topic_refresh: false,
            refresh_steps: 0,
            mutation_buckets: QuotaBuckets::default(),
            work: 0,
        }
    }

    /// Decides commands until the round is full. Returns the jobs that are complete.
    fn decide(&mut self, jobs: &mut Jobs) -> Vec<Box<dyn Job>> {
        let (mut completed, mut bytes) = (Vec::new(), 0);
        self.mutation_buckets = std::mem::take(&mut jobs.mutation_buckets);
        while self.work < ROUND_WORK_MAX.get() && bytes < ROUND_BYTES_MAX && !jobs.is_empty() {
            let before = self.batches.len();
            completed.extend(jobs.step(self));
            if self.config.cluster.is_some() {
                bytes +=
                    encode_batches(&self.batches[before..]).map_or(ROUND_BYTES_MAX, |batches| batches.len());
            }
        }
        jobs.mutation_buckets = std::mem::take(&mut self.mutation_buckets);
        completed
    }

    /// Returns a round with the default configuration and no topics.
    #[cfg(test)]
    pub(super) fn empty() -> Self {
        let config = Arc::new(BrokerConfig::new(broker_config::Settings::default()).unwrap());
        let node = broker_config::ids::NodeId(config.server.node_id);
        let local = broker_metadata::image::LocalContext { node, settings: Arc::clone(&config.settings) };
        Self::new(&config, &MetadataImage::empty(local).unwrap(), Capacity::Unrestricted)
    }

    /// Applies a command's records to the round's image, or only checks them for a validate-only request. They must
    /// fit in the shares of `creator`.
    fn accept(
        &mut self,
        records: Vec<Record>,
        mode: Mode,
        has_quotas: bool,
        creator: Option<Creator>,
    ) -> Result<(), CommandError> {
        if records.is_empty() {
            return Ok(());
        }
        if mode == Mode::Apply
            && self.capacity < Capacity::needed_by(&records)
            && !creates_internal_topic(&records)
        {
            return Err(CommandError::new(ErrorCode::KafkaStorageError, DISK_FULL_MESSAGE));
        }
        match (apply(&mut self.image, &self.config, &records, has_quotas, creator, &mut self.work), mode) {
            (Ok(changes), Mode::Apply) => {
                self.needs_topic_refresh =
                    records.iter().any(|record| matches!(record, Record::BrokerConfig { .. }));
                self.changes.extend(changes);
                self.batches.push(records);
                Ok(())
            }
            (result, _) => {
                self.roll_back();
                result.map(drop)
            }
        }
    }

    /// Restores the image that results from the accepted batches. The savepoint advances, so no batch is applied
    /// more than twice.
    fn roll_back(&mut self) {
        let (image, included) = &mut self.savepoint;
        for batch in &self.batches[*included..] {
            let applied = image.apply_in_place(batch);
            assert!(applied.is_ok(), "an accepted batch cannot be applied again");
        }
        *included = self.batches.len();
        self.image = image.clone();
    }

    /// Refreshes the configuration of some stale topics. Returns whether more remain.
    pub(super) fn refresh_topics_step(&mut self) -> bool {
        let applied = self.image.refresh_topic_configs(TOPICS_PER_REFRESH_STEP.count());
        self.work += TOPICS_PER_REFRESH_STEP.get() * TOPIC_REFRESH_WORK + work_of(&applied.changes);
        self.image = applied.image;
        self.changes.extend(applied.changes);
        self.savepoint = (self.image.clone(), self.batches.len());
        self.refresh_steps += 1;
        self.image.has_stale_topics()
    }
}

/// Returns the image that `records` would produce, with its changed topics. A refusal is not audited.
///
/// # Errors
/// Fails if the records violate a limit, a quota or a protection, as they would when a client's command returns them.
pub fn preview(context: &mut CommandContext<'_>, records: &[Record]) -> Result<ImageDelta, CommandError> {
    context.require_version(records)?;
    crate::protection::check(context.image, context.config, &Session::INTERNAL, records, &mut context.work)?;
    let mut image = context.image.clone();
    let changes = apply(&mut image, context.config, records, true, None, &mut context.work)?;
    Ok(ImageDelta { image, changes })
}

fn creates_internal_topic(records: &[Record]) -> bool {
    matches!(records.first(), Some(Record::Topic { name, .. }) if topic_name::is_internal(name))
}

/// Applies records and checks the limits. This happens in place, because copying the paths through the image's indexes
/// for each decision would cost more than the decision.
fn apply(
    image: &mut MetadataImage,
    config: &BrokerConfig,
    records: &[Record],
    has_quotas: bool,
    creator: Option<Creator>,
    work: &mut u64,
) -> Result<Vec<TopicChange>, CommandError> {
    let bytes_before = image.accounted_bytes();
    let counts_before = capacity::Counts::of(image);
    let namespaces_before = image.namespaces().clone();
    let changes = image.apply_in_place(records).map_err(|fault| {
        error!(%fault, "a command produced records that are inconsistent with the metadata image");
        CommandError::new(ErrorCode::UnknownServerError, fault.to_string())
    })?;
    *work += work_of(&changes);
    namespaces::check_isolation(image, &namespaces_before, records)?;
    if has_quotas {
        namespaces::check_quotas(image, &namespaces_before, records, &changes)?;
    }
    capacity::check_queues(image, config, counts_before, records)?;
    if let Some(creator) = creator {
        shares::check(image, config, counts_before, creator, &changes)?;
    }
    let limit = capacity::metadata_bytes_limit(image, config);
    if image.accounted_bytes() > limit.max(bytes_before) && !creates_internal_topic(records) {
        let text = format!(
            "Names, configuration and quotas in the metadata have a hard limit of {limit} bytes. Delete \
             topics or configuration overrides first."
        );
        return Err(CommandError::new(ErrorCode::PolicyViolation, text));
    }
    Ok(changes)
}

/// Terminates the process if it is unknown what the next startup will find on disk. Clients see their
/// connection close and retry.
async fn exit_if_indeterminate(failure: &MetadataLogError) {
    if matches!(failure, MetadataLogError::Indeterminate(..)) {
        error!(error = %failure, "the state of the metadata on disk is unknown; exiting so that the next startup recovers it");
        reactor::process::exit_fatal().await;
    }
}

/// Returns the work units for `changes`. Each changed topic is copied with all its partitions.
fn work_of(changes: &[TopicChange]) -> u64 {
    let partitions = |change: &TopicChange| match change {
        TopicChange::Created(topic) | TopicChange::Removed(topic) => topic.partitions.len() as u64,
        TopicChange::Changed { after, .. } => after.partitions.len() as u64,
    };
    changes.iter().map(partitions).sum()
}

/// Yields to the other tasks on this thread, on any executor.
async fn yield_now() {
    let mut has_yielded = false;
    let once = std::future::poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    });
    once.await;
}

#[cfg(test)]
mod tests;
