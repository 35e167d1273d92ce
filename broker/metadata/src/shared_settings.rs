//! The settings that must be the same on all nodes, because otherwise security or durability would depend on
//! which node a client reaches or which node leads a partition. A difference is called configuration drift.
//!
//! The values are shown to operators, so no setting that can hold a secret is listed here. They are normalized,
//! so that two spellings of the same value are not reported.

use std::collections::BTreeSet;

use broker_config::BrokerConfig;
use broker_config::authorizer::{Authorizer, USER_PREFIX};
use broker_config::listener::Service;
use broker_config::topic_config::{self, Overrides};

use crate::describe;
use crate::image::MetadataImage;
use crate::min_isr::REPLICAS_MIN;

/// Broker settings that are compared as they were configured.
const STATIC: [&str; 11] = [
    "amqp.loopback.users",
    "auto.create.topics.enable",
    "delete.topic.enable",
    "leader.election.wait.ms",
    "mqtt.session.expiry.max.seconds",
    "offsets.retention.minutes",
    "offsets.topic.replication.factor",
    "storage.retention",
    "transaction.state.log.min.isr",
    "transaction.state.log.replication.factor",
    "unrestricted.access",
];
/// Topic settings whose effective defaults are compared.
const TOPIC_DEFAULTS: [&str; 6] = [
    "cleanup.policy",
    "durability",
    "min.insync.replicas",
    "retention.bytes",
    "retention.ms",
    "unclean.leader.election.enable",
];

/// Returns the names and effective values of this node's shared settings. The value of a setting that is not
/// set is empty.
pub fn shared_settings(config: &BrokerConfig, image: &MetadataImage) -> Vec<(String, String)> {
    let mut settings = Vec::new();
    let mut add = |name: &str, value: String| settings.push((name.to_owned(), value));
    let authorizer = config.authorizer.as_ref();
    add("authorizer.class.name", authorizer.map_or("", |_| "StandardAuthorizer").to_owned());
    if let Some(Authorizer { super_users, allow_if_no_acl_found, .. }) = authorizer {
        let principals: Vec<String> = super_users.iter().map(|user| format!("{USER_PREFIX}{user}")).collect();
        add("super.users", principals.join(";"));
        add("allow.everyone.if.no.acl.found", allow_if_no_acl_found.to_string());
    }
    add("default.replication.factor", config.log.default_replication_factor.to_string());
    for definition in STATIC.into_iter().filter_map(broker_config::find) {
        add(definition.name, definition.canonical(config.settings.text(definition.name).unwrap_or_default()));
    }
    // An unset `min.insync.replicas` differs from 1 only for replicated topics, so describe one of those.
    let no_overrides = Overrides::new();
    let min_isr = image.derived_min_isr(REPLICAS_MIN, &no_overrides);
    for default in describe::topic(image, &no_overrides, min_isr) {
        if let Some(definition) =
            topic_config::find(default.name).filter(|_| TOPIC_DEFAULTS.contains(&default.name))
        {
            let name = definition.synonyms.first().map_or(definition.name, |synonym| synonym.name);
            add(name, definition.canonical(&default.value.unwrap_or_default()));
        }
    }
    // These are listed only where they are set, and with one value, so they never count as drift.
    for name in config.cluster.iter().flat_map(|cluster| cluster.transition.active_settings()) {
        add(name, "set".to_owned());
    }
    if config.listeners.iter().any(|listener| listener.protocol.service() == Service::RocketMq) {
        let rocketmq = &config.rocketmq;
        add("rocketmq.cluster.name", rocketmq.cluster_name.clone());
        add("rocketmq.broker.name", rocketmq.broker_name.clone());
        add(
            "rocketmq.delay.levels",
            config.settings.text("rocketmq.delay.levels").unwrap_or_default().to_owned(),
        );
        add("rocketmq.credentials.file", rocketmq.credentials_file.as_ref().map_or("", |_| "set").to_owned());
        add("rocketmq.proxy.users", rocketmq.proxy_users.as_deref().unwrap_or_default().join(","));
    }
    for listener in &config.listeners {
        let prefix = format!("listener.name.{}", listener.name.to_ascii_lowercase());
        let mut add = |name: &str, value: String| add(&format!("{prefix}.{name}"), value);
        add("security.protocol", listener.protocol.word().to_owned());
        let Ok(security) = config.settings.for_listener(&listener.name, None).read() else { continue };
        if listener.protocol.has_tls() {
            add("ssl.client.auth", security.client_auth.word().to_owned());
            add("ssl.principal.mapping.rules", security.mapping_rules);
            add("ssl.enabled.protocols", sorted(&security.tls_versions));
        }
        if listener.protocol.has_sasl() {
            add("sasl.enabled.mechanisms", sorted(&security.mechanisms));
            add("connections.max.reauth.ms", security.reauth_ms.to_string());
        }
        let is_mqtt = listener.protocol.service() == Service::Mqtt;
        if is_mqtt {
            add("mqtt.jwt.enable", security.accepts_mqtt_tokens.to_string());
            add("mqtt.device.user", security.device_user.unwrap_or_default());
            add("mqtt.client.id.policy", security.client_id_policy.word().to_owned());
        }
        let has_bearer = security.mechanisms.iter().any(|mechanism| mechanism == "OAUTHBEARER");
        let has_scopes = listener.protocol.service().has_vhosts() && security.accepts_scoped_tokens;
        if listener.protocol.service().has_vhosts() {
            add("amqp.jwt.enable", has_scopes.to_string());
            add("anonymous.login.user", security.anonymous_user.unwrap_or_default());
        }
        if has_scopes {
            add("amqp.jwt.required", security.requires_token.to_string());
            add("amqp.jwt.scope.prefix", security.scope_prefix);
            add("amqp.jwt.scope.claims", sorted(&security.scope_claims));
            add("amqp.jwt.user.claims", security.preferred_user_claims.join(","));
        }
        if ((listener.protocol.has_sasl() && has_bearer)
            || (is_mqtt && security.accepts_mqtt_tokens)
            || has_scopes)
            && let Ok(oauth) = config.settings.for_listener(&listener.name, Some("OAUTHBEARER")).read()
        {
            add("sasl.oauthbearer.expected.issuer", oauth.issuer.unwrap_or_default());
            add("sasl.oauthbearer.expected.audience", sorted(&oauth.audiences));
            add("sasl.oauthbearer.sub.claim.name", oauth.user_claim);
        }
    }
    settings
}

fn sorted(list: &[String]) -> String {
    Vec::from_iter(list.iter().map(String::as_str).collect::<BTreeSet<_>>()).join(",")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::image::LocalContext;
    use broker_config::Settings;
    use broker_config::ids::NodeId;

    const COMMON: &str = "listeners=SASL_SSL://127.0.0.1:9092 authorizer.class.name=StandardAuthorizer";

    /// Returns the shared settings of a node with these space-separated properties.
    fn shared(properties: &str) -> Vec<(String, String)> {
        let mut settings = Settings::default();
        for property in COMMON.split(' ').chain(properties.split_whitespace()) {
            let (name, value) = property.split_once('=').unwrap();
            settings.set(name, value, None).unwrap();
        }
        let config = BrokerConfig::new(settings).unwrap();
        let local = LocalContext { node: NodeId(1), settings: Arc::clone(&config.settings) };
        shared_settings(&config, &MetadataImage::empty(local).unwrap())
    }

    #[test]
    fn every_listed_setting_exists() {
        assert!(STATIC.iter().all(|name| broker_config::find(name).is_some()));
        assert!(TOPIC_DEFAULTS.iter().all(|name| topic_config::find(name).is_some()));
    }

    #[test]
    fn spelling_and_order_are_not_drift() {
        assert_eq!(
            shared(
                "super.users=User:a;User:b log.retention.hours=1 sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256"
            ),
            shared(
                "super.users=User:b;User:a log.retention.ms=3600000 sasl.enabled.mechanisms=SCRAM-SHA-256,PLAIN \
                 authorizer.class.name=kafka.security.authorizer.AclAuthorizer delete.topic.enable=TRUE"
            )
        );
    }

    #[test]
    fn differences_are_named_after_the_broker_setting() {
        for (property, name) in [
            ("super.users=User:a", "super.users"),
            ("min.insync.replicas=3", "min.insync.replicas"),
            ("log.retention.hours=1", "log.retention.ms"),
            ("ssl.client.auth=required", "listener.name.sasl_ssl.ssl.client.auth"),
        ] {
            let changed = shared(property).into_iter().filter(|setting| !shared("").contains(setting));
            assert_eq!(changed.map(|(name, _)| name).collect::<Vec<_>>(), [name]);
        }
    }

    #[test]
    fn secrets_are_not_included() {
        let settings = shared(
            "sasl.enabled.mechanisms=PLAIN,OAUTHBEARER sasl.jaas.config=hunter2 ssl.keystore.key=hunter2 \
             sasl.oauthbearer.jwks.endpoint.url=https://user:hunter2@example.com",
        );
        assert!(!format!("{settings:?}").contains("hunter2"), "{settings:?}");
    }
}
