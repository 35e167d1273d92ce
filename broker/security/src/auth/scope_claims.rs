//! Finds RabbitMQ's scopes in the claims of a verified token. The access decision interprets them.
//!
//! A claim holds scopes as a string, as a list, or as a map from the ID of a resource server to either. A Rich
//! Authorization Request (RFC 9396) holds actions and locations instead, which are translated into scopes.

use std::collections::{BTreeMap, BTreeSet};

use broker_config::security::{SecuritySettings, SettingError};
use broker_metadata::scopes::matches_pattern;
use serde_json::Value;

/// The claims that always hold scopes. The second is that of a requesting party token (UMA 2.0), as Keycloak issues it.
const STANDARD_CLAIMS: [&str; 2] = ["scope", "authorization.permissions.scopes"];
/// The actions of a Rich Authorization Request that are permissions.
const PERMISSION_ACTIONS: [&str; 3] = ["configure", "read", "write"];
/// The actions of a Rich Authorization Request that are user tags.
const TAG_ACTIONS: [&str; 4] = ["administrator", "management", "monitoring", "policymaker"];

/// The scopes of a token, and the values of the variables in them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ScopeClaims {
    /// The scopes for this broker without their prefix, such as `read:*/orders`.
    pub scopes: BTreeSet<String>,
    /// The top-level claims whose values are strings.
    pub variables: BTreeMap<String, String>,
}

/// The rules by which a listener finds scopes.
pub(super) struct ScopeRules {
    prefix: String,
    /// The paths of the claims that hold scopes.
    claims: Vec<String>,
    /// Each alias with its scopes, which spaces separate.
    aliases: BTreeMap<String, String>,
    /// The IDs of this broker as a resource server, which are its audiences.
    server_ids: Vec<String>,
    /// The type of the Rich Authorization Requests that apply.
    resource_type: Option<String>,
}

impl ScopeRules {
    pub(super) fn from_settings(settings: &SecuritySettings) -> Result<Self, SettingError> {
        let alias = |entry: &String| {
            let invalid =
                || ("amqp.jwt.scope.aliases", format!("'{entry}' does not have the form ALIAS=SCOPE SCOPE"));
            let (alias, scopes) = entry.split_once('=').ok_or_else(invalid)?;
            Ok((alias.trim().to_owned(), scopes.to_owned()))
        };
        if settings.resource_type.is_some() && settings.audiences.is_empty() {
            let reason = "set sasl.oauthbearer.expected.audience to the cluster that the locations name";
            return Err(("amqp.jwt.resource.type", reason.to_owned()));
        }
        Ok(Self {
            prefix: settings.scope_prefix.clone(),
            claims: settings.scope_claims.iter().cloned().chain(STANDARD_CLAIMS.map(str::to_owned)).collect(),
            aliases: settings.scope_aliases.iter().map(alias).collect::<Result<_, SettingError>>()?,
            server_ids: settings.audiences.clone(),
            resource_type: settings.resource_type.clone(),
        })
    }

    pub(super) fn extract(&self, claims: &Value) -> ScopeClaims {
        let mut scopes = BTreeSet::new();
        for path in &self.claims {
            self.collect(claims, path, &mut scopes);
        }
        let requests = claims["authorization_details"].as_array().into_iter().flatten();
        for request in requests.filter(|it| self.resource_type.as_ref().is_some_and(|own| it["type"] == *own))
        {
            self.translate_request(request, &mut scopes);
        }
        let members = claims.as_object().into_iter().flatten();
        ScopeClaims {
            scopes,
            variables: members
                .filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned())))
                .collect(),
        }
    }

    /// Adds the scopes at `path` below `value`. The path continues in every element of an array.
    fn collect(&self, value: &Value, path: &str, scopes: &mut BTreeSet<String>) {
        match value {
            Value::Array(elements) => elements.iter().for_each(|element| self.collect(element, path, scopes)),
            // The name of a role can contain spaces.
            Value::String(text) if path.is_empty() && self.aliases.contains_key(text) => {
                scopes.extend(self.resolve(text));
            }
            Value::String(text) if path.is_empty() => {
                scopes.extend(text.split_whitespace().flat_map(|scope| self.resolve(scope)));
            }
            // The key of a map takes the place of the prefix.
            Value::Object(_) if path.is_empty() => {
                for id in &self.server_ids {
                    for scope in strings(&value[id]).flat_map(str::split_whitespace) {
                        scopes.insert(scope.to_owned());
                        scopes.extend(self.resolve(&format!("{id}.{scope}")));
                    }
                }
            }
            Value::Object(members) => {
                // The name of a claim can itself contain dots, as in `https://shop.example/roles`.
                let (name, rest) =
                    path.split_once('.').filter(|_| !members.contains_key(path)).unwrap_or((path, ""));
                if let Some(member) = members.get(name) {
                    self.collect(member, rest, scopes);
                }
            }
            _ => {}
        }
    }

    /// Returns a scope and those for which it is an alias, if they have the prefix, and without it.
    fn resolve<'a>(&'a self, scope: &'a str) -> impl Iterator<Item = String> {
        let aliased = self.aliases.get(scope).into_iter().flat_map(|scopes| scopes.split_whitespace());
        aliased.chain([scope]).filter_map(|scope| scope.strip_prefix(&self.prefix)).map(str::to_owned)
    }

    /// Adds a scope for each action of a Rich Authorization Request at each of its locations in this cluster.
    fn translate_request(&self, request: &Value, scopes: &mut BTreeSet<String>) {
        let actions: BTreeSet<&str> = strings(&request["actions"]).collect();
        for patterns in
            strings(&request["locations"]).filter_map(|location| self.translate_location(location))
        {
            let permissions = PERMISSION_ACTIONS.iter().filter(|action| actions.contains(*action));
            scopes.extend(permissions.map(|permission| format!("{permission}:{patterns}")));
            let tags = TAG_ACTIONS.iter().filter(|action| actions.contains(*action));
            scopes.extend(tags.map(|tag| format!("tag:{tag}")));
        }
    }

    /// Converts a location such as `cluster:shop/vhost:eu` to the patterns of a scope, such as `eu/*/*`. Returns `None`
    /// if it is in another cluster, names a queue and an exchange that differ, or has an unknown key, which may be a
    /// misspelled restriction.
    fn translate_location(&self, location: &str) -> Option<String> {
        let mut attributes: BTreeMap<_, _> =
            location.split('/').filter_map(|part| part.split_once(':')).collect();
        let [cluster, vhost, queue, exchange, routing_key] =
            ["cluster", "vhost", "queue", "exchange", "routing-key"].map(|key| attributes.remove(key));
        let is_own =
            cluster.is_some_and(|pattern| self.server_ids.iter().any(|id| matches_pattern(pattern, id)));
        let is_ambiguous = queue.zip(exchange).is_some_and(|(queue, exchange)| queue != exchange);
        let patterns = [vhost, queue.or(exchange), routing_key].map(|pattern| pattern.unwrap_or("*"));
        (is_own && !is_ambiguous && attributes.is_empty()).then(|| patterns.join("/"))
    }
}

/// Returns a value that is a string, or the strings in an array.
fn strings(value: &Value) -> impl Iterator<Item = &str> {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice).iter().filter_map(Value::as_str)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn extract(settings: &[(&str, &str)], claims: &Value) -> ScopeClaims {
        let defaults = [("amqp.jwt.scope.prefix", "mq."), ("sasl.oauthbearer.expected.audience", "shop")];
        let pairs =
            defaults.iter().chain(settings).map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        let settings = SecuritySettings::from_properties(&pairs.collect()).unwrap();
        ScopeRules::from_settings(&settings).unwrap().extract(claims)
    }

    #[test]
    fn scopes_come_from_all_configured_claims_and_their_aliases() {
        let settings = [
            ("amqp.jwt.scope.claims", "access.roles,https://a.b/c"),
            ("amqp.jwt.scope.aliases", "On Call=mq.tag:monitoring other.d"),
        ];
        let claims = json!({
            "sub": "ann", "scope": "openid mq.a", "access": [{"roles": ["On Call", "mq.b"]}], "https://a.b/c": ["mq.c"],
            "roles": "mq.unlisted",
        });
        let found = extract(&settings, &claims);
        assert_eq!(Vec::from_iter(found.scopes), ["a", "b", "c", "tag:monitoring"]);
        assert_eq!(found.variables["sub"], "ann");
    }

    #[test]
    fn requesting_party_token_needs_no_setting() {
        let permissions =
            json!([{"scopes": ["mq.b", "other.x"]}, {"rsname": "none"}, {"scopes": "mq.c mq.d"}]);
        let claims = json!({"scope": "mq.a", "authorization": {"permissions": permissions}});
        assert_eq!(Vec::from_iter(extract(&[], &claims).scopes), ["a", "b", "c", "d"]);
    }

    #[test]
    fn map_gives_only_the_scopes_of_this_resource_server() {
        let settings =
            [("amqp.jwt.scope.claims", "flat,deep.grants"), ("amqp.jwt.scope.aliases", "shop.c=mq.e")];
        let claims = json!({
            "flat": {"shop": "a b", "bank": "x mq.y"}, "deep": [{"grants": {"shop": ["c d"]}}, {"grants": {"shop": {"z": "z"}}}],
        });
        assert_eq!(Vec::from_iter(extract(&settings, &claims).scopes), ["a", "b", "c", "d", "e"]);
    }

    #[test]
    fn rich_authorization_request_applies_to_its_type_and_cluster() {
        let claims = json!({"authorization_details": [
            {"type": "mq", "actions": ["read", "write", "delete"], "locations": "urn/cluster:sh*/vhost:eu-*"},
            {"type": "mq", "actions": "configure", "locations": [
                "cluster:shop/queue:a:b", "cluster:shop/exchange:x/routing-key:k", "cluster:shop/queue:q/exchange:x",
                "cluster:shop2", "vhost:any", "cluster:shop/queues:x",
            ]},
            {"type": "mq", "actions": ["monitoring"], "locations": ["cluster:bank", "cluster:shop"]},
            {"type": "mq", "actions": ["administrator"], "locations": ["cluster:bank"]},
            {"type": "other", "actions": ["administrator"], "locations": ["cluster:shop"]},
            {"actions": ["administrator"], "locations": ["cluster:shop"]},
            7,
        ]});
        assert_eq!(
            Vec::from_iter(extract(&[("amqp.jwt.resource.type", "mq")], &claims).scopes),
            ["configure:*/a:b/*", "configure:*/x/k", "read:eu-*/*/*", "tag:monitoring", "write:eu-*/*/*"]
        );
        assert!(extract(&[], &claims).scopes.is_empty());
    }
}
