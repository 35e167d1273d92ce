//! A runner's ownership of its partitions during one generation of the group: their positions, fetches and commits.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use broker_client::cluster::CoordinatorType;
use broker_client::error::CliError;
use broker_client::fetch::{Fetch, leader_of};
use broker_client::interrupt;
use broker_client::membership::{Heartbeats, Membership};
use broker_client::offsets::last_stable_offsets;
use broker_client::output::note;
use broker_client::position::Position;
use broker_client::router::Router;
use broker_client::transaction::{self, Producer, TopicPartition};
use broker_command_line::CommandLine;
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::BatchBuilder;
use wire::kafka::fetch::PartitionData;
use wire::kafka::metadata::{MetadataRequest, MetadataRequestTopic, MetadataResponseTopic};
use wire::kafka::txn_offset_commit::{
    TxnOffsetCommitRequest, TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};

use crate::args::RunArgs;
use crate::limits::{INPUT_BYTES_MAX, TRANSACTION_TIMEOUT};
use crate::progress::Progress;
use crate::sink::Target;

/// How often the runner looks for added partitions and recreated topics.
const METADATA_INTERVAL: Duration = Duration::from_secs(1);
/// How often a pause checks whether the session has ended.
const PAUSE_STEP: Duration = Duration::from_millis(50);

/// The state of a runner between two rebalances.
pub(crate) struct Session<'a> {
    args: &'a RunArgs,
    router: &'a mut Router,
    membership: &'a Membership,
    heartbeats: Heartbeats,
    producer: Producer,
    /// The source's metadata from before the assignment.
    source: Rc<MetadataResponseTopic>,
    metadata_checked_at: Instant,
    /// The number of fetch rounds so far.
    round: usize,
    pub(crate) targets: Vec<Target>,
    pub(crate) dead_letter_target: Option<Target>,
    /// The committed progress of each assigned partition.
    pub(crate) progress: BTreeMap<i32, Progress>,
}

impl<'a> Session<'a> {
    /// Ends this runner's unfinished transaction, joins the group, and reads the positions of the assigned partitions.
    pub(crate) fn start(
        args: &'a RunArgs,
        router: &'a mut Router,
        membership: &'a mut Membership,
        transactional_id: &str,
    ) -> Result<Self, CliError> {
        let source = router.retry(|router| router.topic(&args.from))?;
        let mut resolve = |name: &String| Target::resolve(router, args, name);
        let targets = args.to.iter().map(&mut resolve).collect::<Result<_, _>>()?;
        let dead_letter_target = args.dead_letter.as_ref().map(resolve).transpose()?;
        let producer = Producer::init(router, transactional_id, TRANSACTION_TIMEOUT)?;
        membership.reconnect(&mut router.cluster)?;
        let assigned = membership.join(source.partitions.len())?;
        let mut session = Self {
            args,
            router,
            heartbeats: membership.start_heartbeats(),
            membership,
            producer,
            source,
            metadata_checked_at: Instant::now(),
            round: 0,
            targets,
            dead_letter_target,
            progress: BTreeMap::new(),
        };
        if !assigned.is_empty() {
            session.load_progress(&assigned)?;
        }
        Ok(session)
    }

    /// Returns whether the runner should start another batch. Correctness does not depend on this hint.
    pub(crate) fn is_active(&self) -> bool {
        self.heartbeats.is_stable() && !interrupt::is_interrupted()
    }

    /// Sleeps until `deadline`, or until the session is no longer active.
    pub(crate) fn pause_until(&self, deadline: Instant) {
        while self.is_active() && Instant::now() < deadline {
            std::thread::sleep(deadline.saturating_duration_since(Instant::now()).min(PAUSE_STEP));
        }
    }

    /// Returns whether a topic has gained partitions or the source has been recreated, which needs a new session.
    pub(crate) fn have_topics_changed(&mut self) -> Result<bool, CliError> {
        if self.metadata_checked_at.elapsed() < METADATA_INTERVAL {
            return Ok(false);
        }
        self.metadata_checked_at = Instant::now();
        self.router.forget_topics();
        for target in self.targets.iter().chain(&self.dead_letter_target) {
            if !target.is_current(self.router)? {
                return Ok(true);
            }
        }
        let source = self.router.retry(|router| router.topic(&self.args.from))?;
        Ok(source.topic_id != self.source.topic_id || source.partitions.len() != self.source.partitions.len())
    }

    /// Returns the last stable offset of each source partition.
    pub(crate) fn end_offsets(&mut self) -> Result<BTreeMap<i32, i64>, CliError> {
        self.router.retry(|router| {
            let topic = router.topic(&self.args.from)?;
            last_stable_offsets(&mut router.cluster, &topic)
        })
    }

    /// Returns the assigned partitions, grouped by leader. Their order rotates on each call, because the first
    /// partition may fill a whole fetch response and starve the others.
    pub(crate) fn next_round(&mut self) -> Result<BTreeMap<i32, Vec<i32>>, CliError> {
        let topic = self.router.retry(|router| router.topic(&self.args.from))?;
        let mut leaders = BTreeMap::<i32, Vec<i32>>::new();
        for &partition in self.progress.keys() {
            leaders.entry(leader_of(&topic, partition)).or_default().push(partition);
        }
        for partitions in leaders.values_mut() {
            let first = self.round % partitions.len();
            partitions.rotate_left(first);
        }
        self.round += 1;
        Ok(leaders)
    }

    /// Fetches committed records from the positions of some partitions, waiting up to `wait` for the first.
    pub(crate) fn fetch(
        &mut self,
        leader: i32,
        partitions: &[i32],
        wait: Duration,
    ) -> Result<Vec<PartitionData>, CliError> {
        let request = Fetch {
            topic: &self.args.from,
            positions: partitions.iter().map(|index| (*index, self.progress[index].offset)).collect(),
            wait,
            partition_bytes: INPUT_BYTES_MAX as i32,
            read_committed: true,
        };
        let fetched = request.send(&mut self.router.cluster, leader);
        if matches!(fetched, Err(CliError::Unreachable { .. })) {
            // If reconnecting fails, the next request reports the error.
            let _ = self.router.reconnect();
        }
        let mut fetched = fetched?;
        fetched.retain(|data| self.progress.contains_key(&data.partition_index));
        Ok(fetched)
    }

    /// Moves the position of a partition to its log start offset, after a fetch was out of range.
    pub(crate) fn skip_deleted(&mut self, partition: i32) -> Result<(), CliError> {
        let (topic, progress) = (&self.args.from, self.progress[&partition]);
        let position = progress.offset;
        let offset = self.resolve(Position::Offset(position), &[partition])?[&partition];
        if offset > position {
            note(&format!(
                "offsets {position} to {} of partition {partition} of {topic} no longer exist; continuing after them",
                offset - 1
            ));
            return self.commit(partition, Progress { offset, ..progress }, Vec::new(), None);
        }
        // A recreated topic is not an error: the next session starts at its beginning.
        self.pause_until(self.metadata_checked_at + METADATA_INTERVAL);
        if offset == position || !self.is_active() || self.have_topics_changed()? {
            return CliError::check(|| format!("topic {topic}"), ErrorCode::RebalanceInProgress.code(), None);
        }
        Err(CliError::Failed(format!(
            "the position {position} is beyond the end of partition {partition} of {topic}; choose a new one with \
             `{}`",
            CommandLine::new("corelane group reset").name(&self.membership.group)
        )))
    }

    /// Writes `batches` and commits the `progress` of a partition, atomically.
    ///
    /// # Errors
    /// If [`is_invalid_output`] holds for the error, nothing was committed and the session can continue. After any
    /// other error the outcome is unknown, and the session must end.
    pub(crate) fn commit(
        &mut self,
        partition: i32,
        progress: Progress,
        batches: Vec<(TopicPartition, BatchBuilder)>,
        error: Option<&str>,
    ) -> Result<(), CliError> {
        let request = self.offsets_request(vec![progress.to_commit(self.args, partition, error)]);
        let committed = self.commit_unless_recreated(batches, request);
        if committed.as_ref().is_err_and(is_invalid_output) {
            self.producer =
                Producer::init(self.router, self.producer.transactional_id(), TRANSACTION_TIMEOUT)?;
        }
        committed?;
        self.progress.insert(partition, progress);
        Ok(())
    }

    /// Waits until the offsets of the last transaction are visible, which happens shortly after its commit.
    pub(crate) fn wait_for_markers(&mut self) -> Result<(), CliError> {
        let partitions: Vec<_> = self.progress.keys().copied().collect();
        transaction::fetch_offsets(self.router, &self.membership.group, &self.args.from, &partitions, true)
            .map(drop)
    }

    /// Reads the stable offsets, and commits them again so that the metadata describes this runner's options.
    fn load_progress(&mut self, assigned: &[i32]) -> Result<(), CliError> {
        let committed =
            transaction::fetch_offsets(self.router, &self.membership.group, &self.args.from, assigned, true)?;
        let new: Vec<_> = assigned.iter().copied().filter(|index| !committed.contains_key(index)).collect();
        for (index, offset) in self.resolve(Position::Beginning, &new)? {
            self.progress.insert(index, Progress { offset, ..Progress::default() });
        }
        for (index, (offset, metadata)) in committed {
            self.progress.insert(index, Progress::parse(offset, &metadata));
        }
        let offsets =
            self.progress.iter().map(|(index, progress)| progress.to_commit(self.args, *index, None));
        let request = self.offsets_request(offsets.collect());
        self.commit_unless_recreated(Vec::new(), request)
    }

    /// Commits a transaction, or ends the session if the source has been recreated.
    ///
    /// Fetches and offset commits identify the source by name, so an old position could be applied to a new topic. If
    /// the coordinator still reports the old topic ID after it has taken the offsets, they belong to the old topic.
    fn commit_unless_recreated(
        &mut self,
        batches: Vec<(TopicPartition, BatchBuilder)>,
        offsets: TxnOffsetCommitRequest,
    ) -> Result<(), CliError> {
        let topic = MetadataRequestTopic { name: self.source.name.clone(), ..Default::default() };
        let request = MetadataRequest {
            topics: Some(vec![topic]),
            allow_auto_topic_creation: false,
            ..Default::default()
        };
        self.producer.commit_if(self.router, batches, offsets, |router| {
            let current = router.retry(|router| {
                router.coordinator(CoordinatorType::Group, &self.membership.group)?.call(&request)
            })?;
            if CliError::single_result(current.topics)?.topic_id == self.source.topic_id {
                return Ok(());
            }
            let code = ErrorCode::UnknownTopicOrPartition.code();
            CliError::check(|| format!("topic {}", self.args.from), code, Some("it was deleted or recreated"))
        })
    }

    fn resolve(&mut self, position: Position, partitions: &[i32]) -> Result<BTreeMap<i32, i64>, CliError> {
        self.router.retry(|router| {
            let topic = router.topic(&self.args.from)?;
            position.resolve(&mut router.cluster, &topic, partitions)
        })
    }

    fn offsets_request(&self, partitions: Vec<TxnOffsetCommitRequestPartition>) -> TxnOffsetCommitRequest {
        TxnOffsetCommitRequest {
            group_id: self.membership.group.clone(),
            generation_id: self.membership.generation,
            member_id: self.membership.id.clone(),
            topics: vec![TxnOffsetCommitRequestTopic { name: self.args.from.as_str().into(), partitions }],
            ..Default::default()
        }
    }
}

/// Returns whether a broker has rejected a batch because of the records in it.
pub(crate) fn is_invalid_output(error: &CliError) -> bool {
    use ErrorCode::{InvalidRecord, InvalidTimestamp, MessageTooLarge, RecordListTooLarge};
    error.has_code(&[InvalidRecord, InvalidTimestamp, MessageTooLarge, RecordListTooLarge])
}
