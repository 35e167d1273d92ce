//! The ACLs of an image, and what they let a client do. Requests ask the [`view`](super::view), which asks here. Decision 0028.
//!
//! The rules are Kafka's. A super user may do everything. For others all ACLs count that fit the resource, the user and its address:
//! it may do what one allows and none denies. They are kept by principal first, so those of others cost a look-up nothing.

pub mod audit;
pub mod filter;
mod patterns;
mod remembered;
mod rights;

use std::net::IpAddr;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rpds::RedBlackTreeMapSync;
use wire::kafka::Uuid;

use super::records::acl::{Access, Acl, Pattern, Permission, Resource, WILDCARD};
use crate::config::authorizer::{Authorizer, USER};
use crate::session::Session;
use patterns::Patterns;
pub use rights::Rights;

/// See the module. A clone shares nearly all.
#[derive(Debug, Clone)]
pub struct Acls {
    /// Without one they are kept, and count for nothing.
    authorizer: Option<Arc<Authorizer>>,
    /// By the names of users; and by principals of other types, which no client has.
    principals: [RedBlackTreeMapSync<String, Patterns<Vec<Rule>>>; 2],
    /// How many there are on each name, of whomever.
    named: Patterns<usize>,
    bytes: usize,
    edition: Edition,
}

/// Where two of a process are equal, so are the ACLs. No version of the image would do: that of a change which was never committed
/// is given again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Edition(u64);

#[derive(Debug, Clone)]
struct Rule {
    acl: Arc<Acl>,
    /// Its host, if that is one.
    address: Option<IpAddr>,
}

/// Which of [`Acls::principals`] has the users.
const USERS: usize = 0;

impl Acls {
    pub(super) fn new(authorizer: Option<Authorizer>) -> Self {
        Self {
            authorizer: authorizer.map(Arc::new),
            principals: Default::default(),
            named: Patterns::default(),
            bytes: 0,
            edition: Edition::next(),
        }
    }

    /// Whether they count on this node.
    pub fn are_enforced(&self) -> bool {
        self.authorizer.is_some()
    }

    /// See [`Edition`].
    pub fn edition(&self) -> Edition {
        self.edition
    }

    /// Of all, by [`Acl::bytes`].
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Those of one principal, or all.
    pub fn of<'a>(&'a self, principal: Option<&'a str>) -> impl Iterator<Item = &'a Arc<Acl>> {
        let (maps, bound) = match principal.map(place_of) {
            Some((map, key)) => (&self.principals[map..=map], Bound::Included(key)),
            None => (&self.principals[..], Bound::Unbounded),
        };
        let own = maps.iter().flat_map(move |map| map.range::<str, _>((bound, bound)));
        own.flat_map(|(_, patterns)| patterns.values().flatten()).map(|rule| &rule.acl)
    }

    /// Those of the same principal on the same name or prefix.
    pub fn alike(&self, acl: &Acl) -> impl Iterator<Item = &Acl> {
        self.rules_like(acl).iter().map(|rule| &*rule.acl)
    }

    /// What a client may do with a resource, be there one or not.
    pub(super) fn rights(&self, session: &Session, resource: Resource, name: &str) -> Rights {
        let (Some(authorizer), Some(user)) = (&self.authorizer, session.principal.user()) else {
            return Rights::ALL;
        };
        if authorizer.super_users.contains(user)
            || authorizer.is_unnamed_open && !self.is_named(resource, name)
        {
            return Rights::ALL;
        }
        let address = Some(session.address.ip().to_canonical());
        let (mut allowed, mut denied) = (Rights::NONE, Rights::NONE);
        for patterns in self.of_user(user) {
            patterns.fitting(resource, name, |rules| {
                for Rule { acl, .. } in
                    rules.iter().filter(|rule| rule.address == address || rule.acl.host == WILDCARD)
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

    /// The same of a topic that is there, mostly without a search.
    pub(super) fn rights_on_topic(&self, session: &Session, id: Uuid, name: &str) -> Rights {
        remembered::rights(self.edition, session, id, || self.rights(session, Resource::Topic, name))
    }

    /// Whether a client may write some topic (KIP-679): if any of these is true. Each is a search, and they may be many.
    pub fn writes_some_topic<'a>(&'a self, session: &'a Session) -> impl Iterator<Item = bool> {
        let may_write = |name: &str| self.rights(session, Resource::Topic, name).has(Access::Write);
        let own = session.principal.user().into_iter().flat_map(|user| self.of_user(user));
        let named = own.flat_map(Patterns::values).filter_map(|rules| rules.first());
        // No topic has a 0 in its name, so it stands for those of which nothing more is said.
        std::iter::once(may_write("\0")).chain(named.map(move |Rule { acl, .. }| {
            match (acl.resource, acl.pattern) {
                (Resource::Topic, Pattern::Literal) => may_write(&acl.name),
                (Resource::Topic, Pattern::Prefixed) => may_write(&format!("{}\0", acl.name)),
                _ => false,
            }
        }))
    }

    pub(super) fn add(&mut self, acl: &Acl) -> Result<(), &'static str> {
        if self.alike(acl).any(|known| known == acl) {
            return Err("an ACL that is there already");
        }
        let address = acl.host.parse().ok().map(|address: IpAddr| address.to_canonical());
        self.replace(acl, [self.rules_like(acl), &[Rule { acl: Arc::new(acl.clone()), address }]].concat());
        self.bytes += acl.bytes();
        Ok(())
    }

    pub(super) fn remove(&mut self, acl: &Acl) -> Result<(), &'static str> {
        let place = self
            .alike(acl)
            .position(|known| known == acl)
            .ok_or("the removal of an ACL that is not known")?;
        let mut rules = self.rules_like(acl).to_vec();
        rules.remove(place);
        self.replace(acl, rules);
        self.bytes -= acl.bytes();
        Ok(())
    }

    /// Puts these in the place of all that are [alike](Self::alike).
    fn replace(&mut self, acl: &Acl, rules: Vec<Rule>) {
        let count = self.named.get(acl).unwrap_or(&0) + rules.len() - self.rules_like(acl).len();
        self.named.set(acl, (count > 0).then_some(count));
        let (map, key) = place_of(&acl.principal);
        let mut own = self.principals[map].get(key).cloned().unwrap_or_default();
        own.set(acl, (!rules.is_empty()).then_some(rules));
        if own.is_empty() {
            self.principals[map].remove_mut(key);
        } else {
            self.principals[map].insert_mut(key.to_owned(), own);
        }
        self.edition = Edition::next();
    }

    fn rules_like(&self, acl: &Acl) -> &[Rule] {
        let (map, key) = place_of(&acl.principal);
        self.principals[map].get(key).and_then(|own| own.get(acl)).map_or(&[], Vec::as_slice)
    }

    fn of_user(&self, user: &str) -> impl Iterator<Item = &Patterns<Vec<Rule>>> {
        [user, WILDCARD].into_iter().filter_map(|name| self.principals[USERS].get(name))
    }

    fn is_named(&self, resource: Resource, name: &str) -> bool {
        let mut is_named = false;
        self.named.fitting(resource, name, |_| is_named = true);
        is_named
    }
}

impl Edition {
    /// Only where images are made: no shard comes here.
    fn next() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

fn place_of(principal: &str) -> (usize, &str) {
    principal.strip_prefix(USER).map_or((USERS + 1, principal), |name| (USERS, name))
}

#[cfg(test)]
mod tests;
