//! The ACLs of a metadata image, which the [`access`](crate::access) module evaluates.
//!
//! ACLs are indexed by principal first, so other principals' ACLs do not slow down a lookup.

pub(crate) mod cache;
pub mod filter;
pub mod host;
mod patterns;
mod permissions;

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use broker_config::authorizer::{Authorizer, USER_PREFIX};
use rpds::RedBlackTreeMapSync;

use crate::records::acl::{Acl, Pattern, Permission, Resource, WILDCARD};
use crate::session::Session;
use host::Host;
use patterns::PatternMap;

/// An indexed set of ACLs. Clones share nearly all of their memory.
#[derive(Debug, Clone)]
pub struct Acls {
    /// If `None`, ACLs are stored but not enforced.
    authorizer: Option<Arc<Authorizer>>,
    /// Two maps: one keyed by user name, and one keyed by principals of other types, which never match a
    /// client.
    principals: [RedBlackTreeMapSync<String, PatternMap<Vec<Rule>>>; 2],
    /// The number of ACLs on each resource pattern, across all principals.
    pattern_counts: PatternMap<usize>,
    /// The number of ACLs that deny.
    denials: usize,
    bytes: usize,
    /// The size of the grants and disabled users, which share the limit on ACLs.
    grant_bytes: usize,
    generation: AclGeneration,
}

/// Identifies a state of the ACLs within this process: equal generations imply equal ACLs, grants, disabled
/// users and passwords, and equal decisions on every existing topic.
///
/// The image version cannot serve this purpose, because the version of a change that was never committed is
/// reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AclGeneration(u64);

#[derive(Debug, Clone)]
struct Rule {
    acl: Arc<Acl>,
    /// The ACL's host, or `None` if it is not an address or a subnet and so matches no client.
    host: Option<Host>,
}

/// The index of the user map in [`Acls::principals`].
const USERS: usize = 0;

impl Acls {
    pub(crate) fn new(authorizer: Option<Authorizer>) -> Self {
        Self {
            authorizer: authorizer.map(Arc::new),
            principals: Default::default(),
            pattern_counts: PatternMap::default(),
            denials: 0,
            bytes: 0,
            grant_bytes: 0,
            generation: AclGeneration::next(),
        }
    }

    /// Returns whether this node enforces ACLs.
    pub fn are_enforced(&self) -> bool {
        self.authorizer.is_some()
    }

    /// Returns the current [`AclGeneration`].
    pub fn generation(&self) -> AclGeneration {
        self.generation
    }

    /// Returns the total size of all ACLs, as counted by [`Acl::bytes`], and of all grants and disabled users.
    pub fn bytes(&self) -> usize {
        self.bytes + self.grant_bytes
    }

    /// Returns the ACLs of `principal`, or all ACLs if it is `None`.
    pub fn list<'a>(&'a self, principal: Option<&'a str>) -> impl Iterator<Item = &'a Arc<Acl>> {
        let (maps, bound) = match principal.map(principal_key) {
            Some((map, key)) => (&self.principals[map..=map], Bound::Included(key)),
            None => (&self.principals[..], Bound::Unbounded),
        };
        let entries = maps.iter().flat_map(move |map| map.range::<str, _>((bound, bound)));
        entries.flat_map(|(_, patterns)| patterns.values().flatten()).map(|rule| &rule.acl)
    }

    /// Returns the ACLs with the same principal and resource pattern as `acl`.
    pub fn siblings(&self, acl: &Acl) -> impl Iterator<Item = &Acl> {
        self.sibling_rules(acl).iter().map(|rule| &*rule.acl)
    }

    pub(crate) fn authorizer(&self) -> Option<&Authorizer> {
        self.authorizer.as_deref()
    }

    pub(crate) fn has_enforced_denials(&self) -> bool {
        self.denials > 0 && self.are_enforced()
    }

    /// Calls `visit` with each ACL that matches a resource, and the user and address of a client.
    pub(crate) fn for_each_match<'a>(
        &'a self,
        session: &Session,
        resource: Resource,
        name: &str,
        mut visit: impl FnMut(&'a Acl),
    ) {
        let (Some(user), address) = (session.principal.user(), session.address.ip()) else { return };
        let applies = |rule: &&Rule| match rule.host {
            Some(Host::Subnet { .. }) if address == Session::UNKNOWN_HOST => {
                rule.acl.permission == Permission::Deny
            }
            host => host.is_some_and(|host| host.contains(address)),
        };
        for patterns in self.user_patterns(user) {
            patterns.for_each_match(resource, name, |rules| {
                for rule in rules.iter().filter(applies) {
                    visit(&rule.acl);
                }
            });
        }
    }

    /// Yields a topic name that no ACL names, and then one that matches each of the user's resource patterns. A
    /// pattern of another resource type yields `None`.
    pub(crate) fn sample_topics(&self, user: &str) -> impl Iterator<Item = Option<String>> {
        let first_rules =
            self.user_patterns(user).flat_map(PatternMap::values).filter_map(|rules| rules.first());
        // No topic name contains NUL, so it stands for the topics that no more specific ACL covers.
        std::iter::once(Some("\0".to_owned())).chain(first_rules.map(|Rule { acl, .. }| {
            match (acl.resource, acl.pattern) {
                (Resource::Topic, Pattern::Literal) => Some(acl.name.clone()),
                (Resource::Topic, Pattern::Prefixed) => Some(format!("{}\0", acl.name)),
                _ => None,
            }
        }))
    }

    /// Starts a new generation, in which the grants and disabled users have this size.
    pub(crate) fn renew(&mut self, grant_bytes: usize) {
        (self.grant_bytes, self.generation) = (grant_bytes, AclGeneration::next());
    }

    pub(crate) fn add(&mut self, acl: &Acl) -> Result<(), &'static str> {
        if self.siblings(acl).any(|existing| existing == acl) {
            return Err("duplicate ACL");
        }
        let host = acl.host.parse().ok();
        self.replace(acl, [self.sibling_rules(acl), &[Rule { acl: Arc::new(acl.clone()), host }]].concat());
        self.bytes += acl.bytes();
        self.denials += usize::from(acl.permission == Permission::Deny);
        Ok(())
    }

    pub(crate) fn remove(&mut self, acl: &Acl) -> Result<(), &'static str> {
        let index =
            self.siblings(acl).position(|existing| existing == acl).ok_or("cannot remove an unknown ACL")?;
        let mut rules = self.sibling_rules(acl).to_vec();
        rules.remove(index);
        self.replace(acl, rules);
        self.bytes -= acl.bytes();
        self.denials -= usize::from(acl.permission == Permission::Deny);
        Ok(())
    }

    /// Replaces the rules of all [siblings](Self::siblings) of `acl`.
    fn replace(&mut self, acl: &Acl, rules: Vec<Rule>) {
        let count = self.pattern_counts.get(acl).unwrap_or(&0) + rules.len() - self.sibling_rules(acl).len();
        self.pattern_counts.set(acl, (count > 0).then_some(count));
        let (map, key) = principal_key(&acl.principal);
        let mut entries = self.principals[map].get(key).cloned().unwrap_or_default();
        entries.set(acl, (!rules.is_empty()).then_some(rules));
        if entries.is_empty() {
            self.principals[map].remove_mut(key);
        } else {
            self.principals[map].insert_mut(key.to_owned(), entries);
        }
        self.generation = AclGeneration::next();
    }

    fn sibling_rules(&self, acl: &Acl) -> &[Rule] {
        let (map, key) = principal_key(&acl.principal);
        self.principals[map].get(key).and_then(|entries| entries.get(acl)).map_or(&[], Vec::as_slice)
    }

    fn user_patterns(&self, user: &str) -> impl Iterator<Item = &PatternMap<Vec<Rule>>> {
        [user, WILDCARD].into_iter().filter_map(|name| self.principals[USERS].get(name))
    }

    /// Returns whether an ACL of any principal matches a resource.
    pub(crate) fn has_matching_acl(&self, resource: Resource, name: &str) -> bool {
        let mut found = false;
        self.pattern_counts.for_each_match(resource, name, |_| found = true);
        found
    }
}

impl AclGeneration {
    /// Returns a fresh generation. Only threads that build images call this, so shards never touch the
    /// atomic.
    fn next() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

fn principal_key(principal: &str) -> (usize, &str) {
    principal.strip_prefix(USER_PREFIX).map_or((USERS + 1, principal), |name| (USERS, name))
}

#[cfg(test)]
mod tests;
