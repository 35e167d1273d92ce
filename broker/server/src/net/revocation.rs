//! Refuses the logins of disabled users, and closes the Kafka and RocketMQ connections of disabled and deleted ones.
//!
//! Requests pay nothing for this: one task per shard visits the connections when the access rules change. A new
//! password closes nothing, so that passwords can be rotated. The other protocols close their own connections, because
//! they can send the client a reason.

use std::rc::Rc;

use broker_metadata::access::{Action, Actor};
use broker_metadata::image::MetadataImage;
use broker_metrics::CloseReason;
use broker_security::auth::access_keys::AccessKeys;
use broker_security::limits::CERTIFICATE_RELOAD_INTERVAL;

use crate::context::Context;
use crate::net::connections::Activity;
use crate::net::handshake::report_rejection;
use crate::peer::{Login, Peer};

/// Checks that the principal of `peer` may log in, and has [`run`] close the connection when that changes.
///
/// # Errors
/// Returns the reason if the user is disabled, or was deleted during the login.
pub fn admit(context: &Context, peer: &Peer, login: Login) -> Result<(), &'static str> {
    check(context, &context.shard.image(), peer, login)?;
    peer.login.set(Some(login));
    Ok(())
}

/// Closes the [admitted](admit) connections whose login is no longer valid. Never returns.
pub async fn run(context: Rc<Context>) {
    let (shard, mut checked) = (&context.shard, None);
    let is_revoked = |peer: &Peer| {
        peer.login
            .get()
            .is_some_and(|login| shard.with_image(|image| check(&context, image, peer, login)).is_err())
    };
    let on_closed = |activity: &Activity| {
        report_rejection(&context, activity.peer(), CloseReason::Revoked, "the user was disabled or deleted");
    };
    loop {
        let keys = context.access_keys().map(AccessKeys::generation).reduce(u64::wrapping_add);
        let generation = (shard.acl_edition(), keys);
        if checked.replace(generation) != Some(generation) {
            context.connections.close_where(&is_revoked, &on_closed).await;
        } else if keys.is_some() {
            let changed = shard.wait_for_image(shard.image_version() + 1);
            let _ = reactor::timeout(reactor::until_tick(CERTIFICATE_RELOAD_INTERVAL / 2), changed).await;
        } else {
            shard.wait_for_image(shard.image_version() + 1).await;
        }
    }
}

fn check(context: &Context, image: &MetadataImage, peer: &Peer, login: Login) -> Result<(), &'static str> {
    let session = peer.session.borrow();
    image.authorize(Actor::of(&session), Action::Login).map_err(|_| "the user is disabled")?;
    let user = session.principal.user().unwrap_or_default();
    let exists = match login {
        Login::StoredPassword => image.has_password(user),
        Login::AccessKey => {
            context.security_for(peer).access_keys.as_ref().is_some_and(|keys| keys.contains(user))
        }
        Login::External => true,
    };
    if !exists {
        return Err("the user was deleted");
    }
    Ok(())
}
