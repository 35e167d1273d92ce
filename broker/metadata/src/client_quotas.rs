//! Client quotas (KIP-546) as stored in the metadata image.
//!
//! A quota is set on a user, a client id, or a pair of both, each given by name or as the default. As in
//! Kafka, the most specific match applies: the named user, then the default user, then no user; and within
//! each of these, the named client id, then the default, then none. A default gives each name its own rate.
//! Clients that differ only in a component that the entity omits share one rate.

use std::collections::BTreeMap;

use rpds::RedBlackTreeMapSync;

use crate::records::{QuotaName, QuotaRecord, Record};

/// A type of client quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Quota {
    /// Bytes per second in produce requests.
    ProducerByteRate,
    /// Bytes per second in fetch responses.
    ConsumerByteRate,
    /// CPU time spent on requests, as a percentage of one core (KIP-124).
    RequestPercentage,
    /// Partitions created or deleted per second (KIP-599).
    ControllerMutationRate,
}

impl Quota {
    /// All quota types.
    pub const ALL: [Quota; 4] = [
        Quota::ProducerByteRate,
        Quota::ConsumerByteRate,
        Quota::RequestPercentage,
        Quota::ControllerMutationRate,
    ];

    /// Returns Kafka's name for the quota.
    pub const fn name(self) -> &'static str {
        match self {
            Quota::ProducerByteRate => "producer_byte_rate",
            Quota::ConsumerByteRate => "consumer_byte_rate",
            Quota::RequestPercentage => "request_percentage",
            Quota::ControllerMutationRate => "controller_mutation_rate",
        }
    }

    /// Returns whether the quota is in bytes per second. Such a quota must be a whole number.
    pub const fn is_byte_rate(self) -> bool {
        matches!(self, Quota::ProducerByteRate | Quota::ConsumerByteRate)
    }

    /// Returns the quota with this Kafka name, if it is supported.
    pub fn from_name(name: &str) -> Option<Quota> {
        Self::ALL.into_iter().find(|quota| quota.name() == name)
    }
}

/// The quota values of one entity.
pub type Quotas = BTreeMap<Quota, f64>;

/// The user or client id component of a quota entity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum EntityPart<'a> {
    /// The entity does not have this component.
    Absent,
    /// Matches every name that has no quota of its own.
    Default,
    /// Matches this name.
    Named(&'a str),
}

impl<'a> EntityPart<'a> {
    /// Converts the name of a component from the protocol, where null means the default.
    pub fn from_name(name: Option<&'a str>) -> Self {
        name.map_or(EntityPart::Default, EntityPart::Named)
    }

    /// Returns the name if the component is [`Self::Named`].
    pub fn name(self) -> Option<&'a str> {
        if let EntityPart::Named(name) = self { Some(name) } else { None }
    }

    /// Returns the components that match `name`, most specific first.
    fn matching(name: &'a str) -> [Self; 3] {
        [EntityPart::Named(name), EntityPart::Default, EntityPart::Absent]
    }
}

/// The target of a quota. At least one component is present.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct QuotaEntity<'a> {
    /// The user principal component.
    pub user: EntityPart<'a>,
    /// The client id component.
    pub client_id: EntityPart<'a>,
}

impl<'a> QuotaEntity<'a> {
    /// Returns the entity of a quota record.
    pub fn from_record(record: &'a QuotaRecord) -> Self {
        let part = |name: &'a Option<QuotaName>| {
            name.as_ref().map_or(EntityPart::Absent, |name| EntityPart::from_name(name.0.as_deref()))
        };
        Self { user: part(&record.user), client_id: part(&record.client_id) }
    }

    /// Returns the record that sets `quota` on this entity, or removes it if `value` is `None`.
    pub fn to_record(self, quota: Quota, value: Option<f64>) -> Record {
        let (name, value_bits) = (quota.name().to_owned(), value.map(f64::to_bits));
        let owned = |part: EntityPart<'_>| {
            (part != EntityPart::Absent).then(|| QuotaName(part.name().map(str::to_owned)))
        };
        let (user, client_id) = (owned(self.user), owned(self.client_id));
        Record::Quota(Box::new(QuotaRecord { user, client_id, name, value_bits }))
    }

    /// Returns the total length of the entity's names in bytes.
    pub fn name_bytes(self) -> usize {
        [self.user, self.client_id].into_iter().filter_map(EntityPart::name).map(str::len).sum()
    }
}

/// The quota that applies to a client. All clients with the same `user` and `client_id` fields share the
/// rate.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct EffectiveQuota<'a> {
    /// The configured value, in the unit of its [`Quota`].
    pub rate: f64,
    /// The user that the rate is tracked for, or `None` if it is shared across users.
    pub user: Option<&'a str>,
    /// The client id that the rate is tracked for, or `None` if it is shared across client ids.
    pub client_id: Option<&'a str>,
}

/// All configured client quotas. Entities without quotas are not stored. Clones share unchanged data.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClientQuotas {
    by_user: PartMap<PartMap<Quotas>>,
    count: usize,
    /// The number of entities that have each type of quota, so that unused types need no lookup.
    count_by_type: [usize; Quota::ALL.len()],
}

impl ClientQuotas {
    /// Sets a quota on an entity, or removes it if `value` is `None`.
    pub fn set(&mut self, entity: QuotaEntity<'_>, quota: Quota, value: Option<f64>) {
        let mut by_client_id = self.by_user.get(entity.user).cloned().unwrap_or_default();
        let mut quotas = by_client_id.get(entity.client_id).cloned().unwrap_or_default();
        self.count -= usize::from(!quotas.is_empty());
        let previous = match value {
            Some(value) => quotas.insert(quota, value),
            None => quotas.remove(&quota),
        };
        self.count_by_type[quota as usize] += usize::from(value.is_some());
        self.count_by_type[quota as usize] -= usize::from(previous.is_some());
        self.count += usize::from(!quotas.is_empty());
        by_client_id.put(entity.client_id, Some(quotas).filter(|quotas| !quotas.is_empty()));
        self.by_user.put(entity.user, Some(by_client_id).filter(|all| all.iter().next().is_some()));
    }

    /// Returns the quota that applies to a client, if any.
    pub fn for_client<'a>(
        &self,
        user: &'a str,
        client_id: &'a str,
        quota: Quota,
    ) -> Option<EffectiveQuota<'a>> {
        if self.count_by_type[quota as usize] == 0 {
            return None;
        }
        EntityPart::matching(user).into_iter().find_map(|user_part| {
            let by_client_id = self.by_user.get(user_part)?;
            EntityPart::matching(client_id).into_iter().find_map(|client_part| {
                Some(EffectiveQuota {
                    rate: *by_client_id.get(client_part)?.get(&quota)?,
                    user: (user_part != EntityPart::Absent).then_some(user),
                    client_id: (client_part != EntityPart::Absent).then_some(client_id),
                })
            })
        })
    }

    /// Returns the quotas set on exactly this entity.
    pub fn entity(&self, entity: QuotaEntity<'_>) -> Option<&Quotas> {
        self.by_user.get(entity.user)?.get(entity.client_id)
    }

    /// Returns the number of entities that have quotas.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns all entities with their quotas, defaults before named entities.
    pub fn entities(&self) -> impl Iterator<Item = (QuotaEntity<'_>, &Quotas)> {
        self.by_user.iter().flat_map(|(user, by_client_id)| {
            by_client_id.iter().map(move |(client_id, quotas)| (QuotaEntity { user, client_id }, quotas))
        })
    }
}

/// A map keyed by [`EntityPart`] that can be queried without allocating a key.
#[derive(Debug, Clone, Default, PartialEq)]
struct PartMap<T> {
    absent: Option<T>,
    default: Option<T>,
    named: RedBlackTreeMapSync<String, T>,
}

impl<T> PartMap<T> {
    fn get(&self, part: EntityPart<'_>) -> Option<&T> {
        match part {
            EntityPart::Absent => self.absent.as_ref(),
            EntityPart::Default => self.default.as_ref(),
            EntityPart::Named(name) => self.named.get(name),
        }
    }

    fn put(&mut self, part: EntityPart<'_>, value: Option<T>) {
        match (part, value) {
            (EntityPart::Absent, value) => self.absent = value,
            (EntityPart::Default, value) => self.default = value,
            (EntityPart::Named(name), Some(value)) => self.named.insert_mut(name.to_owned(), value),
            (EntityPart::Named(name), None) => _ = self.named.remove_mut(name),
        }
    }

    fn iter(&self) -> impl Iterator<Item = (EntityPart<'_>, &T)> {
        let unnamed = [EntityPart::Absent, EntityPart::Default]
            .into_iter()
            .filter_map(|part| Some((part, self.get(part)?)));
        unnamed.chain(self.named.iter().map(|(name, value)| (EntityPart::Named(name), value)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRODUCE: Quota = Quota::ProducerByteRate;

    #[test]
    fn most_specific_of_eight_matching_entities_applies() {
        let (user, client) = (EntityPart::Named("u"), EntityPart::Named("c"));
        let by_precedence = [
            (user, client, Some("u"), Some("c")),
            (user, EntityPart::Default, Some("u"), Some("c")),
            (user, EntityPart::Absent, Some("u"), None),
            (EntityPart::Default, client, Some("u"), Some("c")),
            (EntityPart::Default, EntityPart::Default, Some("u"), Some("c")),
            (EntityPart::Default, EntityPart::Absent, Some("u"), None),
            (EntityPart::Absent, client, None, Some("c")),
            (EntityPart::Absent, EntityPart::Default, None, Some("c")),
        ];
        let mut quotas = ClientQuotas::default();
        for (rate, (user, client_id, ..)) in (1..).zip(by_precedence) {
            quotas.set(QuotaEntity { user, client_id }, PRODUCE, Some(f64::from(rate)));
        }
        assert_eq!((quotas.count(), quotas.entities().count()), (8, 8));
        assert_eq!(quotas.for_client("other", "other", PRODUCE).map(|effective| effective.rate), Some(5.0));
        assert_eq!(quotas.for_client("u", "c", Quota::ConsumerByteRate), None);
        for (rate, (user_part, client_part, user, client_id)) in (1..).zip(by_precedence) {
            assert_eq!(
                quotas.for_client("u", "c", PRODUCE),
                Some(EffectiveQuota { rate: f64::from(rate), user, client_id })
            );
            quotas.set(QuotaEntity { user: user_part, client_id: client_part }, PRODUCE, None);
        }
        assert_eq!(quotas, ClientQuotas::default());
    }

    #[test]
    fn each_quota_type_is_resolved_independently() {
        let mut quotas = ClientQuotas::default();
        quotas.set(
            QuotaEntity { user: EntityPart::Named("u"), client_id: EntityPart::Absent },
            Quota::ConsumerByteRate,
            Some(7.0),
        );
        quotas.set(
            QuotaEntity { user: EntityPart::Absent, client_id: EntityPart::Default },
            PRODUCE,
            Some(10.0),
        );
        let rate = |quota| quotas.for_client("u", "c", quota).map(|effective| effective.rate);
        assert_eq!(Quota::ALL.map(rate), [Some(10.0), Some(7.0), None, None]);
    }
}
