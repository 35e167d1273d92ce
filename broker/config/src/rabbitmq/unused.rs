//! Decides whether a key, variable or plugin without a translation is ignored or stops the start.

use super::deployment::Deployment;
use crate::{ConfigError, Entry, Settings};

/// Keys with a value that describes what Corelane does anyway. A key also matches its longer forms.
const SATISFIED: &[(&str, &str)] = &[
    ("auth_oauth2.https.crl_check", "false"),
    ("auth_oauth2.https.fail_if_no_peer_cert", "true"),
    ("auth_oauth2.https.hostname_verification", "wildcard"),
    ("auth_oauth2.https.peer_verification", "verify_peer"),
    ("auth_oauth2.https.verify", "verify_peer"),
    ("auth_oauth2.require_exp", "true"),
    ("auth_oauth2.scope_pattern_syntax", "wildcard"),
    ("definitions.import_backend", "local_filesystem"),
    ("frame_max", "131072"),
    ("log.console", "true"),
    ("log.file", "false"),
    ("management.disable_basic_auth", "false"),
    ("management.oauth_enabled", "false"),
    ("management_agent.disable_metrics_collector", "false"),
    ("mqtt.exchange", "amq.topic"),
    ("mqtt.proxy_protocol", "false"),
    ("mqtt.vhost", "/"),
    ("proxy_protocol", "false"),
    ("ssl_options", "none"),
    ("ssl_options.crl_check", "false"),
    ("stomp.default_vhost", "/"),
    ("stomp.proxy_protocol", "false"),
];

const ALWAYS_VERIFIED: &str = "the certificate and the host name of the provider are always verified";
const NO_WEB_LOGIN: &str = "the console does not log in through the provider";

/// Parts of the names of ignored keys whose absence users may notice, each with the consequence.
const EXPLAINED: &[(&str, &str)] = &[
    ("auth_oauth2.authorization_endpoint", NO_WEB_LOGIN),
    ("auth_oauth2.end_session_endpoint", NO_WEB_LOGIN),
    ("auth_oauth2.https.fail_if_no_peer_cert", ALWAYS_VERIFIED),
    ("auth_oauth2.https.hostname_verification", ALWAYS_VERIFIED),
    ("auth_oauth2.https.peer_verification", ALWAYS_VERIFIED),
    ("auth_oauth2.https.verify", ALWAYS_VERIFIED),
    ("auth_oauth2.require_exp", "a token always needs an expiration time"),
    ("auth_oauth2.token_endpoint", NO_WEB_LOGIN),
    (".depth", "a client certificate may have intermediate CAs"),
    ("default_limits.", "virtual hosts have no limits"),
    ("default_policies.", "operator policies are not supported; define ordinary policies"),
    ("disk_free_limit", "set disk_free_limit.absolute instead"),
    ("initial_frame_max", "a listener that accepts tokens needs no setting for those of up to 64,000 bytes"),
    ("management.path_prefix", "the API stays at /api/"),
    ("prometheus.", "metrics are served at admin.listener, under other names"),
    ("vm_memory_high_watermark.", "set memory.bytes to limit the memory"),
];

/// Parts of names that mark a key as one that decides who may connect, or what a client may reach.
const SECURITY_WORDS: &str = "auth credential definitions listen_options.ip listener loopback mqtt.exchange mqtt.vhost pass \
    permission prevent_startup proxy_protocol ssl stomp.default_topic stomp.default_vhost tcp_config tls \
    trust_store user";

/// Parts of the names of keys that contain one of the [`SECURITY_WORDS`], but admit no client if they are ignored.
const HARMLESS_WORDS: &str = ".backlog .compress .dhfile .honor_ .log_ .max_keepalive .reuse_sessions _renegotiat \
    _timeout bypass_pem_cache cluster_formation. definitions.hashing distribution. log. num_acceptors \
    password_hashing_module stream.";

/// The plugins whose features are built in.
const BUILT_IN_PLUGINS: &str = "amqp1_0 auth_backend_oauth2 auth_mechanism_ssl consistent_hash_exchange \
    delayed_message_exchange jms_topic_exchange management management_agent mqtt stomp web_dispatch web_mqtt web_stomp";

/// Returns all warnings about a deployment that has been translated.
///
/// # Errors
/// Fails if ignoring something could admit a client that RabbitMQ rejects, or split a cluster into separate brokers.
pub(super) fn check(deployment: Deployment, settings: &Settings) -> Result<Vec<String>, ConfigError> {
    let Deployment { keys, variables, mut plugins, mut warnings, .. } = deployment;
    let (mut ignored, mut rejected) = (Vec::new(), Vec::new());
    let located = |entry: &Entry| format!("{} (from {})", entry.key, entry.source);
    for (key, entry) in &keys {
        let has_any = |words: &str| words.split(' ').any(|word| key.contains(word));
        if SATISFIED.iter().any(|(start, value)| key.starts_with(start) && entry.value == *value) {
            continue;
        }
        if (key.starts_with("cluster_formation.") || key.starts_with("cluster_nodes"))
            && settings.explicit("cluster").is_none()
        {
            return Err(entry.error(
                "peer discovery is not supported, and this node would run alone; list the nodes in the setting \
                 cluster (see docs/operate/cluster.md), or remove the key",
            ));
        }
        let forbids_intermediates = key.rsplit('.').next() == Some("depth") && entry.value == "0";
        match EXPLAINED.iter().find(|(part, _)| key.contains(part) && !forbids_intermediates) {
            Some((_, consequence)) => warnings.push(format!("{} is ignored: {consequence}", located(entry))),
            None if has_any(SECURITY_WORDS) && !has_any(HARMLESS_WORDS) => rejected.push(located(entry)),
            None => ignored.push(entry.key.clone()),
        }
    }
    for (name, entry) in variables {
        // Older images configured TLS with these variables. Others, such as `RABBITMQ_SSL_ENABLED`, are for clients.
        let is_tls =
            name.contains("SSL_") && ["FILE", "VERIFY", "PEER_CERT"].iter().any(|end| name.ends_with(end));
        if is_tls { &mut rejected } else { &mut ignored }.push(entry.key);
    }
    // An authentication backend has no effect unless `auth_backends` names it, but this plugin needs no key.
    rejected.extend(
        plugins.iter().filter(|name| *name == "trust_store").map(|name| format!("the plugin {name}")),
    );
    if !rejected.is_empty() {
        return Err(ConfigError(format!(
            "these RabbitMQ settings affect security and are not supported: {}; remove them if that is safe, and \
             see docs/reference/rabbitmq-configuration.md",
            rejected.join(", ")
        )));
    }
    plugins.retain(|name| !BUILT_IN_PLUGINS.split(' ').any(|built_in| built_in == name));
    for (kind, names) in [("settings", ignored), ("plugins", plugins)] {
        if !names.is_empty() {
            warnings.push(format!(
                "these RabbitMQ {kind} are not supported and are ignored: {}",
                names.join(", ")
            ));
        }
    }
    Ok(warnings)
}
