//! Quotas of clients (KIP-546), as the image holds them: of users, of client ids, and of pairs of both, each by name or as the default.
//!
//! Of those that fit a client the first holds, as in Kafka: its user by name, then the default user, then no user; within each of these
//! its client id by name, then the default, then none. A default gives each name a rate of its own; what an entity leaves out, all share.

use std::collections::BTreeMap;

use rpds::RedBlackTreeMapSync;

use crate::metadata::records::{QuotaName, Record, UserQuotaRecord};

/// A quota that can be set on clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Quota {
    /// Bytes of produce requests a second.
    ProducerByteRate,
    /// Bytes of fetch answers a second.
    ConsumerByteRate,
}

impl Quota {
    /// All of them.
    pub const ALL: [Quota; 2] = [Quota::ProducerByteRate, Quota::ConsumerByteRate];

    /// Kafka's name.
    pub const fn name(self) -> &'static str {
        match self {
            Quota::ProducerByteRate => "producer_byte_rate",
            Quota::ConsumerByteRate => "consumer_byte_rate",
        }
    }

    /// The quota of this name.
    pub fn of_name(name: &str) -> Option<Quota> {
        Self::ALL.into_iter().find(|quota| quota.name() == name)
    }
}

/// The quotas of one entity.
pub type Quotas = BTreeMap<Quota, f64>;

/// What an entity says of users, or of client ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Part<'a> {
    /// Nothing.
    Absent,
    /// Each that has no quota by its name.
    Default,
    /// This one.
    Named(&'a str),
}

impl<'a> Part<'a> {
    /// Of one that is there, as the protocol names it.
    pub fn of(name: Option<&'a str>) -> Self {
        name.map_or(Part::Default, Part::Named)
    }

    /// Its name, if it has one.
    pub fn name(self) -> Option<&'a str> {
        if let Part::Named(name) = self { Some(name) } else { None }
    }

    /// Those that fit a name, the strongest first.
    fn fitting(name: &'a str) -> [Self; 3] {
        [Part::Named(name), Part::Default, Part::Absent]
    }
}

/// Whom quotas are set on. At least one part is there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Entity<'a> {
    /// The name of a principal.
    pub user: Part<'a>,
    /// What a client calls itself.
    pub client_id: Part<'a>,
}

impl<'a> Entity<'a> {
    /// That of a record about users.
    pub fn of_record(record: &'a UserQuotaRecord) -> Self {
        let part = |name: &'a QuotaName| Part::of(name.0.as_deref());
        Self { user: part(&record.user), client_id: record.client_id.as_ref().map_or(Part::Absent, part) }
    }

    /// The record that sets a quota of it, or takes that away.
    pub fn record(self, quota: Quota, value: Option<f64>) -> Record {
        let (name, value_bits) = (quota.name().to_owned(), value.map(f64::to_bits));
        let owned =
            |part: Part<'_>| (part != Part::Absent).then(|| QuotaName(part.name().map(str::to_owned)));
        match (owned(self.user), owned(self.client_id)) {
            (Some(user), client_id) => {
                Record::UserQuota(Box::new(UserQuotaRecord { user, client_id, name, value_bits }))
            }
            (None, client_id) => {
                Record::ClientQuota { client_id: client_id.and_then(|id| id.0), name, value_bits }
            }
        }
    }

    /// Bytes of its names.
    pub fn name_bytes(self) -> usize {
        [self.user, self.client_id].into_iter().filter_map(Part::name).map(str::len).sum()
    }
}

/// The quota that holds for a client.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Allowed<'a> {
    /// In a second.
    pub rate: f64,
    /// All clients of this user share it, unless there is a client id too.
    pub user: Option<&'a str>,
    /// All clients of this id share it, unless there is a user too.
    pub client_id: Option<&'a str>,
}

/// All quotas that are set. An entity without any is not there. Copies share what is the same in both.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClientQuotas {
    by_user: ByPart<ByPart<Quotas>>,
    count: usize,
}

impl ClientQuotas {
    /// Sets a quota of an entity, or takes it away.
    pub fn set(&mut self, entity: Entity<'_>, quota: Quota, value: Option<f64>) {
        let mut of_user = self.by_user.get(entity.user).cloned().unwrap_or_default();
        let mut quotas = of_user.get(entity.client_id).cloned().unwrap_or_default();
        self.count -= usize::from(!quotas.is_empty());
        match value {
            Some(value) => drop(quotas.insert(quota, value)),
            None => drop(quotas.remove(&quota)),
        }
        self.count += usize::from(!quotas.is_empty());
        of_user.put(entity.client_id, Some(quotas).filter(|quotas| !quotas.is_empty()));
        self.by_user.put(entity.user, Some(of_user).filter(|all| all.iter().next().is_some()));
    }

    /// The quota that holds for a client, if any.
    pub fn of_client<'a>(&self, user: &'a str, client_id: &'a str, quota: Quota) -> Option<Allowed<'a>> {
        if self.count == 0 {
            return None;
        }
        Part::fitting(user).into_iter().find_map(|user_part| {
            let of_user = self.by_user.get(user_part)?;
            Part::fitting(client_id).into_iter().find_map(|client_part| {
                Some(Allowed {
                    rate: *of_user.get(client_part)?.get(&quota)?,
                    user: (user_part != Part::Absent).then_some(user),
                    client_id: (client_part != Part::Absent).then_some(client_id),
                })
            })
        })
    }

    /// What is set on one entity.
    pub fn entity(&self, entity: Entity<'_>) -> Option<&Quotas> {
        self.by_user.get(entity.user)?.get(entity.client_id)
    }

    /// How many entities have quotas.
    pub fn count(&self) -> usize {
        self.count
    }

    /// All of them; defaults before names.
    pub fn entities(&self) -> impl Iterator<Item = (Entity<'_>, &Quotas)> {
        self.by_user.iter().flat_map(|(user, of_user)| {
            of_user.iter().map(move |(client_id, quotas)| (Entity { user, client_id }, quotas))
        })
    }
}

/// A map in which a name is looked for without a copy of it.
#[derive(Debug, Clone, Default, PartialEq)]
struct ByPart<T> {
    absent: Option<T>,
    default: Option<T>,
    named: RedBlackTreeMapSync<String, T>,
}

impl<T> ByPart<T> {
    fn get(&self, part: Part<'_>) -> Option<&T> {
        match part {
            Part::Absent => self.absent.as_ref(),
            Part::Default => self.default.as_ref(),
            Part::Named(name) => self.named.get(name),
        }
    }

    fn put(&mut self, part: Part<'_>, value: Option<T>) {
        match (part, value) {
            (Part::Absent, value) => self.absent = value,
            (Part::Default, value) => self.default = value,
            (Part::Named(name), Some(value)) => self.named.insert_mut(name.to_owned(), value),
            (Part::Named(name), None) => _ = self.named.remove_mut(name),
        }
    }

    fn iter(&self) -> impl Iterator<Item = (Part<'_>, &T)> {
        let unnamed =
            [Part::Absent, Part::Default].into_iter().filter_map(|part| Some((part, self.get(part)?)));
        unnamed.chain(self.named.iter().map(|(name, value)| (Part::Named(name), value)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRODUCE: Quota = Quota::ProducerByteRate;

    #[test]
    fn of_eight_entities_that_fit_a_client_the_strongest_holds() {
        let (user, client) = (Part::Named("u"), Part::Named("c"));
        let strongest_first = [
            (user, client, Some("u"), Some("c")),
            (user, Part::Default, Some("u"), Some("c")),
            (user, Part::Absent, Some("u"), None),
            (Part::Default, client, Some("u"), Some("c")),
            (Part::Default, Part::Default, Some("u"), Some("c")),
            (Part::Default, Part::Absent, Some("u"), None),
            (Part::Absent, client, None, Some("c")),
            (Part::Absent, Part::Default, None, Some("c")),
        ];
        let mut quotas = ClientQuotas::default();
        for (rate, (user, client_id, ..)) in (1..).zip(strongest_first) {
            quotas.set(Entity { user, client_id }, PRODUCE, Some(f64::from(rate)));
        }
        assert_eq!((quotas.count(), quotas.entities().count()), (8, 8));
        assert_eq!(quotas.of_client("other", "other", PRODUCE).map(|allowed| allowed.rate), Some(5.0));
        assert_eq!(quotas.of_client("u", "c", Quota::ConsumerByteRate), None);
        for (rate, (user_part, client_part, user, client_id)) in (1..).zip(strongest_first) {
            assert_eq!(
                quotas.of_client("u", "c", PRODUCE),
                Some(Allowed { rate: f64::from(rate), user, client_id })
            );
            quotas.set(Entity { user: user_part, client_id: client_part }, PRODUCE, None);
        }
        assert_eq!(quotas, ClientQuotas::default());
    }

    #[test]
    fn each_quota_is_looked_for_by_itself() {
        let mut quotas = ClientQuotas::default();
        quotas.set(
            Entity { user: Part::Named("u"), client_id: Part::Absent },
            Quota::ConsumerByteRate,
            Some(7.0),
        );
        quotas.set(Entity { user: Part::Absent, client_id: Part::Default }, PRODUCE, Some(10.0));
        let rate = |quota| quotas.of_client("u", "c", quota).map(|allowed| allowed.rate);
        assert_eq!(Quota::ALL.map(rate), [Some(10.0), Some(7.0)]);
    }
}
