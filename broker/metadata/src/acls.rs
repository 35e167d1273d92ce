//! The ACLs of a metadata image and their evaluation (decision 0028). Request handlers use them through the
//! [`view`](crate::view).
//!
//! The rules are Kafka's. A super user may do everything. Any other user may perform an operation if, among
//! the ACLs that match the resource, the user and its address, one allows it and none denies it. ACLs are
//! indexed by principal first, so other principals' ACLs do not slow down a lookup.

pub mod audit;
mod cache;
pub mod filter;
pub mod host;
mod patterns;
mod permissions;

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use broker_config::authorizer::{Authorizer, USER_PREFIX};
use rpds::RedBlackTreeMapSync;
use wire::kafka::Uuid;

use crate::records::acl::{Access, Acl, Pattern, Permission, Resource, WILDCARD};
use crate::session::Session;
use crate::topic_name::PARKING_SUFFIX;
use host::Host;
use patterns::PatternMap;
pub use permissions::Permissions;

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
    bytes: usize,
    generation: AclGeneration,
}

/// Identifies a state of the ACLs within this process: equal generations imply equal ACLs.
///
/// The image version cannot serve this purpose, because the version of a change that was never committed is
/// reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AclGeneration(u64);

#[derive(Debug, Clone)]
struct Rule {
    acl: Arc<Acl>,
    /// The ACL's host. Earlier versions stored invalid hosts, which match no client.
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
            bytes: 0,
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

    /// Returns the total size of all ACLs, as counted by [`Acl::bytes`].
    pub fn bytes(&self) -> usize {
        self.bytes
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

    /// Returns the operations that a client may perform on a resource, whether or not it exists.
    ///
    /// An operation on a parking topic must also be permitted on its source. The broker copies records there without
    /// any request, which must not expose them to a client that has no access to their topic.
    pub(crate) fn permissions(&self, session: &Session, resource: Resource, name: &str) -> Permissions {
        let own = self.evaluate(session, resource, name);
        let source = name.strip_suffix(PARKING_SUFFIX).filter(|_| resource == Resource::Topic);
        source.map_or(own, |source| own.intersection(self.evaluate(session, resource, source)))
    }

    /// Applies Kafka's rules to the ACLs that match one name.
    fn evaluate(&self, session: &Session, resource: Resource, name: &str) -> Permissions {
        let (Some(authorizer), Some(user)) = (&self.authorizer, session.principal.user()) else {
            return Permissions::ALL;
        };
        if authorizer.super_users.contains(user)
            || authorizer.allow_if_no_acl_found && !self.has_matching_acl(resource, name)
        {
            return Permissions::ALL;
        }
        let address = session.address.ip();
        let (mut allowed, mut denied) = (Permissions::NONE, Permissions::NONE);
        for patterns in self.user_patterns(user) {
            patterns.for_each_match(resource, name, |rules| {
                for Rule { acl, .. } in
                    rules.iter().filter(|rule| rule.host.is_some_and(|host| host.contains(address)))
                {
                    match acl.permission {
                        Permission::Allow => allowed = allowed.with_implied(acl.access),
                        Permission::Deny => denied = denied.with(acl.access),
                    }
                }
            });
        }
        allowed.without(denied)
    }

    /// Like [`Self::permissions`] for an existing topic, but usually served from a cache.
    pub(crate) fn topic_permissions(&self, session: &Session, id: Uuid, name: &str) -> Permissions {
        cache::get_or_compute(self.generation, session, id, || {
            self.permissions(session, Resource::Topic, name)
        })
    }

    /// Yields a sequence of checks, at least one of which is `true` if the client may write to some topic
    /// (KIP-679).
    ///
    /// Each item costs an ACL search, and there may be many.
    pub fn any_topic_write_checks<'a>(&'a self, session: &'a Session) -> impl Iterator<Item = bool> {
        let may_write = |name: &str| self.permissions(session, Resource::Topic, name).allows(Access::Write);
        let entries = session.principal.user().into_iter().flat_map(|user| self.user_patterns(user));
        let first_rules = entries.flat_map(PatternMap::values).filter_map(|rules| rules.first());
        // No topic name contains NUL, so it stands for the topics that no more specific ACL covers.
        std::iter::once(may_write("\0")).chain(first_rules.map(move |Rule { acl, .. }| {
            match (acl.resource, acl.pattern) {
                (Resource::Topic, Pattern::Literal) => may_write(&acl.name),
                (Resource::Topic, Pattern::Prefixed) => may_write(&format!("{}\0", acl.name)),
                _ => false,
            }
        }))
    }

    pub(crate) fn add(&mut self, acl: &Acl) -> Result<(), &'static str> {
        if self.siblings(acl).any(|existing| existing == acl) {
            return Err("duplicate ACL");
        }
        let host = acl.host.parse().ok();
        self.replace(acl, [self.sibling_rules(acl), &[Rule { acl: Arc::new(acl.clone()), host }]].concat());
        self.bytes += acl.bytes();
        Ok(())
    }

    pub(crate) fn remove(&mut self, acl: &Acl) -> Result<(), &'static str> {
        let index =
            self.siblings(acl).position(|existing| existing == acl).ok_or("cannot remove an unknown ACL")?;
        let mut rules = self.sibling_rules(acl).to_vec();
        rules.remove(index);
        self.replace(acl, rules);
        self.bytes -= acl.bytes();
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

    fn has_matching_acl(&self, resource: Resource, name: &str) -> bool {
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
