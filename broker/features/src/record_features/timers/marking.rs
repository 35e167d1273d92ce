//! Appends a client's batch that has reserved headers, on the shard that leads its partition.
//!
//! Delayed records, half messages, commands and duplicates get a [`Mark`], which hides them. The batch keeps its
//! offsets and its producer fields, so idempotence and transactions work as for any other batch.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use broker_metadata::topic_name::PARKING_SUFFIX;
use broker_server::append::reserved_headers::deduplicates;
use broker_server::context::Context;
use broker_shard::batch_codec::{self, RECORDS_PER_YIELD};
use broker_shard::error_codes::AppendError;
use broker_shard::partition::{AppendHandle, AppendOptions, Partition, Role};
use broker_shard::validate::PreparedBatch;
use reactor::YieldBudget;
use storage::StageError;
use wire::kafka::hidden::{self, Mark};
use wire::kafka::record_batch::{Batch, BatchError, BatchHeader};
use wire::kafka::reserved_headers::{HALF, MESSAGE_ID, ReservedHeaders};

use super::ReplicaTimers;
use super::commands::{CommandChecker, Targets, resolve_targets};
use super::leader::{DecisionLock, Outcome};
use super::metrics::BatchCounts;
use super::requests::{self, Command, Request, Rules, Target};
use crate::Features;
use crate::record_features::dedup::{self, MessageId};

/// The maximum number of records in a batch that is inspected.
const RECORDS_MAX: i32 = 131_072;
/// How long a batch waits for the partition's timers or message IDs before its client is told to retry.
const LOAD_TIMEOUT: Duration = Duration::from_secs(5);
/// The bytes that a mark adds to a record, at most.
const MARK_BYTES: usize = 20;

/// What the records of a batch ask for. Each list holds offset deltas in ascending order.
#[derive(Default)]
struct Inspection {
    marks: Vec<(i32, Mark)>,
    commands: Vec<(i32, Command)>,
    message_ids: Vec<(i32, MessageId)>,
}

/// Decodes a batch, marks the records that must be hidden, and appends it.
pub(crate) async fn inspect_and_append(
    features: &Rc<Features>,
    partition: &Rc<Partition>,
    batch: &PreparedBatch,
    options: AppendOptions,
) -> Result<AppendHandle, AppendError> {
    let context = &features.context;
    let leadership = partition.leadership();
    if leadership.role != Role::Leader {
        return Err(AppendError::NotLeader);
    }
    if partition.is_mirror() {
        return Err(AppendError::Mirror);
    }
    // A resent batch must succeed like its original, even if the records that it names have been deleted since.
    if partition.log.is_duplicate(&batch.header) {
        return partition.append_duplicate(batch, options).await;
    }
    if batch.header.record_count > RECORDS_MAX {
        return Err(AppendError::TooManyReservedHeaders);
    }
    let Inspection { mut marks, commands, message_ids } = inspect(context, partition, batch).await?;
    let timers = ReplicaTimers::start(features, partition);
    let targets =
        resolve_targets(features, &timers, commands.iter().map(|(_, command)| command), LOAD_TIMEOUT).await?;
    let mut window = None;
    if !message_ids.is_empty() {
        let locking = reactor::timeout(LOAD_TIMEOUT, dedup::lock(features, partition));
        let locked = locking.await.unwrap_or(Err(AppendError::Loading))?;
        window = Some(locked);
    }
    let mut decisions = None;
    if !commands.is_empty() {
        let checking =
            reactor::timeout(LOAD_TIMEOUT, check_commands(&timers, &commands, &targets, &mut marks));
        decisions = Some(checking.await.unwrap_or(Err(AppendError::Loading))?);
    }
    let new_ids = match &window {
        Some(window) => window.mark_duplicates(&message_ids, &mut marks).await,
        None => Vec::new(),
    };
    let mut counts = BatchCounts::default();
    decisions.iter().flat_map(|(_, outcomes)| outcomes).for_each(|(_, outcome)| counts.add_outcome(*outcome));
    let marked =
        if marks.is_empty() { None } else { Some(apply_marks(partition, batch, marks, &mut counts).await?) };
    let batch = marked.as_ref().unwrap_or(batch);
    if partition.leadership() != leadership {
        return Err(AppendError::NotLeader);
    }
    let appending = async {
        match decisions {
            Some((lock, outcomes)) => lock.append(&context.shard, batch, options, outcomes).await,
            None => partition.append_in(leadership, batch, options).await,
        }
    };
    let appended = match window {
        Some(window) => window.remember(new_ids, appending).await?,
        None => appending.await?,
    };
    // If the setting was turned off while the log's first flagged batch was waiting, the timers have stopped.
    ReplicaTimers::start(features, partition);
    if !appended.is_duplicate {
        counts.record(&context.shard, partition.id.topic);
    }
    Ok(appended)
}

/// Parses the reserved headers of every record.
async fn inspect(
    context: &Context,
    partition: &Partition,
    batch: &PreparedBatch,
) -> Result<Inspection, AppendError> {
    let config = partition.config();
    let rules = Rules {
        now_ms: reactor::wall_clock_ms(),
        delay_ms_max: config.delay_enable.then_some(config.delay_ms_max),
        accepts_commands: config.delay_enable || partition.log.flagged_offsets().is_some(),
        is_transactional: batch.header.attributes.is_transactional(),
    };
    // Parked half messages stay ordinary records when a file backup or MirrorMaker produces them again.
    let is_parking_topic = config.accepts_dead_letters
        && context
            .shard
            .image()
            .topic_by_id(&partition.id.topic)
            .is_some_and(|topic| topic.name.ends_with(PARKING_SUFFIX));
    let id_header = deduplicates(&config, batch).then(|| dedup::id_header(context, partition));
    let decoded = partition.decode(&Batch { header: batch.header, bytes: batch.bytes.clone() }).await;
    let decoded = decoded.map_err(malformed)?;
    let (mut found, mut budget) = (Inspection::default(), YieldBudget::every(RECORDS_PER_YIELD));
    // The message IDs of the delayed records and half messages so far, if the batch has commands too.
    let (has_commands, mut own_ids) =
        (batch.reserved_headers.intersects(ReservedHeaders::COMMAND), BTreeSet::new());
    for record in decoded.records() {
        budget.step().await;
        let record = record.map_err(malformed)?;
        let delta = record.head.offset_delta;
        let headers = record.headers().filter(|(name, _)| !is_parking_topic || *name != HALF.as_bytes());
        let request = requests::parse(headers, &rules);
        match request.map_err(|error| AppendError::InvalidHeader(error.to_string().into()))? {
            None => {}
            Some(Request::Delay { due_ms }) => found.marks.push((delta, Mark::Delayed { due_ms })),
            Some(Request::Half) => found.marks.push((delta, Mark::Half { appended_ms: rules.now_ms })),
            Some(Request::Command(command)) => {
                if matches!(&command.target, Target::MessageId(id) if own_ids.contains(&**id)) {
                    return Err(command.rejection(
                        "the record with that x-msg-id is in the same batch; send the command after its acknowledgement",
                    ));
                }
                found.commands.push((delta, command));
                continue;
            }
        }
        if has_commands && found.marks.last().is_some_and(|(marked, _)| *marked == delta) {
            own_ids.extend(record.header(MESSAGE_ID));
        }
        if let Some(id_header) = id_header {
            found.message_ids.extend(record.header(id_header).and_then(MessageId::new).map(|id| (delta, id)));
        }
    }
    Ok(found)
}

/// Checks the commands and adds their marks. Returns the lock under which they must be appended, and their outcomes.
async fn check_commands<'a>(
    timers: &'a ReplicaTimers,
    commands: &[(i32, Command)],
    targets: &Targets<'_>,
    marks: &mut Vec<(i32, Mark)>,
) -> Result<(DecisionLock<'a>, Vec<(i64, Outcome)>), AppendError> {
    let lock = timers.lock().await;
    let (mut checker, mut budget) =
        (CommandChecker::new(timers, &lock, targets), YieldBudget::every(RECORDS_PER_YIELD));
    for (delta, command) in commands {
        marks.push((
            *delta,
            Mark::Command { decision: command.decision, target: checker.check(command).await? },
        ));
        budget.step().await;
    }
    let outcomes = checker.into_outcomes();
    Ok((lock, outcomes))
}

/// Rewrites a batch with `marks`, which are keyed by offset delta. Of two marks for a record, the later one applies.
pub(super) async fn apply_marks(
    partition: &Partition,
    batch: &PreparedBatch,
    mut marks: Vec<(i32, Mark)>,
    counts: &mut BatchCounts,
) -> Result<PreparedBatch, AppendError> {
    marks.sort_by_key(|(delta, _)| *delta);
    let decoded = partition.decode(&Batch { header: batch.header, bytes: batch.bytes.clone() }).await;
    let decoded = decoded.map_err(malformed)?;
    let mut buffer = batch_codec::batch_buffer(decoded.records_bytes() + marks.len() * MARK_BYTES);
    let (mut marks, mut budget) = (marks.into_iter().peekable(), YieldBudget::every(RECORDS_PER_YIELD));
    for record in decoded.records() {
        let record = record.map_err(malformed)?;
        match std::iter::from_fn(|| marks.next_if(|(delta, _)| *delta == record.head.offset_delta)).last() {
            Some((_, mark)) => {
                mark.write(&mut buffer, &record);
                counts.add_mark(mark);
            }
            None => hidden::write_visible(&mut buffer, &record),
        }
        budget.step().await;
    }
    // Otherwise the stored batch could be too large to decode.
    if buffer.len() > broker_shard::limits::DECOMPRESSED_BATCH_BYTES_MAX {
        return Err(AppendError::TooManyReservedHeaders);
    }
    let header = BatchHeader { attributes: batch.header.attributes.with_hidden_records(), ..batch.header };
    let Batch { header, bytes } = batch_codec::encode(header, buffer).await.map_err(malformed)?;
    Ok(PreparedBatch { bytes, header, ..*batch })
}

/// Returns the error for a batch that cannot be decoded, although it has passed validation.
fn malformed(_: BatchError) -> AppendError {
    AppendError::Stage(StageError::Invalid)
}
