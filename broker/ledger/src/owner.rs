//! Counts how much of each budget a user and a namespace hold on one shard.
//!
//! Names are resolved once, when a connection opens. A charge then updates two counters through a pointer. Unlike the
//! hash buckets of a [`ClientKey`], accounts are exact, so no tenant is ever blamed for the memory of another.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use reactor::resource::{ClientKey, Share};

use crate::Budget;

/// The number of accounts in one map up to which unused ones are kept.
const UNSWEPT_ACCOUNTS_MAX: usize = 64;

/// The share of a namespace in a budget.
const NAMESPACE_SHARE: Share = Share::times_free(31);
/// The share of a user in that of its namespace.
const USER_SHARE: Share = Share::times_free(4);

/// The party on whose behalf memory is held: a user in a namespace, a whole namespace, or [the broker](Self::BROKER).
/// Cloning it does not allocate.
#[derive(Debug, Clone)]
pub struct Owner {
    account: Option<Rc<Account>>,
    pub(crate) client: ClientKey,
}

/// Bytes that an [`Owner`] holds of a budget whose state [reports](crate::Report) its own total. They are released on
/// drop. Unlike a [`Charge`](crate::Charge), a tally has no pool and no limit, so replaying a log can rebuild it.
#[derive(Debug)]
#[must_use = "dropping the tally releases it"]
pub struct Tally {
    owner: Owner,
    budget: Budget,
    bytes: usize,
}

#[derive(Debug)]
struct Account {
    /// The bytes held, by budget. Those of a namespace include those of its users.
    held: [Cell<usize>; Budget::ALL.len()],
    /// The account of the namespace, if this is the account of a user.
    namespace: Option<Rc<Account>>,
}

/// The accounts of one shard, or of replicated state that has a limit of its own.
#[derive(Default)]
pub struct Accounts {
    namespaces: AccountMap<String>,
    users: AccountMap<(String, String)>,
}

#[derive(Default)]
struct AccountMap<K> {
    by_name: BTreeMap<K, Rc<Account>>,
    /// The size at which the accounts that nothing refers to are next removed.
    sweep_at: usize,
}

impl Owner {
    /// The owner of memory that no client is responsible for, such as a cache. It has no account.
    pub const BROKER: Self = Self { account: None, client: ClientKey::UNKNOWN };

    /// Returns the key of the owner's connection, or [`ClientKey::UNKNOWN`] if the owner is not a user.
    pub fn client(&self) -> ClientKey {
        self.client
    }

    /// Returns the bytes of `budget` that the owner holds on this shard, over all its connections.
    pub fn held(&self, budget: Budget) -> usize {
        self.accounts().next().map_or(0, |account| account.held[budget as usize].get())
    }

    /// Returns the bytes of `budget` that the owner's whole namespace holds on this shard.
    pub fn held_by_namespace(&self, budget: Budget) -> usize {
        self.accounts().last().map_or(0, |account| account.held[budget as usize].get())
    }

    /// Returns the bytes that a user may add to a budget of `limit_bytes`, of which all owners hold `used_bytes`.
    ///
    /// A namespace may hold 31/32 of what other namespaces do not use, and a user 4/5 of what the namespace's other
    /// users leave of that. A single user thus gets 77.5% of the budget.
    pub fn room(&self, budget: Budget, used_bytes: usize, limit_bytes: usize) -> usize {
        let free = limit_bytes.saturating_sub(used_bytes);
        USER_SHARE.room(self.held(budget), NAMESPACE_SHARE.room(self.held_by_namespace(budget), free))
    }

    /// Attributes `bytes` of `budget` to the owner.
    pub fn tally(&self, budget: Budget, bytes: usize) -> Tally {
        self.record(budget, 0, bytes);
        Tally { owner: self.clone(), budget, bytes }
    }

    /// Records that a charge has changed its size.
    pub(crate) fn record(&self, budget: Budget, old_bytes: usize, new_bytes: usize) {
        for account in self.accounts() {
            account.held[budget as usize].update(|held| held - old_bytes + new_bytes);
        }
    }

    fn accounts(&self) -> impl Iterator<Item = &Account> {
        std::iter::successors(self.account.as_deref(), |account| account.namespace.as_deref())
    }
}

impl Tally {
    /// Returns the attributed bytes.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the owner to which the bytes are attributed.
    pub fn owner(&self) -> &Owner {
        &self.owner
    }

    /// Changes the tally to `bytes`.
    pub fn resize(&mut self, bytes: usize) {
        self.owner.record(self.budget, self.bytes, bytes);
        self.bytes = bytes;
    }
}

impl Drop for Tally {
    fn drop(&mut self) {
        self.resize(0);
    }
}

impl Accounts {
    pub(crate) fn namespace(&mut self, name: &str) -> Owner {
        let known = self.namespaces.by_name.get(name).cloned();
        let account = known.unwrap_or_else(|| self.namespaces.open(name.to_owned(), None));
        Owner { account: Some(account), client: ClientKey::UNKNOWN }
    }

    /// Returns the owner for a user of a namespace.
    pub fn user(&mut self, namespace: &str, user: &str, client: ClientKey) -> Owner {
        let parent = self.namespace(namespace).account;
        Owner { account: Some(self.users.open((namespace.to_owned(), user.to_owned()), parent)), client }
    }
}

impl<K: Ord> AccountMap<K> {
    fn open(&mut self, name: K, namespace: Option<Rc<Account>>) -> Rc<Account> {
        if self.by_name.len() >= self.sweep_at {
            self.by_name.retain(|_, account| Rc::strong_count(account) > 1);
            self.sweep_at = UNSWEPT_ACCOUNTS_MAX.max(2 * self.by_name.len());
        }
        let create = || Rc::new(Account { held: std::array::from_fn(|_| Cell::new(0)), namespace });
        Rc::clone(self.by_name.entry(name).or_insert_with(create))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_users_leave_room_for_their_namespace_and_full_namespaces_for_others() {
        let (mut accounts, mut used, mut tallies) = (Accounts::default(), 0, Vec::new());
        let mut fill = |namespace: &str, user: &str| {
            let owner = accounts.user(namespace, user, ClientKey::UNKNOWN);
            let room = owner.room(Budget::MqttSessions, used, 32_000);
            tallies.push(owner.tally(Budget::MqttSessions, room));
            used += room;
            room
        };
        assert_eq!([fill("a", "fleet"), fill("a", "fleet"), fill("a", "ann")], [24_800, 0, 4_960]);
        for user in 0..100 {
            fill("a", &user.to_string());
        }
        assert_eq!([fill("a", "bob"), fill("b", "bob")], [0, 776]);
    }

    #[test]
    fn only_unused_accounts_are_forgotten() {
        let mut accounts = Accounts::default();
        let kept = accounts.user("acme", "ann", ClientKey::UNKNOWN);
        kept.record(Budget::MessagingTemporary, 0, 7);
        for name in (0..10_000).map(|number| format!("name-{number}")) {
            accounts.user(&name, &name, ClientKey::UNKNOWN);
        }
        assert!(accounts.users.by_name.len() + accounts.namespaces.by_name.len() <= 4 * UNSWEPT_ACCOUNTS_MAX);
        assert_eq!(accounts.user("acme", "ann", ClientKey::UNKNOWN).held(Budget::MessagingTemporary), 7);
        assert_eq!(accounts.namespace("acme").held(Budget::MessagingTemporary), 7);
    }
}
