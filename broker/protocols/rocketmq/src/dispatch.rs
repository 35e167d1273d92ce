//! Passes each request to its handler.
//!
//! The reader of a connection enqueues sends and offset commits itself, which keeps them in arrival order. Everything
//! else runs in a task of its own, so that responses overtake waiting pulls.

use std::rc::Rc;
use std::time::Duration;

use broker_ledger::Budget;
use futures_util::future::LocalBoxFuture;
use reactor::Priority;
use wire_rocketmq::request_code as code;

use crate::client::Kind;
use crate::limits::REQUEST_OVERHEAD_BYTES;
use crate::pull::check_filter;
use crate::request::{Failure, Outcome, Request, Response};
use crate::service::RocketMq;
use crate::{reply, transactions};

impl RocketMq {
    /// Starts an authenticated request. Returns its throttle time once the next request may be read.
    pub(crate) async fn dispatch(self: &Rc<Self>, request: Request) -> Duration {
        let command = &request.command;
        match self.enqueue_commit(&request) {
            Err(failure) => request.responder().send(Err(failure)),
            Ok(()) if Kind::of(command.code) == Kind::Send => return self.sends.stage(request).await,
            Ok(()) if matches!(command.code, code::SEND_REPLY_MESSAGE | code::SEND_REPLY_MESSAGE_V2) => {
                // Boxed to keep the future of every connection small.
                return Box::pin(reply::stage(request)).await;
            }
            Ok(()) if command.code == code::UPDATE_CONSUMER_OFFSET && command.is_oneway() => {
                request.responder().send(Ok(Response::default()));
            }
            Ok(()) => self.spawn(request),
        }
        Duration::ZERO
    }

    /// Enqueues any offset that the request commits.
    fn enqueue_commit(&self, request: &Request) -> Outcome<()> {
        match request.command.code {
            code::PULL_MESSAGE | code::LITE_PULL_MESSAGE | code::UPDATE_CONSUMER_OFFSET => {
                self.groups.note_commit(request)
            }
            _ => Ok(()),
        }
    }

    /// Runs a request in its own task. Its memory moves to a pool for which no other request waits.
    fn spawn(self: &Rc<Self>, mut request: Request) {
        let (ledger, owner) = (&self.context.shard.ledger, request.client.owner());
        let bytes = REQUEST_OVERHEAD_BYTES + request.permit.bytes();
        // Long polls must leave a part of each pool for commits, routes, heartbeats and the fetches of Kafka clients.
        let charge_long_poll = |budget: Budget, spare_divisor: usize| {
            let pool = ledger.pool(budget);
            let mut charge = pool.try_charge(owner, bytes + pool.limit() / spare_divisor)?;
            charge.resize(bytes);
            Some(charge)
        };
        let long_poll = match Kind::of(request.command.code) {
            Kind::Pull => charge_long_poll(Budget::MessagingConsumers, 8)
                .or_else(|| charge_long_poll(Budget::Parked, 4)),
            _ => None,
        };
        // Any further pull is served like a short request. Rejecting it would starve its queue.
        let may_wait = long_poll.is_some();
        let responder = request.responder_as(if may_wait { Kind::Pull } else { Kind::Other });
        let Some(charge) = long_poll.or_else(|| ledger.pool(Budget::Parked).try_charge(owner, bytes)) else {
            let remark = "the client has used up its share of the memory budget parked";
            return responder.send(Err(Failure::system(remark)));
        };
        request.permit.release();
        let shard = Rc::clone(self);
        let serve = async move {
            let _waiting = may_wait.then(|| shard.metrics.waiting_pulls.enter());
            responder.send(shard.handle(&mut request, may_wait).await);
            drop(charge);
        };
        reactor::spawn_with_context(
            reactor::scheduling_context(),
            Priority::Latency,
            "rocketmq-request",
            serve,
        )
        .for_connection()
        .detach();
    }

    /// Each handler is boxed, so that a waiting pull does not take the memory of the largest one.
    fn handle<'a>(
        &'a self,
        request: &'a mut Request,
        may_wait: bool,
    ) -> LocalBoxFuture<'a, Outcome<Response>> {
        match request.command.code {
            code::PULL_MESSAGE | code::LITE_PULL_MESSAGE => Box::pin(self.pulls.pull(request, may_wait)),
            code::POP_MESSAGE => Box::pin(self.pops.pop(request, may_wait)),
            code::ACK_MESSAGE | code::BATCH_ACK_MESSAGE => Box::pin(self.pops.acknowledge(request)),
            code::CHANGE_MESSAGE_INVISIBLETIME => Box::pin(self.pops.change_invisible_time(request)),
            code::CHECK_CLIENT_CONFIG => Box::pin(std::future::ready(check_filter(request))),
            code::SEARCH_OFFSET_BY_TIMESTAMP
            | code::GET_MAX_OFFSET
            | code::GET_MIN_OFFSET
            | code::GET_EARLIEST_MSG_STORETIME => Box::pin(self.pulls.look_up_offset(request)),
            code::QUERY_CONSUMER_OFFSET
            | code::UPDATE_CONSUMER_OFFSET
            | code::HEART_BEAT
            | code::UNREGISTER_CLIENT
            | code::GET_CONSUMER_LIST_BY_GROUP
            | code::QUERY_ASSIGNMENT
            | code::LOCK_BATCH_MQ
            | code::UNLOCK_BATCH_MQ => Box::pin(self.groups.handle(request)),
            code::CONSUMER_SEND_MSG_BACK => Box::pin(self.sends.send_back(request)),
            code::END_TRANSACTION => Box::pin(transactions::end(&self.data_calls, request)),
            code::RECALL_MESSAGE => Box::pin(transactions::recall::recall(&self.data_calls, request)),
            _ => Box::pin(self.admin.handle(request)),
        }
    }
}
