//! A map keyed by resource pattern (literal name or prefix), with a search for all patterns that match a
//! name.

use std::collections::BTreeMap;
use std::ops::Bound;

use rpds::RedBlackTreeMapSync;

use crate::records::acl::{Acl, Pattern, Resource, WILDCARD};

/// Keyed by bytes, because two names may diverge in the middle of a UTF-8 character.
type Names<T> = RedBlackTreeMapSync<Vec<u8>, T>;

/// A value for each resource pattern. None of the inner maps is empty.
#[derive(Debug, Clone, Default)]
pub(super) struct PatternMap<T>(BTreeMap<(Resource, Pattern), Names<T>>);

impl<T> PatternMap<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &T> {
        self.0.values().flat_map(Names::values)
    }

    /// Returns the value for the resource pattern of `acl`.
    pub(super) fn get(&self, acl: &Acl) -> Option<&T> {
        self.0.get(&(acl.resource, acl.pattern))?.get(acl.name.as_bytes())
    }

    /// Sets the value for the resource pattern of `acl`, or removes it if `value` is `None`.
    pub(super) fn set(&mut self, acl: &Acl, value: Option<T>) {
        let names = self.0.entry((acl.resource, acl.pattern)).or_default();
        match value {
            Some(value) => names.insert_mut(acl.name.as_bytes().to_vec(), value),
            None => _ = names.remove_mut(acl.name.as_bytes()),
        }
        self.0.retain(|_, names| !names.is_empty());
    }

    /// Calls `visit` with the values for the literal `name`, the wildcard, and every prefix of `name`.
    pub(super) fn for_each_match<'a>(&'a self, resource: Resource, name: &str, mut visit: impl FnMut(&'a T)) {
        if let Some(literal) = self.0.get(&(resource, Pattern::Literal)) {
            [name, WILDCARD].iter().filter_map(|name| literal.get(name.as_bytes())).for_each(&mut visit);
        }
        let Some(prefixes) = self.0.get(&(resource, Pattern::Prefixed)) else { return };
        // No stored prefix of `rest` is longer than what `rest` shares with the greatest entry not above it.
        // Each iteration shortens `rest`.
        let mut rest = name.as_bytes();
        while let Some((entry, value)) =
            prefixes.range::<[u8], _>((Bound::Unbounded, Bound::Included(rest))).next_back()
        {
            let mut shared = entry.iter().zip(rest).take_while(|(one, other)| one == other).count();
            if shared == entry.len() {
                visit(value);
                shared = shared.saturating_sub(1);
            }
            if shared == 0 {
                return;
            }
            rest = &rest[..shared];
        }
    }
}
