//! The links of a cluster and their mirrors.

use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};

use crate::records::Record;
use crate::records::acl::Acl;
use crate::records::link::{LinkChange, LinkDefinition, LinkRecord, Mirror};

/// All links, by name.
#[derive(Debug, Clone, Default)]
pub struct Links(RedBlackTreeMapSync<String, Link>);

/// One link.
#[derive(Debug, Clone)]
pub struct Link {
    /// The link's name.
    pub name: String,
    /// The link's source and filters.
    pub definition: LinkDefinition,
    /// The mirrors, by the name of their source topic.
    pub mirrors: RedBlackTreeMapSync<String, Mirror>,
    /// The ACLs that the link has created.
    pub acls: RedBlackTreeSetSync<Acl>,
}

impl LinkChange {
    /// Returns the record that applies this change to the link `name`.
    pub fn into_record(self, name: &str) -> Record {
        Record::Link(Box::new(LinkRecord { name: name.to_owned(), change: self }))
    }
}

impl Links {
    /// Returns the link with this name.
    pub fn get(&self, name: &str) -> Option<&Link> {
        self.0.get(name)
    }

    /// Returns all links, ordered by name.
    pub fn all(&self) -> impl Iterator<Item = &Link> {
        self.0.values()
    }

    /// Applies a record. A change to a link that does not exist has no effect.
    pub(crate) fn apply(&mut self, LinkRecord { name, change }: &LinkRecord) {
        match (change.clone(), self.0.get_mut(name)) {
            (LinkChange::Define(definition), Some(link)) => link.definition = definition,
            (LinkChange::Define(definition), None) => {
                let (mirrors, acls) = Default::default();
                self.0.insert_mut(name.clone(), Link { name: name.clone(), definition, mirrors, acls });
            }
            (LinkChange::Remove, _) => _ = self.0.remove_mut(name),
            (LinkChange::Mirror(topic, Some(mirror)), Some(link)) => link.mirrors.insert_mut(topic, mirror),
            (LinkChange::Mirror(topic, None), Some(link)) => _ = link.mirrors.remove_mut(&topic),
            (LinkChange::CopiedAcl(acl), Some(link)) => link.acls.insert_mut(acl),
            (LinkChange::RevokedAcl(acl), Some(link)) => _ = link.acls.remove_mut(&acl),
            (_, None) => {}
        }
    }

    pub(crate) fn snapshot_records(&self) -> impl Iterator<Item = Record> {
        self.all().flat_map(|link| {
            let mirrors = link.mirrors.iter();
            std::iter::once(LinkChange::Define(link.definition.clone()))
                .chain(mirrors.map(|(topic, mirror)| LinkChange::Mirror(topic.clone(), Some(mirror.clone()))))
                .chain(link.acls.iter().cloned().map(LinkChange::CopiedAcl))
                .map(|change| change.into_record(&link.name))
        })
    }
}
