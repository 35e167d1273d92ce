//! What one listener asks of who connects: TLS, a login, both or nothing. Made once at the start, and shared by all reactors.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tracing::{info, warn};
use wire::scram::Hash;

use super::certificates::Certificates;
use super::key_set::KeySource;
use super::oauth::Expected;
use super::plain::Users;
use crate::config::listener::{Listener, ListenerId};
use crate::config::security::{ClientAuth, Fault, SecuritySettings};
use crate::config::{BrokerConfig, ConfigError};
use crate::limits::CERTIFICATES_READ_EVERY;

/// See the module.
pub struct Gate {
    listener: String,
    /// If it speaks TLS.
    pub certificates: Option<Certificates>,
    /// The ways to log in; none where nobody has to.
    pub offers: Vec<Offer>,
    /// For so long a login that has failed is not told so.
    pub failure_delay: Duration,
    /// Anybody may connect, from other machines too.
    pub is_open: bool,
    /// What somebody should hear about its settings; one sentence each.
    pub doubts: Vec<String>,
}

/// One way to log in.
pub struct Offer {
    /// SASL's.
    pub name: String,
    /// What it checks.
    pub mechanism: Mechanism,
    /// For so long a login holds at most (KIP-368).
    pub lifetime: Option<Duration>,
}

/// With what the settings say of it.
pub enum Mechanism {
    /// These, or else the users of SCRAM.
    Plain(Users),
    /// Its users are in the metadata.
    Scram(Hash),
    /// OAUTHBEARER.
    Bearer(Arc<Expected>, Arc<KeySource>),
}

impl std::fmt::Debug for Gate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the gate of {}", self.listener)
    }
}

impl Gate {
    /// Of each listener. Reads their files.
    pub fn all(config: &BrokerConfig) -> Result<Vec<Arc<Self>>, ConfigError> {
        (0..config.listeners.len()).map(|place| Self::of(config, ListenerId(place)).map(Arc::new)).collect()
    }

    fn of(config: &BrokerConfig, id: ListenerId) -> Result<Self, ConfigError> {
        let Listener { name, protocol, address, .. } = &config.listeners[id.0];
        let own = config.settings.of_listener(name, None);
        let (mut settings, mut doubts, mut offers) = (own.read()?, Vec::new(), Vec::new());
        if protocol.has_tls()
            && protocol.has_sasl()
            && settings.client_auth != ClientAuth::None
            && !own.has_own("ssl.client.auth")
        {
            settings.client_auth = ClientAuth::None;
            let prefix = name.to_ascii_lowercase();
            doubts.push(format!("as in Kafka, {name} asks for no certificates unless listener.name.{prefix}.ssl.client.auth says so"));
        }
        for mechanism in settings.mechanisms.iter().filter(|_| protocol.has_sasl()) {
            let own = config.settings.of_listener(name, Some(mechanism));
            offers.push(Offer::of(mechanism, own.read()?, &mut doubts).map_err(|fault| own.refusal(fault))?);
        }
        if protocol.has_sasl() && offers.is_empty() {
            return Err(own.refusal(("sasl.enabled.mechanisms", "it needs one at least".to_owned())));
        }
        let is_default = |class: &String| class.ends_with(".DefaultKafkaPrincipalBuilder");
        if (protocol.has_tls() || protocol.has_sasl())
            && !settings.principal_builder.as_ref().is_none_or(is_default)
        {
            return Err(own.refusal(("principal.builder.class", NO_CLASSES.to_owned())));
        }
        let is_reached = !address.ip().is_loopback();
        let is_open = is_reached
            && !protocol.has_sasl()
            && !(protocol.has_tls() && settings.client_auth == ClientAuth::Required);
        if is_open {
            let has_acls = config.settings.text("authorizer.class.name").is_some();
            let may =
                if has_acls { "do what User:ANONYMOUS may" } else { "read, write and delete everything" };
            doubts.push(format!(
                "whoever reaches {address} may {may}: docs/security.md says how to ask for a login"
            ));
        }
        if is_reached
            && !protocol.has_tls()
            && offers.iter().any(|offer| !matches!(offer.mechanism, Mechanism::Scram(_)))
        {
            doubts.push(format!("passwords or tokens come to {address} in the clear: use SASL_SSL"));
        }
        let failure_delay = Duration::from_millis(settings.failure_delay_ms.into());
        let is_of_nodes = config.cluster.as_ref().is_some_and(|cluster| cluster.listener == id);
        let certificates = protocol.has_tls().then(|| Certificates::open(settings, is_of_nodes)).transpose();
        let certificates = certificates.map_err(|fault| own.refusal(fault))?;
        if certificates.as_ref().is_some_and(|own| own.seconds_left() == 0) {
            doubts.push(format!(
                "a certificate of {name} has expired, or does not hold yet: clients will refuse it"
            ));
        }
        Ok(Self { listener: name.clone(), certificates, offers, failure_delay, is_open, doubts })
    }

    /// Starts a thread that reads its certificates and keys anew for as long as it is there, if it has any.
    pub fn keep_fresh(self: &Arc<Self>) -> io::Result<()> {
        if self.certificates.is_none() && self.key_sources().next().is_none() {
            return Ok(());
        }
        let gate = Arc::downgrade(self);
        std::thread::Builder::new().name("certificates".to_owned()).spawn(move || renew(&gate)).map(drop)
    }

    fn key_sources(&self) -> impl Iterator<Item = &KeySource> {
        self.offers.iter().filter_map(|offer| {
            if let Mechanism::Bearer(_, keys) = &offer.mechanism { Some(&**keys) } else { None }
        })
    }
}

const NO_CLASSES: &str = "no class of Java runs here, and what this one would refuse would be let in";

impl Offer {
    fn of(name: &str, settings: SecuritySettings, doubts: &mut Vec<String>) -> Result<Self, Fault> {
        if settings
            .callback_handler
            .is_some_and(|class| !class.starts_with("org.apache.kafka.common.security."))
        {
            return Err(("sasl.server.callback.handler.class", NO_CLASSES.to_owned()));
        }
        let mechanism = match name {
            "PLAIN" => {
                let users = settings.jaas.map_or(Some(Users::default()), |jaas| Users::parse(&jaas.0));
                Mechanism::Plain(users.ok_or((
                    "sasl.jaas.config",
                    "write it as: PlainLoginModule required user_NAME=\"PASSWORD\" ... ;".to_owned(),
                ))?)
            }
            "OAUTHBEARER" => {
                let url = settings.keys_url.unwrap_or_default();
                if url.starts_with("http:") {
                    doubts.push("the keys that sign tokens are fetched without TLS: who can change that traffic can log in as anybody".to_owned());
                }
                let keys = KeySource::open(&url, Duration::from_millis(settings.keys_refresh_ms));
                let expected = Expected {
                    issuer: settings.issuer,
                    audiences: settings.audiences,
                    user_claim: settings.user_claim,
                    skew_seconds: settings.skew_seconds,
                };
                Mechanism::Bearer(
                    expected.into(),
                    keys.map_err(|why| ("sasl.oauthbearer.jwks.endpoint.url", why))?.into(),
                )
            }
            _ => Mechanism::Scram(Hash::named(name).ok_or((
                "sasl.enabled.mechanisms",
                format!("{name} is none of PLAIN, SCRAM-SHA-256, SCRAM-SHA-512, OAUTHBEARER"),
            ))?),
        };
        let lifetime = Duration::from_millis(settings.reauth_ms).min(Duration::from_secs(i32::MAX as u64));
        Ok(Self { name: name.to_owned(), mechanism, lifetime: Some(lifetime).filter(|time| !time.is_zero()) })
    }
}

fn renew(gate: &Weak<Gate>) {
    let mut told = None;
    while let Some(gate) = gate.upgrade() {
        gate.key_sources().for_each(KeySource::renew);
        let (listener, renewed) =
            (&gate.listener, gate.certificates.as_ref().map_or(Ok(false), Certificates::renew));
        match &renewed {
            Ok(true) => info!(listener, "new certificates are in use"),
            Err(fault @ (setting, reason)) if told.as_ref() != Some(fault) => {
                warn!(listener, setting, reason, "new certificates cannot be used, the old ones stay");
            }
            _ => {}
        }
        told = renewed.err();
        drop(gate);
        std::thread::sleep(CERTIFICATES_READ_EVERY);
    }
}
