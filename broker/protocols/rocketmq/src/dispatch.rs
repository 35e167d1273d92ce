//! Passes each request to its handler.
//!
//! The reader of a connection enqueues sends and offset commits itself, which keeps them in arrival order. Everything
//! else runs in a task of its own, so that responses overtake waiting pulls.

use std::rc::Rc;
use std::time::Duration;

use broker_ledger::Budget;
use broker_metadata::image::MetadataImage;
use broker_metadata::version;
use futures_util::future::LocalBoxFuture;
use reactor::Priority;
use wire_rocketmq::{request_code as code, response_code};

use crate::client::Kind;
use crate::limits::REQUEST_OVERHEAD_BYTES;
use crate::pull::check_filter;
use crate::request::{Failure, Outcome, Request, Response};
use crate::service::RocketMq;
use crate::transactions;

impl RocketMq {
    /// Starts an authenticated request. Returns its throttle time once the next request may be read.
    pub(crate) async fn dispatch(self: &Rc<Self>, request: Request) -> Duration {
        let command = &request.command;
        match self.admit(&request) {
            Err(failure) => request.responder().send(Err(failure)),
            Ok(()) if Kind::of(command.code) == Kind::Send => return self.sends.stage(request).await,
            Ok(()) if command.code == code::UPDATE_CONSUMER_OFFSET && command.is_oneway() => {
                request.responder().send(Ok(Response::default()));
            }
            Ok(()) => self.spawn(request),
        }
        Duration::ZERO
    }

    /// Checks the cluster version, and enqueues any offset that the request commits.
    fn admit(&self, request: &Request) -> Outcome<()> {
        let (current, required) =
            (self.context.shard.with_image(MetadataImage::cluster_version), version::ROCKETMQ);
        if current < required {
            let remark = format!(
                "RocketMQ clients need cluster version {required}, but it is {current}; finish the rolling upgrade"
            );
            return Err(Failure::new(response_code::SERVICE_NOT_AVAILABLE, remark));
        }
        match request.command.code {
            code::PULL_MESSAGE | code::LITE_PULL_MESSAGE | code::UPDATE_CONSUMER_OFFSET => {
                self.groups.note_commit(request)
            }
            _ => Ok(()),
        }
    }

    /// Runs a request in its own task. Its memory moves to a pool for which no other request waits.
    fn spawn(self: &Rc<Self>, mut request: Request) {
        let (responder, is_pull) = (request.responder(), Kind::of(request.command.code) == Kind::Pull);
        // Long polls must leave memory for routes, heartbeats and the fetches of Kafka clients.
        let budget = if is_pull { Budget::AmqpConsumers } else { Budget::Parked };
        let bytes = REQUEST_OVERHEAD_BYTES + request.permit.bytes();
        let Some(charge) = self.context.shard.ledger.pool(budget).try_charge(request.client.owner(), bytes)
        else {
            let remark = format!("the client has used up its share of the memory budget {}", budget.name());
            return responder.send(Err(Failure::system(remark)));
        };
        request.permit.release();
        let shard = Rc::clone(self);
        let serve = async move {
            let _waiting = is_pull.then(|| shard.metrics.waiting_pulls.enter());
            responder.send(shard.handle(&mut request).await);
            drop(charge);
        };
        reactor::spawn_with_context(
            reactor::scheduling_context(),
            Priority::Latency,
            "rocketmq-request",
            serve,
        )
        .detach();
    }

    /// Each handler is boxed, so that a waiting pull does not take the memory of the largest one.
    fn handle<'a>(&'a self, request: &'a mut Request) -> LocalBoxFuture<'a, Outcome<Response>> {
        match request.command.code {
            code::PULL_MESSAGE | code::LITE_PULL_MESSAGE => Box::pin(self.pulls.pull(request)),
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
            | code::LOCK_BATCH_MQ
            | code::UNLOCK_BATCH_MQ => Box::pin(self.groups.handle(request)),
            code::CONSUMER_SEND_MSG_BACK => Box::pin(self.sends.send_back(request)),
            code::END_TRANSACTION => Box::pin(transactions::end(&self.data_calls, request)),
            _ => Box::pin(self.admin.handle(request)),
        }
    }
}
