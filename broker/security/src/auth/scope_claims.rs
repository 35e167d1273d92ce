//! Finds RabbitMQ's scopes in the claims of a verified token. The access decision interprets them.

use std::collections::{BTreeMap, BTreeSet};

use broker_config::security::{SecuritySettings, SettingError};
use serde_json::Value;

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
}

impl ScopeRules {
    pub(super) fn from_settings(settings: &SecuritySettings) -> Result<Self, SettingError> {
        let alias = |entry: &String| {
            let invalid =
                || ("amqp.jwt.scope.aliases", format!("'{entry}' does not have the form ALIAS=SCOPE SCOPE"));
            let (alias, scopes) = entry.split_once('=').ok_or_else(invalid)?;
            Ok((alias.trim().to_owned(), scopes.to_owned()))
        };
        Ok(Self {
            prefix: settings.scope_prefix.clone(),
            claims: settings.scope_claims.iter().cloned().chain(["scope".to_owned()]).collect(),
            aliases: settings.scope_aliases.iter().map(alias).collect::<Result<_, SettingError>>()?,
        })
    }

    pub(super) fn extract(&self, claims: &Value) -> ScopeClaims {
        let mut found = BTreeSet::new();
        for path in &self.claims {
            self.collect(claims, path, &mut found);
        }
        let aliased =
            found.iter().filter_map(|scope| self.aliases.get(*scope)).flat_map(|it| it.split_whitespace());
        let scopes =
            found.iter().copied().chain(aliased).filter_map(|scope| scope.strip_prefix(&self.prefix));
        let strings = claims.as_object().into_iter().flatten();
        ScopeClaims {
            scopes: scopes.map(str::to_owned).collect(),
            variables: strings
                .filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned())))
                .collect(),
        }
    }

    /// Adds the scopes at `path` below `value`. The path continues in every element of an array.
    fn collect<'a>(&self, value: &'a Value, path: &str, found: &mut BTreeSet<&'a str>) {
        match value {
            Value::Array(elements) => elements.iter().for_each(|element| self.collect(element, path, found)),
            // The name of a role can contain spaces.
            Value::String(text) if path.is_empty() && self.aliases.contains_key(text) => {
                found.insert(text);
            }
            Value::String(text) if path.is_empty() => found.extend(text.split_whitespace()),
            Value::Object(members) if !path.is_empty() => {
                // The name of a claim can itself contain dots, as in `https://shop.example/roles`.
                let (name, rest) =
                    path.split_once('.').filter(|_| !members.contains_key(path)).unwrap_or((path, ""));
                if let Some(member) = members.get(name) {
                    self.collect(member, rest, found);
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn scopes_come_from_all_configured_claims_and_their_aliases() {
        let rules = ScopeRules {
            prefix: "mq.".to_owned(),
            claims: ["scope", "access.roles", "https://a.b/c"].map(str::to_owned).into(),
            aliases: [("On Call".to_owned(), "mq.tag:monitoring other.d".to_owned())].into(),
        };
        let claims = json!({
            "sub": "ann", "scope": "openid mq.a", "access": [{"roles": ["On Call", "mq.b"]}], "https://a.b/c": ["mq.c"],
            "roles": "mq.unlisted",
        });
        let found = rules.extract(&claims);
        assert_eq!(Vec::from_iter(found.scopes), ["a", "b", "c", "tag:monitoring"]);
        assert_eq!(found.variables["sub"], "ann");
    }
}
