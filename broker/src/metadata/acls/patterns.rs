//! Something for each literal name and each prefix of resources, and the search for all that fit one name.

use std::collections::BTreeMap;
use std::ops::Bound;

use rpds::RedBlackTreeMapSync;

use crate::metadata::records::acl::{Acl, Pattern, Resource, WILDCARD};

/// By the bytes of names: two may part inside a character.
type Names<T> = RedBlackTreeMapSync<Vec<u8>, T>;

/// See the module. None of its maps is empty.
#[derive(Debug, Clone, Default)]
pub(super) struct Patterns<T>(BTreeMap<(Resource, Pattern), Names<T>>);

impl<T> Patterns<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &T> {
        self.0.values().flat_map(Names::values)
    }

    /// That of the name or prefix of an ACL.
    pub(super) fn get(&self, acl: &Acl) -> Option<&T> {
        self.0.get(&(acl.resource, acl.pattern))?.get(acl.name.as_bytes())
    }

    /// Replaces that, or takes it away.
    pub(super) fn set(&mut self, acl: &Acl, value: Option<T>) {
        let names = self.0.entry((acl.resource, acl.pattern)).or_default();
        match value {
            Some(value) => names.insert_mut(acl.name.as_bytes().to_vec(), value),
            None => _ = names.remove_mut(acl.name.as_bytes()),
        }
        self.0.retain(|_, names| !names.is_empty());
    }

    /// Of the name itself, of the wildcard, and of each prefix of the name.
    pub(super) fn fitting(&self, resource: Resource, name: &str, mut with: impl FnMut(&T)) {
        if let Some(literal) = self.0.get(&(resource, Pattern::Literal)) {
            [name, WILDCARD].iter().filter_map(|name| literal.get(name.as_bytes())).for_each(&mut with);
        }
        let Some(prefixes) = self.0.get(&(resource, Pattern::Prefixed)) else { return };
        // No prefix of `rest` is longer than what that shares with the last entry up to it. Each round makes it shorter.
        let mut rest = name.as_bytes();
        while let Some((entry, value)) =
            prefixes.range::<[u8], _>((Bound::Unbounded, Bound::Included(rest))).next_back()
        {
            let mut shared = entry.iter().zip(rest).take_while(|(one, other)| one == other).count();
            if shared == entry.len() {
                with(value);
                shared = shared.saturating_sub(1);
            }
            if shared == 0 {
                return;
            }
            rest = &rest[..shared];
        }
    }
}
