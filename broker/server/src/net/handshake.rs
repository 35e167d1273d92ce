//! The TLS handshake that precedes a client's first frame, if its listener requires one.
//!
//! The handshake and [authentication](crate::auth) must complete within [`AUTH_TIMEOUT`] in total. Neither
//! uses the request memory pools.

use std::io;
use std::rc::Rc;

use broker_metadata::session::Principal;
use broker_metrics::CloseReason;
use broker_security::transport::Transport;
use broker_security::transport::handshake::accept_tls;
use reactor::TcpStream;
use tracing::info;

use crate::context::Context;
use crate::limits::AUTH_TIMEOUT;
use crate::peer::Peer;

/// The rejection reason for a client that exceeds [`AUTH_TIMEOUT`].
pub const TIMED_OUT: &str = "handshake or authentication timed out";

/// Performs the TLS handshake if the listener uses TLS, and returns the connection's transport. Returns
/// `None` if the handshake fails. On a listener without SASL, the client certificate determines the
/// principal.
pub(super) async fn open_transport(
    context: &Context,
    peer: &Peer,
    socket: Rc<TcpStream>,
) -> Option<Transport> {
    let security = context.security_for(peer);
    let Some(certificates) = &security.certificates else { return Some(Transport::plain(socket)) };
    let handshake = async {
        let (transport, certificate) =
            accept_tls(socket.clone(), certificates.server_config(), &context.crypto_pool).await?;
        if let Some(certificate) = certificate.filter(|_| security.mechanisms.is_empty()) {
            let user = certificates.user_name(certificate.to_vec(), &context.crypto_pool).await?;
            peer.session.borrow_mut().principal =
                Principal::from_user_name(&user).map_err(io::Error::other)?;
        }
        io::Result::Ok(transport)
    };
    match reactor::timeout(AUTH_TIMEOUT, handshake).await {
        Ok(Ok(transport)) => return Some(transport),
        // The peer sent nothing, so this was only a port probe.
        Ok(Err(_)) if socket.transferred_bytes() == 0 => {}
        Ok(Err(error)) => report_rejection(context, peer, CloseReason::Handshake, &error.to_string()),
        Err(_) => report_rejection(context, peer, CloseReason::Handshake, TIMED_OUT),
    }
    None
}

/// Counts and logs a rejected connection. The reason is sanitized because it may contain client-controlled
/// text.
pub fn report_rejection(context: &Context, peer: &Peer, stage: CloseReason, reason: &str) {
    context.shard.metrics.record_close(stage);
    if context.shard.log_limiter.allows() {
        let reason: String = reason.chars().filter(|char| !char.is_control()).take(300).collect();
        info!(peer = %peer.address(), at = stage.name(), reason, "rejected connection");
    }
}
