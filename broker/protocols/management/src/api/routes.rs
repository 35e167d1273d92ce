//! The table of endpoints, with the role that each requires.
//!
//! Over HTTP, all of them require at least `Management`. An endpoint with the role `None` also serves Kafka clients
//! without a tag, so it must report only the queues and exchanges that the [`Call`] shows.

use std::future::ready;

use broker_messaging::auth::Role;
use futures_util::future::LocalBoxFuture;

use super::{
    Call, bindings, cluster, connections, definitions, exchanges, global_parameters, health, messages,
    policies, queues, redrive, restrictions, topic_permissions, users, vhosts,
};
use crate::response::{Failure, Result};

/// The endpoint of a request.
pub(super) struct Route<'a> {
    pub(super) role: Role,
    /// Whether the response can be large.
    pub(super) is_large: bool,
    /// Serves the request. It does nothing before it is polled.
    pub(super) handler: LocalBoxFuture<'a, Result>,
}

const LARGE: bool = true;
const SMALL: bool = false;

/// Returns the endpoint for a method and the segments of a path after `/api`.
#[allow(clippy::too_many_lines, clippy::unnested_or_patterns, reason = "a table of paths")]
pub(super) fn find<'a>(call: &'a Call<'a>, method: &str, path: &'a [&'a str]) -> Option<Route<'a>> {
    macro_rules! table {
        ($($method:pat, $path:pat, $role:ident, $size:ident => $handler:expr;)+) => {
            match (method, path) {
                $(($method, $path) => Some(Route { role: Role::$role, is_large: $size, handler: Box::pin($handler) }),)+
                _ => None,
            }
        };
    }
    let second = path.get(1).copied();
    table! {
        "GET", ["overview"], None, LARGE => cluster::overview(call);
        "GET", ["whoami"], None, SMALL => users::whoami(call);
        "GET", ["cluster-name"], Management, SMALL => cluster::name(call);
        "PUT", ["cluster-name"], Administrator, SMALL => cluster::set_name(call);
        "GET", ["nodes"] | ["nodes", _], Monitoring, SMALL => cluster::nodes(call, second);
        "GET", ["nodes", name, "memory"], Monitoring, SMALL => cluster::node_memory(call, name);
        "GET", ["feature-flags"], Management, SMALL => cluster::feature_flags(call);
        "PUT", ["feature-flags", name, "enable"], Administrator, SMALL => cluster::enable_feature_flag(name);
        "GET", ["health", "checks", check @ ..], Management, SMALL => health::check(call, check);
        "GET", ["healthchecks", "node"], Management, SMALL => health::check(call, &["is-in-service"]);
        "GET", ["aliveness-test", vhost], Management, SMALL => messages::aliveness_test(call, vhost);

        "GET", ["definitions"] | ["definitions", _], Administrator, LARGE => definitions::export(call, second);
        "POST", ["definitions"] | ["definitions", _], Administrator, SMALL => definitions::import(call, second);

        "GET", ["vhosts"], None, LARGE => vhosts::list(call);
        "GET", ["vhosts", name], Administrator, LARGE => vhosts::get(call, name);
        "PUT", ["vhosts", name], Administrator, SMALL => vhosts::put(call, name);
        "DELETE", ["vhosts", name], Administrator, SMALL => vhosts::delete(call, name);

        "GET", ["users"], Administrator, LARGE => users::list(call);
        "GET", ["users", "without-permissions"], Administrator, LARGE => users::list_without_permissions(call);
        "POST", ["users", "bulk-delete"], Administrator, SMALL => users::bulk_delete(call);
        "GET", ["users", name], Administrator, SMALL => users::get(call, name);
        "PUT", ["users", name], Administrator, SMALL => users::put(call, name);
        "DELETE", ["users", name], Administrator, SMALL => users::delete(call, name);

        "GET", ["permissions"] | ["vhosts", _, "permissions"], Administrator, LARGE
            => users::list_permissions(call, second);
        "GET", ["users", name, "permissions"], Administrator, LARGE => users::permissions_of(call, name);
        "GET", ["permissions", vhost, user], Administrator, SMALL => users::get_permissions(call, vhost, user);
        "PUT", ["permissions", vhost, user], Administrator, SMALL => users::put_permissions(call, vhost, user);
        "DELETE", ["permissions", vhost, user], Administrator, SMALL => users::delete_permissions(call, vhost, user);

        "GET", ["mqtt-permissions"] | ["mqtt-permissions", _], Administrator, LARGE
            => topic_permissions::list(call, second);
        "PUT", ["mqtt-permissions", vhost, user], Administrator, SMALL => topic_permissions::put(call, vhost, user);
        "DELETE", ["mqtt-permissions", vhost, user], Administrator, SMALL
            => topic_permissions::delete(call, vhost, user);

        "GET", ["policies"] | ["policies", _], Management, LARGE => policies::list(call, second);
        "GET", ["policies", vhost, name], Policymaker, SMALL => policies::get(call, vhost, name);
        "PUT", ["policies", vhost, name], Policymaker, SMALL => policies::put(call, vhost, name);
        "DELETE", ["policies", vhost, name], Policymaker, SMALL => policies::delete(call, vhost, name);

        "GET", ["exchanges"] | ["exchanges", _], None, LARGE => exchanges::list(call, second);
        "GET", ["exchanges", vhost, name], None, SMALL => exchanges::get(call, vhost, name);
        "PUT", ["exchanges", vhost, name], None, SMALL => exchanges::put(call, vhost, name);
        "DELETE", ["exchanges", vhost, name], None, SMALL => exchanges::delete(call, vhost, name);
        "POST", ["exchanges", vhost, name, "publish"], None, SMALL => messages::publish(call, vhost, name);
        "GET", ["exchanges", vhost, name, "bindings", "source"], None, LARGE
            => bindings::list_from(call, vhost, name);
        "GET", ["exchanges", vhost, name, "bindings", "destination"], None, LARGE
            => bindings::list_to(call, [vhost, "e", name]);

        "GET", ["queues"] | ["queues", "detailed"], None, LARGE => queues::list(call, None);
        "GET", ["queues", vhost], None, LARGE => queues::list(call, Some(vhost));
        "GET", ["queues", vhost, name], None, SMALL => queues::get(call, vhost, name);
        "PUT", ["queues", vhost, name], None, SMALL => queues::put(call, vhost, name);
        "DELETE", ["queues", vhost, name], None, SMALL => queues::delete(call, vhost, name);
        "DELETE", ["queues", vhost, name, "contents"], None, SMALL => queues::purge(call, vhost, name);
        "PUT", ["queues", vhost, name, "protection"], None, SMALL => queues::protect(call, vhost, name, true);
        "DELETE", ["queues", vhost, name, "protection"], None, SMALL => queues::protect(call, vhost, name, false);
        "POST", ["queues", vhost, name, "get"], None, LARGE => messages::get(call, vhost, name);
        "POST", ["queues", vhost, name, "redrive"], None, LARGE => redrive::redrive(call, vhost, name, None);
        "POST", ["queues", vhost, name, "redrive", record], None, LARGE
            => redrive::redrive(call, vhost, name, Some(*record));
        "GET", ["queues", vhost, name, "peek"], None, LARGE => messages::peek(call, vhost, name);
        "GET", ["queues", vhost, name, "bindings"], None, LARGE => bindings::list_to(call, [vhost, "q", name]);

        "GET", ["bindings"] | ["bindings", _], None, LARGE => bindings::list(call, second);
        "GET", ["bindings", vhost, "e", source, kind, name], None, LARGE
            => bindings::list_between(call, source, [vhost, kind, name]);
        "POST", ["bindings", vhost, "e", source, kind, name], None, SMALL
            => bindings::create(call, source, [vhost, kind, name]);
        "GET", ["bindings", vhost, "e", source, kind, name, key], None, SMALL
            => bindings::get(call, source, [vhost, kind, name], key);
        "DELETE", ["bindings", vhost, "e", source, kind, name, key], None, SMALL
            => bindings::delete(call, source, [vhost, kind, name], key);

        "GET", ["connections"] | ["vhosts", _, "connections"], None, LARGE => connections::list(call, second);
        "GET", ["connections", "username", user], None, LARGE => connections::list_of_user(call, user);
        "DELETE", ["connections", "username", user], None, SMALL => connections::close_of_user(call, user);
        "GET", ["connections", name], None, SMALL => connections::get(call, name);
        "DELETE", ["connections", name], None, SMALL => connections::close(call, name);
        "GET", ["connections", name, "channels"], None, LARGE => connections::channels_of(call, name);
        "GET", ["channels"] | ["vhosts", _, "channels"], None, LARGE => connections::list_channels(call, second);
        "GET", ["channels", name], None, LARGE => connections::get_channel(call, name);
        "GET", ["consumers"] | ["consumers", _], None, LARGE => queues::list_consumers(call, second);

        "GET", ["global-parameters"], Policymaker, LARGE => call.listing.all(global_parameters::definitions(call));
        "GET", ["global-parameters", name], Policymaker, SMALL => global_parameters::get(call, name);
        "PUT", ["global-parameters", name], Administrator, SMALL => global_parameters::put(call, name);
        "DELETE", ["global-parameters", name], Administrator, SMALL => global_parameters::delete(call, name);

        "PUT", ["vhost-limits", _, _], Administrator, SMALL => restrictions::put_limit(call, second, None);
        "PUT", ["user-limits", _, _], Administrator, SMALL => restrictions::put_limit(call, None, second);
        "PUT", ["topic-permissions", vhost, user], Administrator, SMALL
            => restrictions::put_topic_permissions(call, vhost, user);
        "DELETE", ["vhost-limits", _, _] | ["vhosts", _, "deletion", "protection"], Administrator, SMALL
            => restrictions::confirm(call, second, None);
        "DELETE", ["user-limits", _, _], Administrator, SMALL => restrictions::confirm(call, None, second);
        "DELETE", ["topic-permissions", _, user] | ["topic-permissions", _, user, _], Administrator, SMALL
            => restrictions::confirm(call, second, Some(user));
        // A virtual host is never stopped.
        "POST", ["vhosts", _, "start", _], Administrator, SMALL => restrictions::confirm(call, second, None);

        // These objects cannot exist.
        "GET", ["extensions" | "deprecated-features"] | ["deprecated-features", "used"]
            | ["parameters" | "operator-policies" | "topic-permissions" | "vhost-limits" | "user-limits"]
            | ["parameters" | "operator-policies" | "vhost-limits" | "user-limits", _] | ["parameters", _, _]
            | ["vhosts" | "users", _, "topic-permissions"], Management, SMALL => call.listing.all([]);
        "GET" | "DELETE", ["parameters" | "operator-policies" | "topic-permissions", ..], Management, SMALL
            => ready(Err(Failure::not_found()));
        "PUT" | "POST", [kind @ ("parameters" | "operator-policies"), ..], Management, SMALL
            => ready(Err(Failure::unsupported(kind)));
    }
}
