//! Decides who a client is: its user, its virtual host and its client ID.
//!
//! On a listener with `mqtt.device.user`, all holders of certificates and tokens log in as that user, and the name that
//! they have proved is their client ID. Permissions, sessions and wills therefore need no notion of a device.

use broker_gateway::ByteStream;
use broker_messaging::Messaging;
use broker_messaging::auth::{self, GUEST, User};
use broker_metadata::access::audit::{self, Subject};
use broker_metadata::messaging::vhost::DEFAULT_VHOST;
use wire_mqtt::{Connect, Failure, ReasonCode};

use crate::limits::CLIENT_ID_BYTES_MAX;

/// The user name that Tasmota firmware sends until another one is configured.
const FACTORY_USER: &str = "DVES_USER";

/// An authenticated client that has yet to open its virtual host.
pub(crate) struct Login<'a> {
    pub(crate) user: User,
    pub(crate) vhost: &'a str,
    /// The name of the equivalent SASL mechanism.
    pub(crate) mechanism: &'static str,
    requires_own_client_id: bool,
}

impl<'a> Login<'a> {
    /// Authenticates a client by its token, its password or, if it sends neither, its TLS certificate. A user name of the
    /// form `VHOST:USER` selects the virtual host `VHOST`, if it exists. A failure is counted and logged.
    pub(crate) async fn authenticate(
        messaging: &Messaging,
        stream: &ByteStream,
        connect: &Connect<'a>,
    ) -> Option<Self> {
        let peer = stream.connection().peer();
        let rules = &messaging.context.security_for(peer).mqtt;
        let (login, password) = (connect.user_name.unwrap_or_default(), connect.password.unwrap_or_default());
        let (vhost, name) = [login.split_once(':'), login.rsplit_once(':')]
            .into_iter()
            .flatten()
            .find(|(vhost, _)| messaging.topology().vhost(vhost).is_some())
            .unwrap_or((DEFAULT_VHOST, login));
        let (mut user, mechanism) = if auth::is_token(messaging, peer, password) {
            (auth::authenticate(messaging, peer, name, password).await?, "OAUTHBEARER")
        } else {
            let is_implicit = is_placeholder(messaging, name)
                || (password.is_empty()
                    && (name.is_empty() || auth::certificate_user(messaging, peer).is_some()));
            stream.login(messaging, (!is_implicit).then_some((name, password))).await?
        };
        if let Some(device_user) = &rules.device_user {
            user = user.into_device(messaging, peer, device_user)?;
        }
        Some(Self { user, vhost, mechanism, requires_own_client_id: rules.requires_own_client_id })
    }

    /// Returns the client ID of the session, which the broker assigns if the client has sent none (section 3.1.3.1).
    pub(crate) fn client_id(&self, connect: &Connect<'_>, is_v5: bool) -> Result<String, Failure> {
        let (invalid, sent) = (ReasonCode::ClientIdentifierNotValid, connect.client_id);
        let own = self.user.device().unwrap_or(&self.user.name);
        if self.requires_own_client_id && !sent.is_empty() && sent != own {
            audit::refused(
                &self.user.session,
                Subject::MqttClientId,
                sent,
                "a login under that name (mqtt.client.id.policy)",
            );
            return Err(invalid.because(format!(
                "mqtt.client.id.policy requires the client ID '{own:.100}', not '{sent:.100}'"
            )));
        }
        let client_id = if self.requires_own_client_id || self.user.device().is_some() { own } else { sent };
        match client_id.len() {
            0 if connect.is_clean_start || is_v5 => {
                Ok(format!("auto-{:016x}{:016x}", reactor::random_u64(), reactor::random_u64()))
            }
            0 => Err(invalid.because("a persistent session needs a client ID")),
            1..=CLIENT_ID_BYTES_MAX => Ok(client_id.to_owned()),
            _ => Err(invalid.because(format!("the client ID is longer than {CLIENT_ID_BYTES_MAX} bytes"))),
        }
    }
}

/// Returns whether a user name is only a firmware default, so that the client counts as having sent no credentials. As in
/// mosquitto without a password file, that is true of any name while a development broker has no users.
fn is_placeholder(messaging: &Messaging, name: &str) -> bool {
    let image = messaging.context.shard.image();
    if name == FACTORY_USER {
        return !auth::user_exists(&image, name);
    }
    let has_users = image.messaging().users().len() > 0 || image.users().names().next().is_some();
    // A colon is left in the name if its virtual host does not exist.
    !has_users && name != GUEST && !name.contains(':') && auth::is_guest_enabled(messaging)
}
