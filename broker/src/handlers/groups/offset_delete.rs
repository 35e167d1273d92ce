//! `OffsetDelete`: forgets some positions of a group (KIP-496); answered when that is durable.

use std::rc::Rc;

use reactor::Pace;
use wire::kafka::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteRequestTopic, OffsetDeleteResponse, OffsetDeleteResponsePartition,
    OffsetDeleteResponseTopic,
};
use wire::kafka::{ErrorCode, Str};

use super::{caller, no_offsets_topic, with_host};
use crate::coordinator::host::Token;
use crate::coordinator::{GroupCoordinator, Reply};
use crate::handlers::response::{Response, answer, answer_paced};
use crate::handlers::{Context, Incoming, Parked, Refusal, paced};
use crate::limits;
use crate::metadata::view::{Access, Operation, Resource, TopicRef, View};

/// Answers an `OffsetDelete` request. Partitions that do not exist are refused here; the rest goes to the coordinator.
pub async fn handle(
    context: &Rc<Context>,
    request: &mut Incoming,
    body: OffsetDeleteRequest,
) -> Result<Response, Refusal> {
    let group = body.group_id.detached();
    let mut topics = Vec::with_capacity(body.topics.len());
    let mut things = body.topics.len();
    {
        let (OffsetDeleteRequest { topics: asked, .. }, image) = ({ body }, context.shard.image());
        for topic in asked {
            things += topic.partitions.len();
            topics.push(looked_up(image.seen_by(&request.session), topic).await);
            reactor::give_way().await;
        }
    }
    let parked = request.park_for_disk(context, things);
    match delete_all(context, (request, &parked), &group, &mut topics).await {
        Ok(()) => answer_paced(request, OffsetDeleteResponse { topics, ..Default::default() }).await,
        Err(code) => {
            paced::each(topics, drop).await;
            answer(request, &OffsetDeleteResponse { error_code: code.code(), ..Default::default() })
        }
    }
}

/// The answer for a topic, in which partitions that exist have no error so far. Nothing in it is a slice of the frame.
async fn looked_up(view: View<'_>, asked: OffsetDeleteRequestTopic) -> OffsetDeleteResponseTopic {
    let topic = view.find(TopicRef::Name(&asked.name), Operation::Read);
    let partitions = asked.partitions.iter().map(|asked| {
        let code = match topic {
            Ok(topic) if topic.partition(asked.partition_index).is_some() => ErrorCode::None,
            Ok(_) => ErrorCode::UnknownTopicOrPartition,
            Err(denied) => denied.code,
        };
        OffsetDeleteResponsePartition { partition_index: asked.partition_index, error_code: code.code() }
    });
    OffsetDeleteResponseTopic { name: asked.name.detached(), partitions: paced::collect(partitions).await }
}

/// In parts that a coordinator takes in one go each. The group is asked also when no partition is left.
async fn delete_all(
    context: &Rc<Context>,
    (request, parked): (&Incoming, &Parked),
    group: &Str,
    topics: &mut [OffsetDeleteResponseTopic],
) -> Result<(), ErrorCode> {
    request.may_group(context, group, Access::Delete)?;
    if group.is_empty() {
        return Err(ErrorCode::InvalidGroupId);
    }
    if no_offsets_topic(context) {
        return Err(ErrorCode::GroupIdNotFound);
    }
    let (mut part, mut weight) = (Vec::new(), 0);
    let mut pace = Pace::every(limits::PARTITIONS_STEP);
    for OffsetDeleteResponseTopic { name, partitions } in topics {
        for partition in partitions {
            if weight >= limits::POSITIONS_STEP {
                delete(context, (request, parked), group, std::mem::take(&mut part)).await?;
                weight = 0;
            }
            if partition.error_code == 0 {
                weight += 1 + (group.len() + name.len()) / limits::POSITION_TEXTS_BYTES;
                part.push((&*name, partition));
            }
            pace.step().await;
        }
        pace.step().await;
    }
    delete(context, (request, parked), group, part).await
}

async fn delete(
    context: &Rc<Context>,
    (request, parked): (&Incoming, &Parked),
    group: &Str,
    part: Vec<(&Str, &mut OffsetDeleteResponsePartition)>,
) -> Result<(), ErrorCode> {
    if parked.is_over() {
        // Upon this one clients ask again.
        return Err(ErrorCode::CoordinatorLoadInProgress);
    }
    let named: Vec<_> = part.iter().map(|(topic, told)| ((*topic).clone(), told.partition_index)).collect();
    let (caller, id) = (caller(context, request), group.clone());
    let step = move |groups: &mut GroupCoordinator<Token>, token, now| {
        groups.delete_offsets(&caller, (&id, &named), token, now)
    };
    let asked = with_host(context, group, move |host| async move { host.ask_surely(step).await });
    let Reply::OffsetDelete(codes) = asked.await? else {
        return Err(ErrorCode::UnknownServerError);
    };
    let codes = codes?;
    if codes.contains(&ErrorCode::None) {
        context.shard.with_view(&request.session, |view| {
            view.note_deletion("deleted positions", (Resource::Group, group));
        });
    }
    for ((_, told), code) in part.into_iter().zip(codes) {
        told.error_code = code.code();
    }
    Ok(())
}
