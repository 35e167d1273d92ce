//! Fingerprints of the logins that each node reads from its own files, by which nodes notice that they admit
//! different clients.
//!
//! Operators see the fingerprints. Those of passwords are therefore keyed with the cluster secret, so that they do not
//! help to guess one.

use broker_config::BrokerConfig;
use broker_config::rocketmq::CREDENTIALS_FILE;
use ring::hmac;
use sha2::{Digest as _, Sha256};

use super::certificates::Certificates;
use super::listener_security::{ListenerSecurity, Mechanism};

/// The SHA-256 of a list of byte strings.
#[derive(Clone, Copy)]
pub(super) struct Digest([u8; 32]);

impl Digest {
    pub(super) fn of<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let add = |hash: Sha256, part: &[u8]| {
            hash.chain_update((part.len() as u64).to_be_bytes()).chain_update(part)
        };
        Self(parts.into_iter().fold(Sha256::new(), add).finalize().into())
    }

    fn fingerprint(self, key: &[u8]) -> String {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), &self.0);
        let short = tag.as_ref().iter().take(4).fold(0, |value, byte| value << 8 | u32::from(*byte));
        format!("fingerprint {short:08x}")
    }
}

/// Returns the fingerprints of a listener, each with the name under which nodes compare it.
pub fn of_listener(config: &BrokerConfig, name: &str, security: &ListenerSecurity) -> Vec<(String, String)> {
    let Some(cluster) = &config.cluster else { return Vec::new() };
    let prefix = format!("listener.name.{}", name.to_ascii_lowercase());
    let trusted = security.certificates.as_ref().and_then(Certificates::client_truststore_digest);
    let mut fingerprints = Vec::from_iter(
        trusted.map(|digest| (format!("{prefix}.ssl.truststore.certificates"), digest.fingerprint(&[]))),
    );
    // While the secret is being changed, nodes have different keys.
    let Some(secret) = cluster.secret.as_ref().filter(|_| cluster.transition.alternate_secret.is_none())
    else {
        return fingerprints;
    };
    for enabled in &security.mechanisms {
        if let Mechanism::Plain(users) = &enabled.mechanism {
            fingerprints.push((format!("{prefix}.sasl.jaas.config"), users.digest.fingerprint(&secret.0)));
        }
    }
    if let Some(keys) = &security.access_keys {
        fingerprints.push((format!("{prefix}.{CREDENTIALS_FILE}"), keys.digest().fingerprint(&secret.0)));
    }
    fingerprints
}
