//! The TLS handshake and SASL authentication that precede a client's first request, if its listener requires
//! them.
//!
//! Both must complete within [`AUTH_TIMEOUT`] in total. Neither uses the request memory pools.

use std::io;
use std::rc::Rc;

use broker_model::metrics::CloseReason;
use broker_model::session::Principal;
use broker_security::transport::Transport;
use broker_security::transport::handshake::tls_handshake;
use reactor::{Shutdown, TcpStream};
use tracing::info;

use crate::handlers::response::Response;
use crate::handlers::security::sasl::{AuthError, SaslAuthenticator, SaslSession};
use crate::handlers::{Context, Peer};
use crate::limits::{AUTH_FRAMES_MAX, AUTH_TIMEOUT};
use crate::net::frame_reader::{FrameError, FrameReader};

const TIMED_OUT: &str = "handshake or authentication timed out";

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
            tls_handshake(socket.clone(), certificates.server_connection()?, &context.crypto_pool).await?;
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

/// Runs a SASL authentication, or a re-authentication if `previous` is set. `send_response` must return once
/// the response is sent.
///
/// # Errors
/// Returns `FrameError::Closed` if authentication fails, or the underlying error if a frame cannot be read.
pub(super) async fn authenticate<'a>(
    (context, peer): (&'a Rc<Context>, &'a Rc<Peer>),
    previous: Option<SaslSession<'a>>,
    (reader, socket): (&mut FrameReader, &TcpStream),
    send_response: impl AsyncFn(Response),
) -> Result<SaslSession<'a>, FrameError> {
    let (mut authenticator, mut failure_reason) = (SaslAuthenticator::new(context, peer, previous), None);
    let exchange = async {
        for count in 0..AUTH_FRAMES_MAX {
            let bytes_max = authenticator.frame_bytes_max();
            let step = match reader.read_uncharged(bytes_max).await {
                // An invalid first frame may belong to another protocol, which the caller detects.
                Err(FrameError::Length(bytes)) if count > 0 => {
                    Err(format!("authentication message of {bytes} bytes exceeds the limit of {bytes_max}")
                        .into())
                }
                frame => authenticator.process_frame(frame?).await,
            };
            match step {
                Ok((response, authenticated)) => {
                    send_response(response).await;
                    if let Some(authenticated) = authenticated {
                        return Ok(authenticated);
                    }
                }
                Err(AuthError { response, reason }) => {
                    failure_reason = Some(reason);
                    reactor::sleep(context.security_for(peer).failure_delay).await;
                    if let Some(response) = response {
                        send_response(*response).await;
                    }
                    break;
                }
            }
        }
        failure_reason
            .get_or_insert_with(|| "too many requests without completing authentication".to_owned());
        Err(FrameError::Closed)
    };
    let timeout =
        if previous.is_some() { AUTH_TIMEOUT } else { AUTH_TIMEOUT.saturating_sub(peer.opened.elapsed()) };
    let outcome = reactor::timeout(timeout, exchange).await;
    if let Some(reason) =
        failure_reason.as_deref().or(authenticator.token_error()).or(outcome.is_err().then_some(TIMED_OUT))
    {
        report_rejection(context, peer, CloseReason::Authentication, reason);
    }
    outcome.unwrap_or_else(|_| {
        // The client may not be reading its responses either.
        let _ = socket.shutdown(Shutdown::Both);
        Err(FrameError::Closed)
    })
}

/// Counts and logs a rejected connection. The reason is sanitized because it may contain client-controlled
/// text.
pub(super) fn report_rejection(context: &Context, peer: &Peer, stage: CloseReason, reason: &str) {
    context.shard.metrics.record_close(stage);
    if context.shard.log_limiter.allows() {
        let reason: String = reason.chars().filter(|char| !char.is_control()).take(300).collect();
        info!(peer = %peer.address(), at = stage.name(), reason, "rejected connection");
    }
}
