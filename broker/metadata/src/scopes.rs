//! The permissions in an OAuth token, in the syntax of RabbitMQ's scopes.
//!
//! A scope is `tag:TAG` or `PERMISSION:VHOST/NAME`, optionally followed by `/ROUTING_KEY`. In the three patterns, `*`
//! matches any text, `{vhost}` and `{CLAIM}` are variables, and other text is percent-encoded. The value of a variable
//! is compared literally. Only the [access decision](crate::access) uses scopes to allow anything.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use percent_encoding::percent_decode_str;

/// The scopes of one token.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Scopes {
    tags: Vec<String>,
    permissions: Vec<Scope>,
}

/// The scopes of a connection's current token. All clones see a refresh.
#[derive(Debug, Clone)]
pub struct SharedScopes(Arc<Mutex<Arc<Scopes>>>);

#[derive(Debug, PartialEq, Eq)]
struct Scope {
    /// `configure`, `write` or `read`.
    permission: String,
    vhost: Pattern,
    name: Pattern,
    routing_key: Option<Pattern>,
}

/// The literal segments between the wildcards of a pattern. Each consists of the texts between its `{vhost}` variables.
#[derive(Debug, PartialEq, Eq)]
struct Pattern(Vec<Vec<String>>);

impl Scopes {
    /// Parses scopes without their prefix. One that has another form is meant for another service, and is skipped.
    pub fn parse<'a>(
        scopes: impl IntoIterator<Item = &'a str>,
        variables: &BTreeMap<String, String>,
    ) -> Self {
        let mut parsed = Self::default();
        for scope in scopes {
            match scope.split_once(':') {
                Some(("tag", tag)) => parsed.tags.push(tag.to_owned()),
                Some((permission @ ("configure" | "write" | "read"), patterns)) => {
                    let mut patterns = patterns.split('/').map(|text| Pattern::parse(text, variables));
                    if let [Some(vhost), Some(name), routing_key, None] =
                        std::array::from_fn(|_| patterns.next())
                    {
                        parsed.permissions.push(Scope {
                            permission: permission.to_owned(),
                            vhost,
                            name,
                            routing_key,
                        });
                    }
                }
                _ => {}
            }
        }
        parsed
    }

    /// Returns the user tags.
    pub fn tags(&self) -> &[String] {
        &self.tags
    }

    /// Returns whether any permission applies to a virtual host.
    pub(crate) fn covers_vhost(&self, vhost: &str) -> bool {
        self.permissions.iter().any(|scope| scope.vhost.matches(vhost, vhost))
    }

    /// Returns whether a scope gives a permission on a queue or exchange, and for `routing_key` if that is set.
    pub(crate) fn allows(
        &self,
        permission: &str,
        vhost: &str,
        name: &str,
        routing_key: Option<&str>,
    ) -> bool {
        self.permissions.iter().any(|scope| {
            scope.permission == permission
                && scope.vhost.matches(vhost, vhost)
                && scope.name.matches(vhost, name)
                && scope
                    .routing_key
                    .as_ref()
                    .zip(routing_key)
                    .is_none_or(|(pattern, key)| pattern.matches(vhost, key))
        })
    }

    /// Returns whether a scope gives a permission on every name and routing key in a virtual host.
    pub(crate) fn allows_all(&self, permission: &str, vhost: &str) -> bool {
        self.permissions.iter().any(|scope| {
            scope.permission == permission
                && scope.vhost.matches(vhost, vhost)
                && scope.name.matches_all()
                && scope.routing_key.as_ref().is_none_or(Pattern::matches_all)
        })
    }

    /// Returns the routing key patterns without `*` of the scopes that give `read` on an exchange. Each is the only key
    /// with which its scope can bind.
    pub(crate) fn literal_binding_keys<'a>(
        &'a self,
        vhost: &'a str,
        exchange: &'a str,
    ) -> impl Iterator<Item = Cow<'a, str>> {
        let reading = self.permissions.iter().filter(move |scope| {
            scope.permission == "read"
                && scope.vhost.matches(vhost, vhost)
                && scope.name.matches(vhost, exchange)
        });
        reading.filter_map(move |scope| match &scope.routing_key.as_ref()?.0[..] {
            [only] => Some(expand(only, vhost)),
            _ => None,
        })
    }
}

impl SharedScopes {
    /// Wraps the scopes of the token with which a client has logged in.
    pub fn new(scopes: Scopes) -> Self {
        Self(Arc::new(Mutex::new(Arc::new(scopes))))
    }

    /// Returns the scopes of the current token.
    pub fn current(&self) -> Arc<Scopes> {
        Arc::clone(&self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Switches to the scopes of a new token. The caller must discard the decisions that it has cached.
    pub fn replace(&self, scopes: Scopes) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(scopes);
    }
}

impl PartialEq for SharedScopes {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for SharedScopes {}

impl Pattern {
    fn parse(text: &str, variables: &BTreeMap<String, String>) -> Self {
        let decode = |text| percent_decode_str(text).decode_utf8_lossy();
        let segment = |text| {
            let (mut texts, mut current, mut rest): (_, _, &str) = (Vec::new(), String::new(), text);
            while let Some((literal, tail)) = rest.split_once('{')
                && let Some((name, tail)) = tail.split_once('}')
            {
                current.push_str(&decode(literal));
                match variables.get(name) {
                    _ if name == "vhost" => texts.push(std::mem::take(&mut current)),
                    Some(value) => current.push_str(value),
                    None => current.extend(["{", name, "}"]),
                }
                rest = tail;
            }
            texts.push(current + decode(rest).as_ref());
            texts
        };
        Self(text.split('*').map(segment).collect())
    }

    fn matches_all(&self) -> bool {
        self.0.len() > 1 && self.0.iter().all(|segment| matches!(&segment[..], [text] if text.is_empty()))
    }

    fn matches(&self, vhost: &str, text: &str) -> bool {
        let mut segments = self.0.iter().map(|segment| expand(segment, vhost));
        let Some(rest) = segments.next().and_then(|first| text.strip_prefix(&*first)) else { return false };
        let Some(last) = segments.next_back() else { return rest.is_empty() };
        rest.strip_suffix(&*last)
            .and_then(|middle| segments.try_fold(middle, |rest, segment| Some(rest.split_once(&*segment)?.1)))
            .is_some()
    }
}

/// Returns whether `text` matches a pattern that has the syntax of scopes, but no claims as variables.
pub fn matches_pattern(pattern: &str, text: &str) -> bool {
    Pattern::parse(pattern, &BTreeMap::new()).matches("{vhost}", text)
}

fn expand<'a>(segment: &'a [String], vhost: &str) -> Cow<'a, str> {
    if let [only] = segment { only.into() } else { segment.join(vhost).into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_whole_names_and_variables_are_literal() {
        let variables = [("sub".to_owned(), "a*".to_owned())].into();
        for (pattern, matching, other) in [
            ("jobs", "jobs", "jobs2"),
            ("a*a", "aa", "a"),
            ("*b*c*", "abcd", "acb"),
            ("%2F%2A", "/*", "/x"),
            ("u-{sub}", "u-a*", "u-ab"),
            ("x-{vhost}-*", "x-prod-1", "x-test-1"),
            ("{missing}*", "{missing}", "any"),
        ] {
            let parsed = Pattern::parse(pattern, &variables);
            assert!(parsed.matches("prod", matching) && !parsed.matches("prod", other), "{pattern}");
        }
    }

    #[test]
    fn malformed_scopes_give_nothing() {
        let scopes = Scopes::parse(["read:*", "read:*/*/*/*", "delete:*/*", "openid"], &BTreeMap::new());
        assert_eq!(scopes, Scopes::default());
    }
}
