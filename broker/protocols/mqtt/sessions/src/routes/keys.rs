//! Represents topic filters by hashes, so that matching needs no tree and a route needs no text.
//!
//! The hash of a path is the hash of its last level, keyed with that of its parent. A filter has one *leaf key*, for
//! its whole path, and a *branch key* for each path that ends in `+` and continues. A search follows the levels of a
//! topic, and a `+` only where a branch key exists. A collision can add a match, but never hide one.

use std::str::Split;

use rkyv::{Archive, Deserialize, Serialize};
use siphasher::sip::SipHasher13;

/// A leaf key, which is odd, a branch key or a mark. The hash function is part of the peer format.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RouteKey(pub(super) u64);

/// The hash of a virtual host and some levels.
#[derive(Clone, Copy)]
struct Path(u64);

impl RouteKey {
    pub(crate) const MIN: Self = Self(0);
    pub(crate) const MAX: Self = Self(u64::MAX);

    /// Returns the *mark* of the partitions that have yet to announce a member of a shared subscription to `receiver`.
    pub(crate) fn unannounced_to(receiver: i32) -> Self {
        Self(u64::from(receiver.unsigned_abs()))
    }

    pub(super) fn is_mark(self) -> bool {
        self.0 < u64::from(u64::BITS)
    }

    /// Converts the leaf key of a filter to that of the shared subscriptions with the filter.
    pub(crate) fn shared(self) -> Self {
        Self(self.0 ^ 2)
    }

    pub(crate) fn next(self) -> Option<Self> {
        self.0.checked_add(1).map(Self)
    }
}

/// Returns the leaf key of a filter, and passes each of its branch keys to `visit_branch`.
pub(crate) fn of_filter(vhost: &str, filter: &str, mut visit_branch: impl FnMut(RouteKey)) -> RouteKey {
    let (mut path, mut previous) = (Path::root(vhost), "");
    for level in filter.split('/') {
        if previous == "+" {
            visit_branch(path.branch());
        }
        (path, previous) = (path.child(level), level);
    }
    path.leaf()
}

/// Passes to `visit_leaf` the leaf key of every filter that would match a topic name (MQTT 5, section 4.7), unless the
/// filter needs a branch key that does not exist. It recurses once for each `+` of an existing filter.
pub(crate) fn search(
    vhost: &str,
    topic: &str,
    has_branch: impl Fn(RouteKey) -> bool,
    mut visit_leaf: impl FnMut(RouteKey),
) {
    let (mut path, mut levels) = (Path::root(vhost), topic.split('/'));
    if topic.starts_with('$') {
        path = path.child(levels.next().unwrap_or_default());
    }
    path.search(levels, &has_branch, &mut visit_leaf);
}

impl Path {
    fn root(vhost: &str) -> Self {
        Self(0).child(vhost)
    }

    fn child(self, level: &str) -> Self {
        Self(SipHasher13::new_with_keys(self.0, 0).hash(level.as_bytes()))
    }

    fn leaf(self) -> RouteKey {
        RouteKey(self.0 | 1)
    }

    fn branch(self) -> RouteKey {
        RouteKey(self.0 & !1)
    }

    fn search(
        mut self,
        mut levels: Split<'_, char>,
        has_branch: &impl Fn(RouteKey) -> bool,
        visit_leaf: &mut impl FnMut(RouteKey),
    ) {
        let mut last_wildcard = None;
        while let Some(level) = levels.next() {
            visit_leaf(self.child("#").leaf());
            let wildcard = self.child("+");
            last_wildcard = if has_branch(wildcard.branch()) {
                wildcard.search(levels.clone(), has_branch, visit_leaf);
                None
            } else {
                Some(wildcard)
            };
            self = self.child(level);
        }
        for path in [self, self.child("#")].into_iter().chain(last_wildcard) {
            visit_leaf(path.leaf());
        }
    }
}
