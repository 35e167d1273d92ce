//! Passes replies to the clients that wait for them.
//!
//! A request is an ordinary message that names its sender's client ID. The reply is not stored. Its gateway offers it
//! to those that the [`directory`] lists, which push it to their connections with that ID. A client ignores a reply
//! that it does not expect.

use std::rc::Rc;
use std::time::Duration;

use broker_config::ids::ShardAddress;
use broker_ledger::{Budget, Charge, Owner};
use broker_metadata::client_quotas::Quota;
use broker_metadata::view::Operation;
use broker_server::context::Context;
use broker_server::join::join_all;
use broker_server::{rpc, throttle};
use reactor::Priority;
use wire_rocketmq::limits::{BODY_BYTES_MAX, PROPERTIES_BYTES_MAX};
use wire_rocketmq::property::REPLY_TO_CLIENT;
use wire_rocketmq::{Fields, SendHeader, request_code};

use crate::calls::{FindRequester, PushToRequester};
use crate::client::Client;
use crate::draft::{self, illegal};
use crate::groups::Groups;
use crate::limits::{
    REPLY_CALL_TIMEOUT, REPLY_OUTPUT_TIMEOUT, REQUEST_OVERHEAD_BYTES, SMALL_REPLY_BYTES_MAX,
};
use crate::request::{Failure, Outcome, Request, Response};
use crate::{access, directory};

/// A valid reply on its responder's gateway.
struct Reply {
    push: PushToRequester,
    /// The fields of the response, once the reply has reached its requester.
    response: Fields,
    memory: Charge,
}

/// Serves `SEND_REPLY_MESSAGE` and `SEND_REPLY_MESSAGE_V2`.
///
/// Returns the client's throttle time once the reply has its memory. The response follows when it has been pushed.
pub(crate) async fn stage(request: Request) -> Duration {
    let (responder, client) = (request.responder(), Rc::clone(&request.client));
    let Reply { push, response, memory } = match prepare(request).await {
        Ok(reply) => reply,
        Err(failure) => {
            responder.send(Err(failure));
            return Duration::ZERO;
        }
    };
    let (context, bytes) = (Rc::clone(client.context()), size_of_reply(&push));
    let deliver = async move {
        responder.send(distribute(&context, &push).await.map(|()| Response::with_fields(response)));
        drop(memory);
    };
    reactor::spawn_with_context(reactor::scheduling_context(), Priority::Latency, "rocketmq-reply", deliver)
        .for_connection()
        .detach();
    throttle::charge(client.context(), Quota::ProducerByteRate, &client.caller(&client.session()), bytes)
        .await
}

/// Serves a [`PushToRequester`]. Returns whether a connection of this gateway has taken it.
///
/// # Errors
/// Fails if the requester is connected, but does not read.
pub(crate) async fn push(context: &Context, groups: &Groups, reply: PushToRequester) -> Outcome<bool> {
    let mut clients = groups.requesters.find(&reply.client_id);
    clients.retain(|client| !client.peer().liveness.is_closed());
    if clients.is_empty() {
        return Ok(false);
    }
    // The responder's gateway charges the responder until this call returns.
    let bytes = size_of_reply(&reply);
    let _memory = context.shard.ledger.pool(Budget::MessagingIncoming).force_charge(&Owner::BROKER, bytes);
    let push_to = async |client: &Rc<Client>| {
        let permit = reactor::timeout(REPLY_OUTPUT_TIMEOUT, client.reserve_output(bytes)).await;
        let fields = reply.fields.iter().fold(Fields::new(), |all, (name, value)| all.with(name, value));
        let fields = fields.with("storeHost", client.store_host());
        matches!(permit, Ok(Ok(_)))
            && client.push(request_code::PUSH_REPLY_MESSAGE_TO_CLIENT, fields, reply.body.clone())
    };
    if join_all(clients.iter().map(push_to)).await.contains(&true) {
        Ok(true)
    } else {
        Err(Failure::system(format!("client <{}> is not reading its replies", reply.client_id)))
    }
}

/// Authorizes a reply, and converts it to the request that its requester gets.
async fn prepare(Request { client, command, permit }: Request) -> Outcome<Reply> {
    let header = SendHeader::parse(&command)?;
    access::topic_name(&client, header.topic, Operation::Write)?;
    let client_id = header.requester().ok_or_else(|| {
        Failure::system(format!("the reply has no property {REPLY_TO_CLIENT}; create it from its request"))
    })?;
    let fields = header.reply_fields(client.peer().address(), reactor::wall_clock_ms());
    if command.body.len() > BODY_BYTES_MAX
        || fields.text("properties").map_or(0, str::len) > PROPERTIES_BYTES_MAX
    {
        return Err(illegal(format!(
            "the reply exceeds {BODY_BYTES_MAX} bytes, or its properties exceed {PROPERTIES_BYTES_MAX} bytes"
        )));
    }
    let fields = fields.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    let push = PushToRequester { client_id: client_id.to_owned(), fields, body: command.body.clone() };
    // A call to another node has its own copy.
    let memory = draft::reserve(&client, 2 * size_of_reply(&push) + REQUEST_OVERHEAD_BYTES).await?;
    drop(permit);
    // RocketMQ reports the same position for a reply that it has not stored.
    let response = Fields::for_send_response()
        .with("msgId", 0)
        .with("queueId", header.queue.max(0))
        .with("queueOffset", 0);
    Ok(Reply { push, response, memory })
}

/// Offers a reply to each node independently, so that a node that does not respond delays no other.
async fn distribute(context: &Rc<Context>, reply: &PushToRequester) -> Outcome<()> {
    let offer = async |to| {
        if size_of_reply(reply) > SMALL_REPLY_BYTES_MAX {
            let found = rpc::call(context, to, FindRequester(reply.client_id.clone())).await?;
            if found != Ok(true) {
                return Some(found);
            }
        }
        rpc::call(context, to, reply.clone()).await
    };
    let offer_to_node = async |ShardAddress { node, .. }| {
        let locate = directory::locate(context, node, vec![reply.client_id.clone()]);
        let gateways = reactor::timeout(REPLY_CALL_TIMEOUT, locate).await.unwrap_or_default();
        join_all(gateways.into_iter().map(|to| reactor::timeout(REPLY_CALL_TIMEOUT, offer(to)))).await
    };
    let results = join_all(rpc::live_nodes(context).into_iter().map(offer_to_node)).await;
    let outcomes: Vec<_> = results.into_iter().flatten().filter_map(|result| result.ok()?).collect();
    if outcomes.contains(&Ok(true)) {
        return Ok(());
    }
    let gone =
        || Failure::system(format!("push reply message fail, channel of <{}> not found.", reply.client_id));
    Err(outcomes.into_iter().find_map(Result::err).unwrap_or_else(gone))
}

fn size_of_reply(reply: &PushToRequester) -> usize {
    reply.body.len() + reply.fields.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>()
}
