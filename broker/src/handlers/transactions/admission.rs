//! Before the first batch of a transaction, the leader of its partition asks the coordinator: whether the client has added the partition,
//! or to add it (KIP-890). Never in the lane of appends, where all producers of a shard would wait for one.

use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::future::join_all;
use reactor::planted::{Planted, planted};
use sha2::{Digest as _, Sha256};
use storage::Origin;
use wire::kafka::produce::ProduceRequest;
use wire::kafka::record_batch::BatchHeader;
use wire::kafka::{ErrorCode, Str};

use super::calls::{call, leader_of};
use super::{check_id, home};
use crate::coordinator::producer_ids;
use crate::coordinator::transaction::limits::{ADMITTED_WITHIN, PARTITION_BYTES, TRANSACTION_BYTES_MAX};
use crate::coordinator::transaction::state::{Ask, Partitions};
use crate::handlers::{Context, Incoming, paced};
use crate::ids::ShardId;
use crate::metadata::view::{Access, AskedPartition, Operation, TopicRef};
use crate::session::Session;
use crate::shard::PartitionId;
use crate::shard::transactions::{Admit, Answer, Call, Protocol, Stamp, Within, Writer};

/// The first versions of `Produce` that know `TRANSACTION_ABORTABLE`, that leave it to the broker to add partitions, and that have topic ids.
const ABORTABLE_FROM: i16 = 11;
const SECOND_FROM: i16 = 12;
const IDS_FROM: i16 = 13;

/// Which transactional batches of a produce request may go to their leaders.
#[derive(Default)]
pub struct Admitted {
    /// None without a transactional id that the client may use.
    writer: Option<Writer>,
    refused: Vec<(ShardId, ErrorCode)>,
}

impl Admitted {
    /// Has each leader ask for what is new to it.
    pub async fn of(context: &Rc<Context>, request: &Incoming, id: &str, body: &ProduceRequest) -> Self {
        if check_id(context, request, id, Access::Write).is_err() {
            return Self::default();
        }
        let (version, mut writer, mut by_shard) =
            (request.header.api_version, None, BTreeMap::<_, Vec<_>>::new());
        let all = body
            .topic_data
            .iter()
            .flat_map(|topic| topic.partition_data.iter().map(move |data| (topic, data)));
        paced::each(all, |(topic, data)| {
            let Some(own) =
                data.records.as_deref().and_then(|records| Writer::of(&BatchHeader::peek(records).ok()?))
            else {
                return;
            };
            let topic =
                if version >= IDS_FROM { TopicRef::Id(topic.topic_id) } else { TopicRef::Name(&topic.name) };
            if *writer.get_or_insert(own) == own
                && let Ok(target) = context.resolve(
                    &request.session,
                    AskedPartition { topic, index: data.index, operation: Operation::Write },
                )
            {
                by_shard.entry(target.shard).or_default().push(target.id);
            }
        })
        .await;
        let Some(writer) = writer else { return Self::default() };
        let asked = by_shard.into_iter().map(|(shard, partitions)| async move {
            let within = Within {
                origin: request.origin(context).to_bits(),
                transactional_id: id.to_owned(),
                writer,
                protocol: Protocol::of(version, SECOND_FROM),
            };
            let admitted =
                context.on_shard(shard, move |owner| async move { admit(&owner, within, partitions).await });
            let code = match admitted.await.ok()?.err()? {
                ErrorCode::TransactionAbortable if version < ABORTABLE_FROM => ErrorCode::InvalidTxnState,
                code @ ErrorCode::ConcurrentTransactions if version >= SECOND_FROM => code,
                // Only upon this they ask who leads.
                code if code.is_retriable() && context.is_cut_off() => ErrorCode::NotLeaderOrFollower,
                // All clients send a batch again upon this.
                code if code.is_retriable() => ErrorCode::NotEnoughReplicas,
                code => code,
            };
            Some((shard, code))
        });
        Self { writer: Some(writer), refused: join_all(asked).await.into_iter().flatten().collect() }
    }

    /// Of a batch whose checksum holds: these codes end a client, and one whose bit has flipped on the way only has to send again.
    pub fn check(&self, header: &BatchHeader, leader: ShardId) -> Result<(), ErrorCode> {
        let Some(writer) = Writer::of(header) else {
            // With a high epoch it would shut the producer out for good.
            return if producer_ids::is_transactional(header.producer_id) {
                Err(ErrorCode::InvalidTxnState)
            } else {
                Ok(())
            };
        };
        if self.writer.ok_or(ErrorCode::TransactionalIdAuthorizationFailed)? != writer {
            return Err(ErrorCode::InvalidProducerIdMapping);
        }
        self.refused.iter().find(|(shard, _)| *shard == leader).map_or(Ok(()), |(_, code)| Err(*code))
    }
}

/// On their leader. Whether a batch is taken is looked at again when it is staged.
pub async fn admit(owner: &Rc<Context>, within: Within, ids: Vec<PartitionId>) -> Result<(), ErrorCode> {
    let (image, mut asking, mut partitions) = (owner.shard.image(), Vec::new(), Vec::new());
    let name = Sha256::digest(&within.transactional_id).into();
    paced::each(ids, |id| {
        if let Some(partition) =
            owner.shard.partition(id).filter(|partition| !partition.admits_as(within.writer, &name))
            && let Ok(topic) = image.seen_by(&Session::OWN).find(TopicRef::Id(id.topic), Operation::Describe)
        {
            asking.push(partition.ask_for(within.writer));
            partitions.push((topic.name.to_string(), id.index));
        }
    })
    .await;
    if asking.is_empty() {
        return Ok(());
    }
    let stamp = if partitions.iter().map(|(name, _)| name.len() + PARTITION_BYTES).sum::<usize>()
        > 2 * TRANSACTION_BYTES_MAX
    {
        Err(ErrorCode::PolicyViolation)
    } else if planted(Planted::BeginsUnasked) && within.protocol == Protocol::First {
        Ok(Stamp(1))
    } else {
        Box::pin(ask_coordinator(owner, Admit { within, partitions })).await
    };
    paced::each(asking, |one| _ = stamp.map(|stamp| one.admit(stamp, name))).await;
    stamp.map(drop)
}

async fn ask_coordinator(owner: &Rc<Context>, admit: Admit) -> Result<Stamp, ErrorCode> {
    let (image, again) = (owner.shard.image(), ErrorCode::CoordinatorNotAvailable);
    let coordinator =
        home(&image, &admit.within.transactional_id).and_then(|home| leader_of(&image, home)).ok_or(again)?;
    let asked = async {
        if coordinator.0 == image.local_node() {
            return call(owner, coordinator, Call::Admit(admit)).await;
        }
        let turn = owner.transactions.admissions.take_many(Origin::from_bits(admit.within.origin), 1).await;
        let owner = Rc::clone(owner);
        // A call keeps its place though nobody waits for it any more, and so its turn.
        let calling = async move { (call(&owner, coordinator, Call::Admit(admit)).await, turn).0 };
        reactor::spawn(reactor::Priority::Latency, "call", calling).await
    };
    let Ok(Answer::Admitted(stamp)) = reactor::timeout(ADMITTED_WITHIN, asked).await else {
        return Err(again);
    };
    stamp.map_err(|code| match ErrorCode::from_code(code) {
        Some(ErrorCode::ProducerFenced) => ErrorCode::InvalidProducerEpoch,
        other => other.unwrap_or(again),
    })
}

/// On the coordinator.
pub(super) async fn decide(
    context: &Context,
    Admit { within, partitions }: Admit,
) -> Result<Stamp, ErrorCode> {
    let (id, mut wanted) = (Str::from(within.transactional_id), Partitions::new());
    let host = home(&context.shard.image(), &id)
        .and_then(|home| context.transactions.get(home.index))
        .ok_or(ErrorCode::NotCoordinator)?;
    paced::each(partitions, |(topic, index)| _ = wanted.entry(topic.into()).or_default().insert(index)).await;
    let ask = match within.protocol {
        Protocol::First => Ask::Verify(within.writer, wanted),
        Protocol::Second => Ask::Add(within.writer, wanted, Protocol::Second),
    };
    let decided =
        reactor::timeout(ADMITTED_WITHIN, host.ask(&id, &ask, Origin::from_bits(within.origin))).await;
    decided.unwrap_or(Err(ErrorCode::CoordinatorNotAvailable)).map(|(_, stamp)| stamp)
}
