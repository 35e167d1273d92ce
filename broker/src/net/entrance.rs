//! What comes before a client's first request: TLS and a login, where its listener asks for them. Both together have [`LOGIN_WITHIN`], and take
//! nothing of the memory that others wait for.

use std::io;
use std::rc::Rc;

use reactor::{Shutdown, TcpStream};
use tracing::info;

use crate::handlers::response::Response;
use crate::handlers::security::login::{LoggedIn, Login, Refused};
use crate::handlers::{Context, Peer};
use crate::limits::{LOGIN_FRAMES_MAX, LOGIN_WITHIN};
use crate::metrics::Closed;
use crate::net::frame_reader::{FrameError, FrameReader};
use crate::session::Principal;
use crate::transport::Transport;
use crate::transport::handshake::shake_hands;

const TOO_LATE: &str = "it has taken too long";

/// The connection as its listener speaks; none if it is refused. A certificate names the user where no login does.
pub(super) async fn open(context: &Context, peer: &Peer, socket: Rc<TcpStream>) -> Option<Transport> {
    let gate = context.gate(peer);
    let Some(certificates) = &gate.certificates else { return Some(Transport::plain(socket)) };
    let shaking = async {
        let (transport, certificate) =
            shake_hands(socket.clone(), certificates.answer()?, &context.aside).await?;
        if let Some(certificate) = certificate.filter(|_| gate.offers.is_empty()) {
            let user = certificates.user(certificate.to_vec(), &context.aside).await?;
            peer.session.borrow_mut().principal = Principal::named(&user).map_err(io::Error::other)?;
        }
        io::Result::Ok(transport)
    };
    match reactor::timeout(LOGIN_WITHIN, shaking).await {
        Ok(Ok(transport)) => return Some(transport),
        // A probe of the port.
        Ok(Err(_)) if socket.moved_bytes() == 0 => {}
        Ok(Err(error)) => turn_away(context, peer, Closed::Handshake, &error.to_string()),
        Err(_) => turn_away(context, peer, Closed::Handshake, TOO_LATE),
    }
    None
}

/// Reads the frames of a login, the first or one that renews `before`. `say` returns when an answer is sent.
///
/// # Errors
/// `Closed` of who is refused.
pub(super) async fn log_in<'a>(
    (context, peer): (&'a Rc<Context>, &'a Rc<Peer>),
    before: Option<LoggedIn<'a>>,
    (reader, socket): (&mut FrameReader, &TcpStream),
    say: impl AsyncFn(Response),
) -> Result<LoggedIn<'a>, FrameError> {
    let (mut login, mut why) = (Login::new(context, peer, before), None);
    let talk = async {
        for count in 0..LOGIN_FRAMES_MAX {
            let most = login.frame_bytes_max();
            let heard = match reader.uncharged(most).await {
                // The first may be of another protocol.
                Err(FrameError::Length(bytes)) if count > 0 => {
                    Err(format!("its message has {bytes} bytes, and may have {most}").into())
                }
                frame => login.hear(frame?).await,
            };
            match heard {
                Ok((answer, done)) => {
                    say(answer).await;
                    if let Some(done) = done {
                        return Ok(done);
                    }
                }
                Err(Refused { answer, reason }) => {
                    why = Some(reason);
                    reactor::sleep(context.gate(peer).failure_delay).await;
                    if let Some(answer) = answer {
                        say(*answer).await;
                    }
                    break;
                }
            }
        }
        why.get_or_insert_with(|| "it asks again and again, and does not log in".to_owned());
        Err(FrameError::Closed)
    };
    let patience =
        if before.is_some() { LOGIN_WITHIN } else { LOGIN_WITHIN.saturating_sub(peer.opened.elapsed()) };
    let outcome = reactor::timeout(patience, talk).await;
    if let Some(reason) = why.as_deref().or(login.refusal()).or(outcome.is_err().then_some(TOO_LATE)) {
        turn_away(context, peer, Closed::Login, reason);
    }
    outcome.unwrap_or_else(|_| {
        // It may not take its answers either.
        let _ = socket.shutdown(Shutdown::Both);
        Err(FrameError::Closed)
    })
}

/// Counts it and says why. Parts of the reason may be a stranger's.
pub(super) fn turn_away(context: &Context, peer: &Peer, at: Closed, reason: &str) {
    context.shard.metrics.closed(at);
    if context.shard.log_pace.allows() {
        let reason: String = reason.chars().filter(|char| !char.is_control()).take(300).collect();
        info!(peer = %peer.address(), at = at.name(), reason, "client turned away");
    }
}
