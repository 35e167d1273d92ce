//! `access/check-caller`: keeps the console and the admin API from bypassing ACLs that name a host.
//!
//! The operation grants nothing, so any client may invoke it with any address.

use std::net::IpAddr;

use broker_config::authorizer::USER_PREFIX;
use broker_controller::command::CommandError;
use broker_metadata::access::audit::{self, Subject};
use broker_metadata::acls::host::Host;
use broker_metadata::records::acl::{Acl, Permission, WILDCARD};
use broker_operations::access::{CallerCheck, CheckCaller};
use broker_server::operations::{Reply, invalid};
use broker_server::yielding;
use wire::kafka::ErrorCode;

use super::describe::EVERY_USER;
use crate::operations::Call;

pub(super) async fn check(call: &Call, request: CheckCaller) -> Reply<CallerCheck> {
    let caller: IpAddr = request.host.parse().map_err(|_| invalid("The host must be an IP address."))?;
    let (session, image) = (&call.caller.session, call.caller.context.shard.image());
    let (acls, node) = (image.acls(), session.address.ip().to_canonical());
    let superusers = &call.caller.context.config.administrators.names;
    let is_restricted = |user: &&str| acls.are_enforced() && !superusers.contains(*user);
    let Some(user) = session.principal.user().filter(is_restricted) else {
        return Ok(CallerCheck { depends_on_host: false });
    };
    let principal = format!("{USER_PREFIX}{user}");
    let (mut depends_on_host, mut bypassed) = (false, None);
    yielding::for_each(acls.list(Some(&principal)).chain(acls.list(Some(EVERY_USER))), |acl| {
        depends_on_host |= acl.host != WILDCARD;
        let (kind, named, other) = if acl.permission == Permission::Deny {
            ("a DENY", caller, node)
        } else {
            ("an ALLOW", node, caller)
        };
        let is_counterpart =
            |it: &Acl| it.permission == acl.permission && it.access == acl.access && applies(it, other);
        if applies(acl, named) && !applies(acl, other) && !acls.siblings(acl).any(is_counterpart) {
            bypassed = Some((kind, named, other));
        }
    })
    .await;
    let Some((kind, named, other)) = bypassed else {
        return Ok(CallerCheck { depends_on_host });
    };
    // The resource is omitted, because an ACL for all users can name the topics of any namespace.
    let reason = format!("{kind} ACL applies to host {named} but not to {other}");
    let missing = format!("the same ACLs at both addresses: {reason}");
    audit::refused(session, Subject::Connection, &caller.to_string(), &missing);
    Err(CommandError::new(
        ErrorCode::ClusterAuthorizationFailed,
        format!(
            "The console and the admin API connect from {node}, and {reason}. Use the CLI from your own host."
        ),
    ))
}

fn applies(acl: &Acl, address: IpAddr) -> bool {
    acl.host.parse::<Host>().is_ok_and(|host| host.contains(address))
}
