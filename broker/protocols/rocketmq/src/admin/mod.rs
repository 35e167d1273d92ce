//! The name server, message queries, and the requests of `mqadmin`.

mod cluster;
mod consumers;
mod group_configs;
mod json;
mod offsets;
mod proxy;
mod queries;
mod topic_configs;

use std::rc::Rc;

use wire_rocketmq::request_code as code;

use crate::calls::Calls;
use crate::redirects::Redirects;
use crate::request::{Failure, Outcome, Request, Response};

/// The administrative request handlers of one gateway.
pub(crate) struct Admin {
    data_calls: Rc<Calls>,
    group_calls: Rc<Calls>,
    redirects: Rc<Redirects>,
}

impl Admin {
    pub(crate) fn new(data_calls: &Rc<Calls>, group_calls: &Rc<Calls>, redirects: &Rc<Redirects>) -> Self {
        Self {
            data_calls: Rc::clone(data_calls),
            group_calls: Rc::clone(group_calls),
            redirects: Rc::clone(redirects),
        }
    }

    /// Handles a request. Any code that is not listed here is unsupported.
    pub(crate) async fn handle(&self, request: &mut Request) -> Outcome<Response> {
        let (data, groups) = (&*self.data_calls, &*self.group_calls);
        match request.command.code {
            code::GET_ROUTEINFO_BY_TOPIC => cluster::route(&self.redirects, request).await,
            code::GET_BROKER_CLUSTER_INFO => Ok(cluster::describe(&self.redirects, &request.client).await),
            code::GET_BROKER_RUNTIME_INFO => cluster::runtime_info(&request.client).await,
            code::PUT_KV_CONFIG | code::GET_KV_CONFIG | code::DELETE_KV_CONFIG => {
                cluster::order_config(request)
            }
            code::UPDATE_AND_CREATE_TOPIC => topic_configs::update(request).await,
            code::UPDATE_AND_CREATE_TOPIC_LIST => topic_configs::update_list(request).await,
            code::DELETE_TOPIC_IN_BROKER => topic_configs::delete(request).await,
            // Routes follow from the topics. As in RocketMQ, this request alone deletes no messages.
            code::DELETE_TOPIC_IN_NAMESRV => Ok(Response::default()),
            code::GET_ALL_TOPIC_LIST_FROM_NAMESERVER | code::GET_TOPICS_BY_CLUSTER => {
                topic_configs::list_names(request).await
            }
            code::GET_ALL_TOPIC_CONFIG => topic_configs::list(request).await,
            code::GET_TOPIC_CONFIG => topic_configs::describe(request),
            code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP => group_configs::update(request).await,
            code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST => group_configs::update_list(request).await,
            code::SET_MESSAGE_REQUEST_MODE => group_configs::set_request_mode(request).await,
            code::DELETE_SUBSCRIPTIONGROUP => group_configs::delete(groups, request).await,
            code::GET_ALL_SUBSCRIPTIONGROUP_CONFIG => group_configs::list(request).await,
            code::GET_SUBSCRIPTIONGROUP_CONFIG => group_configs::describe(request),
            code::GET_CONSUMER_CONNECTION_LIST => consumers::connections(groups, request).await,
            code::QUERY_TOPIC_CONSUME_BY_WHO => consumers::groups_of_topic(request).await,
            code::GET_TOPIC_STATS_INFO => offsets::topic_status(data, request).await,
            code::GET_CONSUME_STATS => offsets::progress(data, groups, request).await,
            code::INVOKE_BROKER_TO_RESET_OFFSET => offsets::reset(data, groups, request).await,
            code::QUERY_MESSAGE => queries::by_key(data, request).await,
            code::VIEW_MESSAGE_BY_ID => queries::by_locator(data, request).await,
            code::AUTH_GET_USER => proxy::user(request),
            code::AUTH_GET_ACL => proxy::acl(request).await,
            other => Err(Failure::unsupported(other)),
        }
    }
}
