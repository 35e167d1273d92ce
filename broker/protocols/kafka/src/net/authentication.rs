//! Reads and responds to the frames of a SASL authentication, within its time and size limits.

use std::rc::Rc;

use broker_metrics::CloseReason;
use broker_server::auth::SaslSession;
use broker_server::net::connection::Connection;
use broker_server::net::frame_reader::{FrameError, FrameReader};
use broker_server::net::handshake::{TIMED_OUT, report_rejection};
use reactor::Shutdown;

use crate::handlers::KafkaProtocol;
use crate::handlers::response::Response;
use crate::handlers::security::sasl::{AuthError, SaslAuthenticator};
use crate::limits::AUTH_FRAMES_MAX;

/// Runs a SASL authentication, or a re-authentication if `previous` is set. `send_response` must return once
/// the response is sent.
///
/// # Errors
/// Returns `FrameError::Closed` if authentication fails, or the underlying error if a frame cannot be read.
pub(super) async fn authenticate<'a>(
    protocol: &'a Rc<KafkaProtocol>,
    connection: &'a Connection,
    previous: Option<SaslSession<'a>>,
    reader: &mut FrameReader<KafkaProtocol>,
    send_response: impl AsyncFn(Response),
) -> Result<SaslSession<'a>, FrameError> {
    let mut authenticator = SaslAuthenticator::new(protocol, connection, previous);
    let (timeout, mut failure_reason) = (authenticator.sasl.timeout(), None);
    let exchange = async {
        for count in 0..AUTH_FRAMES_MAX {
            let bytes_max = authenticator.sasl.frame_bytes_max();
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
                    authenticator.sasl.delay_failure().await;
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
    let outcome = reactor::timeout(timeout, exchange).await;
    if let Some(reason) = failure_reason
        .as_deref()
        .or(authenticator.sasl.token_error())
        .or(outcome.is_err().then_some(TIMED_OUT))
    {
        report_rejection(&connection.context, connection.peer(), CloseReason::Authentication, reason);
    }
    outcome.unwrap_or_else(|_| {
        // The client may not be reading its responses either.
        let _ = connection.stream.socket().shutdown(Shutdown::Both);
        Err(FrameError::Closed)
    })
}
