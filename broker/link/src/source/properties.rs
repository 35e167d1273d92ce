//! Reads a link's Kafka client properties file. Every new connection reads it again, so credentials can be rotated.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use broker_security::auth::tls_settings;
use rustls::ClientConfig;
use wire_client::oauth::TokenSource;
use wire_client::properties::{Login, Properties};
use wire_client::sasl::Mechanism;

use crate::limits::LINKS_MAX;

/// The token sources of this node, with the most recently used first. No shard locks it.
static TOKEN_SOURCES: Mutex<VecDeque<Arc<TokenSource>>> = Mutex::new(VecDeque::new());

/// How to secure the connections to a source.
#[derive(Default)]
pub(super) struct Security {
    pub(super) tls: Option<Arc<ClientConfig>>,
    pub(super) login: Option<Login>,
}

impl Security {
    /// Reads `file`, or else that name with `.properties` appended, for a link to `bootstrap`. This call blocks.
    pub(super) fn load(file: &Path, bootstrap: &str) -> Result<Self, String> {
        let suffixed = format!("{}.properties", file.display());
        let bytes = wire_tls::keystore::read(if file.is_file() { file } else { Path::new(&suffixed) })?;
        let properties = Properties::parse(&bytes)?;
        tls_settings::check_client_properties(&properties.values)?;
        // Otherwise a user who may create links could have the credentials sent to a server of their own.
        if let Some(allowed) = properties.values.get("bootstrap.servers")
            && !bootstrap.split(',').all(|server| allowed.split(',').any(|entry| entry.trim() == server))
        {
            return Err("--from names a server that is not in the file's bootstrap.servers".to_owned());
        }
        let protocol =
            properties.protocol()?.ok_or("security.protocol must be set, for example to SASL_SSL")?;
        let tls = protocol.uses_tls.then(|| tls_settings::client_config_from(&properties.values));
        Ok(Self {
            tls: tls.transpose().map_err(|(name, reason)| format!("{name}: {reason}"))?,
            login: protocol.uses_sasl.then(|| login(&properties)).transpose()?,
        })
    }
}

fn login(properties: &Properties) -> Result<Login, String> {
    let mechanism =
        properties.mechanism()?.ok_or("sasl.mechanism must be set, for example to SCRAM-SHA-512")?;
    // A token may be valid for other services too, and may be the content of a local file.
    if mechanism == Mechanism::OAuthBearer && !properties.values.contains_key("bootstrap.servers") {
        return Err(
            "with OAUTHBEARER, bootstrap.servers must list the servers that may receive the token".to_owned()
        );
    }
    Ok(match properties.login(mechanism)? {
        Login::OAuth(source) => Login::OAuth(share(source)),
        fixed @ Login::Fixed(_) => fixed,
    })
}

/// Returns an earlier source with the same settings if there is one, so that connections share its token.
fn share(source: Arc<TokenSource>) -> Arc<TokenSource> {
    let mut sources = TOKEN_SOURCES.lock().unwrap_or_else(PoisonError::into_inner);
    let known = sources.iter().position(|known| *known == source);
    let source = known.and_then(|index| sources.remove(index)).unwrap_or(source);
    sources.push_front(Arc::clone(&source));
    sources.truncate(LINKS_MAX);
    source
}
