//! Translates RabbitMQ's authentication backends, its OAuth 2.0 keys and its anonymous logins.
//!
//! The results are overrides for the AMQP, MQTT, STOMP and management listeners, so Kafka listeners keep their own
//! `sasl.oauthbearer.*` settings. A key that is not taken here stops the start.

use super::deployment::Deployment;
use super::listeners::own_listeners;
use crate::amqp::GUEST;
use crate::listener::Service;
use crate::security::is_discovery_url;
use crate::{ConfigError, Entry, Settings};

const OAUTH: &str = "auth_oauth2.";
const DISCOVERY_PATH: &str = ".well-known/openid-configuration";
const EXPECTED_ISSUER: &str = "sasl.oauthbearer.expected.issuer";

/// Security settings with their values.
type Overrides = Vec<(&'static str, Entry)>;

/// Returns whether `auth_mechanisms` admits AMQP clients without credentials. Call it before those keys are taken.
pub(super) fn has_anonymous_mechanism(deployment: &Deployment) -> bool {
    let mut listed = deployment.keys.iter().filter(|(key, _)| key.starts_with("auth_mechanisms.")).peekable();
    listed.peek().is_none() || listed.any(|(_, entry)| entry.value == "ANONYMOUS")
}

/// Adds the login settings of each listener, unless it has its own.
pub(super) fn translate(
    deployment: &mut Deployment,
    settings: &mut Settings,
    has_anonymous_mechanism: bool,
) -> Result<(), ConfigError> {
    let tokens = take_backends(deployment)?;
    let shared = take_login(deployment, "anonymous_login_");
    let mqtt = take_login(deployment, "mqtt.default_").or(shared.clone());
    // Unlike RabbitMQ, Corelane admits no anonymous client unless a key asks for that.
    let mqtt = match deployment.take_flag("mqtt.allow_anonymous")? {
        Some(false) => None,
        Some(true) => mqtt.or_else(|| Some([GUEST; 2].map(|value| deployment.implied(value)))),
        None => mqtt,
    };
    let stomp = take_login(deployment, "stomp.default_");
    for listener in own_listeners(settings, true)? {
        let anonymous = match listener.protocol.service() {
            Service::Amqp => shared.as_ref().filter(|_| has_anonymous_mechanism),
            Service::Mqtt => mqtt.as_ref(),
            Service::Stomp => stomp.as_ref(),
            Service::Management => None,
            Service::Kafka | Service::RocketMq => continue,
        };
        let has_own_user = settings.explicit("anonymous.login.user").is_some()
            || settings.for_listener(&listener.name, None).has_override("anonymous.login.user");
        let login = anonymous.filter(|[user, _]| user.value != "none" && !has_own_user).into_iter().flatten();
        let login = ["anonymous.login.user", "anonymous.login.password"].into_iter().zip(login);
        for (name, entry) in tokens.iter().map(|(name, entry)| (*name, entry)).chain(login) {
            let is_own =
                (name.starts_with("amqp.") || name == EXPECTED_ISSUER) && settings.explicit(name).is_some();
            let scoped = settings.for_listener(&listener.name, Some("OAUTHBEARER"));
            let is_waived = name == EXPECTED_ISSUER && scoped.read()?.allows_any_issuer;
            if !is_own && !is_waived && !settings.for_listener(&listener.name, None).has_override(name) {
                settings.set_entry(&format!("listener.name.{}.{name}", listener.name), entry)?;
            }
        }
    }
    Ok(())
}

/// Takes the keys `user` and `pass` after `prefix`, if one of them is set. Each defaults to `guest`.
fn take_login(deployment: &mut Deployment, prefix: &str) -> Option<[Entry; 2]> {
    let entries = ["user", "pass"].map(|name| deployment.take(&format!("{prefix}{name}")));
    let is_set = entries.iter().any(Option::is_some);
    is_set.then(|| entries.map(|entry| entry.unwrap_or_else(|| deployment.implied(GUEST))))
}

/// Takes the supported `auth_backends`, and returns the settings for tokens.
fn take_backends(deployment: &mut Deployment) -> Result<Overrides, ConfigError> {
    let (mut has_internal, mut oauth) = (false, None);
    deployment.keys.retain(|key, entry| {
        let Some(position) = key.strip_prefix("auth_backends.") else { return true };
        let number = position.trim_end_matches(".authn").trim_end_matches(".authz");
        match entry.value.trim_start_matches("rabbit_auth_backend_") {
            _ if number.parse::<u32>().is_err() => return true,
            "internal" => has_internal = true,
            // Tokens cannot be combined with another backend for authentication or authorization.
            "oauth2" | "oauth" if number == position => oauth = Some(entry.clone()),
            _ => return true,
        }
        false
    });
    let Some(backend) = oauth else {
        let reason = "ignored, like all auth_oauth2 keys, because auth_backends does not name oauth2";
        let ignored = deployment.take_all(OAUTH);
        deployment.warnings.extend(ignored.first().map(|entry| entry.error(reason).0));
        return Ok(Vec::new());
    };
    let flag = |value: bool| Entry { value: value.to_string(), ..backend.clone() };
    let mut overrides = vec![("amqp.jwt.enable", flag(true)), ("amqp.jwt.required", flag(!has_internal))];
    take_validation(deployment, &backend, &mut overrides)?;
    take_claims(deployment, &mut overrides)?;
    Ok(overrides)
}

fn take_validation(
    deployment: &mut Deployment,
    backend: &Entry,
    overrides: &mut Overrides,
) -> Result<(), ConfigError> {
    let parameters = deployment.take_all("auth_oauth2.discovery_endpoint_params.");
    let mut take = |name: &str| deployment.take(&format!("{OAUTH}{name}"));
    let id = take("resource_server_id")
        .ok_or_else(|| backend.error("auth_oauth2.resource_server_id is not set"))?;
    let prefix =
        take("scope_prefix").unwrap_or_else(|| Entry { value: format!("{}.", id.value), ..id.clone() });
    let path = take("discovery_endpoint_path").map_or(DISCOVERY_PATH.to_owned(), |entry| entry.value);
    let issuer = take("issuer");
    let discovery = issuer.clone().map(|issuer| {
        let mut url = format!("{}/{}", issuer.value.trim_end_matches('/'), path.trim_start_matches('/'));
        for (index, entry) in parameters.iter().enumerate() {
            url.extend([if index == 0 { "?" } else { "&" }, last_part(entry), "=", &entry.value]);
        }
        Entry { value: url, ..issuer }
    });
    let keys = take("jwks_uri").or(take("jwks_url")).or(discovery).ok_or_else(|| {
        backend.error("set auth_oauth2.issuer or auth_oauth2.jwks_uri; signing_keys are not supported")
    })?;
    // The URL of a provider can differ from the issuer in its tokens, so a discovery document takes precedence.
    overrides.extend(issuer.filter(|_| !is_discovery_url(&keys.value)).map(|entry| (EXPECTED_ISSUER, entry)));
    overrides.extend([
        ("sasl.oauthbearer.expected.audience", id),
        ("sasl.oauthbearer.jwks.endpoint.url", keys),
        ("amqp.jwt.scope.prefix", prefix),
    ]);
    overrides.extend(take("resource_server_type").map(|entry| ("amqp.jwt.resource.type", entry)));
    overrides.extend(take("verify_aud").map(|entry| ("amqp.jwt.verify.audience", entry)));
    overrides.extend(take("https.cacertfile").map(|entry| {
        let value = format!("OAuthBearerLoginModule required ssl.truststore.location=\"{}\";", entry.value);
        ("sasl.jaas.config", Entry { value, ..entry })
    }));
    Ok(())
}

fn take_claims(deployment: &mut Deployment, overrides: &mut Overrides) -> Result<(), ConfigError> {
    if let Some(entry) = deployment.take("auth_oauth2.additional_scopes_key") {
        let value = entry.value.split_whitespace().collect::<Vec<_>>().join(",");
        overrides.push(("amqp.jwt.scope.claims", Entry { value, ..entry }));
    }
    let mut aliases = Vec::new();
    let entries = deployment.take_all("auth_oauth2.scope_aliases.");
    for entry in &entries {
        let name = &entry.key["auth_oauth2.scope_aliases.".len()..];
        let partner = |from: &str, to: &str| {
            let key = format!("{}{to}", entry.key.strip_suffix(from)?);
            entries.iter().find(|other| other.key == key)
        };
        if partner(".alias", ".scope").is_none() {
            let alias = partner(".scope", ".alias").map_or(name, |alias| &alias.value);
            if alias.contains([',', '=']) || entry.value.contains(',') {
                return Err(
                    entry.error("an alias cannot contain a comma or =, and its scopes need %2C for a comma")
                );
            }
            aliases.push(Entry { value: format!("{alias}={}", entry.value), ..entry.clone() });
        }
    }
    let mut take_list = |name: &str| {
        let mut entries = deployment.take_all(&format!("{OAUTH}{name}."));
        entries.sort_by_key(|entry| last_part(entry).parse::<u32>().ok());
        entries
    };
    for (name, entries) in [
        ("amqp.jwt.scope.aliases", aliases),
        ("amqp.jwt.user.claims", take_list("preferred_username_claims")),
        ("amqp.jwt.algorithms", take_list("algorithms")),
    ] {
        let value = entries.iter().map(|entry| entry.value.as_str()).collect::<Vec<_>>().join(",");
        overrides.extend(entries.into_iter().next().map(|first| (name, Entry { value, ..first })));
    }
    Ok(())
}

fn last_part(entry: &Entry) -> &str {
    entry.key.rsplit('.').next().unwrap_or_default()
}
