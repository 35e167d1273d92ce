//! The latest deletion of each user name, from which state outside of the metadata learns that its user is
//! gone.

use rpds::RedBlackTreeMapSync;

use crate::image::MetadataImage;
use crate::limits::DELETED_USERS_MAX;
use crate::records::Record;
use crate::records::access::{AccessRecord, Incarnation};
use crate::version::USER_INCARNATIONS;

/// The incarnations of the last [`DELETED_USERS_MAX`] names that were deleted.
#[derive(Debug, Clone, Default)]
pub(crate) struct Deletions {
    by_user: RedBlackTreeMapSync<String, Incarnation>,
    in_order: RedBlackTreeMapSync<Incarnation, String>,
}

impl Deletions {
    pub(crate) fn insert(&mut self, user: &str, next: Incarnation) {
        if let Some(previous) = self.by_user.get(user) {
            self.in_order.remove_mut(previous);
        }
        self.by_user.insert_mut(user.to_owned(), next);
        self.in_order.insert_mut(next, user.to_owned());
        if self.in_order.size() > DELETED_USERS_MAX
            && let Some((&oldest, user)) = self.in_order.first()
        {
            self.by_user.remove_mut(user);
            self.in_order.remove_mut(&oldest);
        }
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = AccessRecord> {
        self.in_order.iter().map(|(next, user)| AccessRecord::Deleted { user: user.clone(), next: *next })
    }
}

impl MetadataImage {
    /// Returns the incarnation of the user that has this name, or will have it next. Any lower one was deleted.
    pub fn incarnation(&self, user: &str) -> Incarnation {
        self.grants.deletions.by_user.get(user).copied().unwrap_or_default()
    }

    /// Returns the highest incarnation of all names, which changes with each deletion.
    pub fn latest_incarnation(&self) -> Incarnation {
        self.grants.deletions.in_order.last().map(|(latest, _)| *latest).unwrap_or_default()
    }

    /// Returns whether the deletion that began an incarnation is too old to be kept. Its user then counts as the first.
    pub fn is_forgotten(&self, incarnation: Incarnation) -> bool {
        let kept = &self.grants.deletions.in_order;
        kept.size() == DELETED_USERS_MAX && kept.first().is_some_and(|(oldest, _)| incarnation < *oldest)
    }

    /// Returns the record that ends the incarnation of a user, if the cluster version allows it. A batch can have one.
    pub fn deletion_record(&self, user: &str) -> Option<Record> {
        let next = Incarnation(self.latest_incarnation().0 + 1);
        USER_INCARNATIONS.is_open(self).then(|| AccessRecord::Deleted { user: user.to_owned(), next }.into())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use broker_config::ids::NodeId;

    use super::*;
    use crate::image::LocalContext;

    fn image_at(version: u8) -> MetadataImage {
        let empty = MetadataImage::empty(LocalContext { node: NodeId(1), settings: Arc::default() }).unwrap();
        empty.apply(&[Record::Version { version }]).unwrap().image
    }

    #[test]
    fn deletion_is_recorded_only_once_its_gate_is_open() {
        let (old, new) = (image_at(USER_INCARNATIONS.version - 1), image_at(USER_INCARNATIONS.version));
        assert!(old.deletion_record("ann").is_none());
        assert!(old.apply(&[new.deletion_record("ann").unwrap()]).is_err());
    }

    #[test]
    fn snapshot_keeps_the_latest_deletion_of_each_name() {
        let mut image = image_at(USER_INCARNATIONS.version);
        for user in ["ann", "bob", "ann"] {
            image = image.apply(&[image.deletion_record(user).unwrap()]).unwrap().image;
        }
        let rebuilt = image_at(USER_INCARNATIONS.version).apply(&image.snapshot_records()).unwrap().image;
        assert_eq!(["ann", "bob", "eve"].map(|user| rebuilt.incarnation(user).0), [3, 2, 0]);
    }

    #[test]
    fn oldest_deletion_is_forgotten_at_the_limit() {
        let mut image = image_at(USER_INCARNATIONS.version);
        for number in 1..=DELETED_USERS_MAX as u32 + 1 {
            image.grants.deletions.insert(&number.to_string(), Incarnation(number));
        }
        assert_eq!(["1", "2"].map(|user| image.incarnation(user).0), [0, 2]);
        assert_eq!([1, 2].map(|number| image.is_forgotten(Incarnation(number))), [true, false]);
    }
}
