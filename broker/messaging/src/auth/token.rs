//! Validates the JWTs that clients send in place of a password.

use broker_metadata::access::audit::{self, Subject};
use broker_metadata::scopes::Scopes;
use broker_server::auth::verify_token;
use broker_server::peer::Peer;
use reactor::Instant;
use tracing::warn;

use crate::Messaging;

/// A token that the listener of its connection accepts.
pub(super) struct Token {
    pub(super) user: String,
    pub(super) expires_at: Instant,
    /// `None` if the token only names its user.
    pub(super) scopes: Option<Scopes>,
}

/// Returns whether a password is to be validated as a token: the listener accepts tokens, and the password has three
/// parts, of which the first encodes a JSON object.
pub fn is_token(messaging: &Messaging, peer: &Peer, password: &[u8]) -> bool {
    messaging.context.security_for(peer).logins.tokens.is_some()
        && (password.starts_with(b"ey") || password.starts_with(b"ew"))
        && password.split(|byte| *byte == b'.').count() == 3
}

impl Token {
    /// Validates a token, and audits a rejection. The error is the reason for the log.
    pub(super) async fn verify(messaging: &Messaging, peer: &Peer, text: &[u8]) -> Result<Self, String> {
        Self::verify_unaudited(messaging, peer, text)
            .await
            .inspect_err(|reason| audit_rejected_token(peer, reason))
    }

    async fn verify_unaudited(messaging: &Messaging, peer: &Peer, text: &[u8]) -> Result<Self, String> {
        let (context, started) = (&messaging.context, reactor::now());
        let mechanism =
            context.security_for(peer).logins.tokens.as_ref().ok_or("the listener accepts no tokens")?;
        let token = verify_token(context, mechanism, text).await?;
        if token.scopes.is_some() && context.config.administrators.names.contains(&token.user) {
            return Err(format!("the token names the superuser {}, whom scopes cannot restrict", token.user));
        }
        let scopes =
            token.scopes.map(|it| Scopes::parse(it.scopes.iter().map(String::as_str), &it.variables));
        if scopes == Some(Scopes::default()) && context.shard.log_limiter.allows() {
            warn!(
                peer = %peer.address(),
                user = ?token.user,
                "token has no scope for this broker; check amqp.jwt.scope.prefix and amqp.jwt.scope.claims"
            );
        }
        Ok(Self { user: token.user, expires_at: started + token.lifetime, scopes })
    }
}

/// Records a rejected token in the audit log.
pub(super) fn audit_rejected_token(peer: &Peer, reason: &str) {
    audit::refused(
        &peer.session.borrow(),
        Subject::Connection,
        "token",
        &format!("a valid token ({reason})"),
    );
}
