//! Runs advertisers against registries.

use std::collections::BTreeSet;

use super::*;
use crate::limits::{CHANGED_ROUTES_MAX, ROUTE_PAGE_KEYS};

/// A coordinator that advertises to one node.
#[derive(Default)]
struct Leader {
    partition: i32,
    position: Position,
    keys: BTreeSet<RouteKey>,
    advertiser: Advertiser,
}

impl Leader {
    fn new(partition: i32, epoch: i32, filters: &[&str]) -> Self {
        let mut leader = Self {
            partition,
            position: Position { leader_epoch: epoch, ..Position::default() },
            ..Self::default()
        };
        for filter in filters {
            leader.toggle(filter);
        }
        leader
    }

    /// Adds a filter, or removes it if it exists.
    fn toggle(&mut self, filter: &str) {
        let mut changed = Vec::new();
        let leaf = keys::of_filter("/", filter, |branch| changed.push(branch));
        changed.push(leaf);
        self.advertiser.note_changes(&changed);
        for key in changed {
            if !self.keys.remove(&key) {
                self.keys.insert(key);
            }
        }
    }

    fn toggle_many(&mut self, numbers: std::ops::Range<u64>) {
        numbers.for_each(|number| self.toggle(&number.to_string()));
    }

    fn next_update(&mut self) -> Update {
        self.position.number += 1;
        self.advertiser
            .next_update(self.partition, self.position, 1, |from| self.keys.range(from..).next().copied())
    }

    fn send_one(&mut self, registry: &mut Registry) {
        let is_applied = apply(registry, &self.next_update());
        assert!(self.advertiser.finish(Receipt { is_applied, token: registry.token, image_version: 0 }));
    }

    fn send_all(&mut self, registry: &mut Registry) {
        while self.advertiser.has_work() {
            self.send_one(registry);
        }
    }

    fn is_known_to(&self, registry: &Registry) -> bool {
        let known =
            registry.table.entries_from(RouteKey::MIN).filter(|(_, found)| found.contains(self.partition));
        registry.table.complete.contains(self.partition)
            && known.map(|(key, _)| key).eq(self.keys.iter().copied())
    }
}

fn node(bytes_max: usize) -> Registry {
    let mut registry = Registry::new(bytes_max);
    registry.begin_term(Term { topic: [1; 16], number: 1 }, 1);
    registry
}

fn apply(registry: &mut Registry, update: &Update) -> bool {
    let mut cursor = Cursor::default();
    std::iter::from_fn(|| registry.apply(update, &mut cursor)).any(|is_finished| is_finished)
}

fn copy(source: &Registry, target: &mut Registry) {
    let (mut wanted, mut next) = (PartitionSet::all(2), Some(RouteKey::MIN));
    while let Some(from) = next {
        let page = source.read_page(wanted, from);
        (wanted, next) = (target.merge(&page), page.next);
    }
}

fn targets(registry: &Registry, topic: &str) -> Vec<i32> {
    registry.table.targets(PartitionSet::all(2), "/", topic).subscribers.iter().collect()
}

#[test]
fn keys_are_stable_across_versions() {
    assert_eq!(keys::of_filter("/", "a/+/c", |_| {}), RouteKey(0x687a_179c_04c7_23c3));
}

#[test]
fn partition_is_skipped_only_after_its_whole_sweep() {
    let (mut registry, mut leader) = (node(usize::MAX), Leader::new(0, 0, &["a/+/c"]));
    Leader::new(1, 0, &["a/#"]).send_all(&mut registry);
    leader.toggle_many(0..2 * ROUTE_PAGE_KEYS.get());
    while leader.advertiser.has_work() {
        assert_eq!((targets(&registry, "other"), leader.advertiser.confirmed), (vec![0], 0));
        leader.toggle(&format!("during/{}", leader.position.number));
        leader.send_one(&mut registry);
    }
    assert!(leader.is_known_to(&registry) && leader.advertiser.confirmed == 1);
    assert_eq!(["a/b/c", "a/b", "other"].map(|topic| targets(&registry, topic)), [&[0, 1][..], &[1], &[]]);
}

#[test]
fn sweep_replaces_too_many_changes_and_leaves_other_partitions_alone() {
    let (mut registry, mut leaders) =
        (node(usize::MAX), [0, 1].map(|partition| Leader::new(partition, 0, &[])));
    for leader in &mut leaders {
        leader.toggle_many(0..2 * ROUTE_PAGE_KEYS.get());
        leader.send_all(&mut registry);
    }
    let published = registry.table.clone();
    leaders[0].toggle_many(0..CHANGED_ROUTES_MAX.get() + 9);
    leaders[0].send_all(&mut registry);
    assert!(leaders.iter().all(|leader| leader.is_known_to(&registry)));
    assert_eq!(published.targets(PartitionSet::all(2), "/", "0").subscribers, PartitionSet::all(2));
}

#[test]
fn late_removal_does_not_undo_a_new_subscription() {
    let (mut registry, mut leader) = (node(usize::MAX), Leader::new(0, 0, &["a"]));
    leader.send_all(&mut registry);
    leader.toggle("a");
    let removal = leader.next_update();
    assert!(apply(&mut registry, &removal) && apply(&mut registry, &removal));
    leader.toggle("a");
    for mut leader in [leader, Leader::new(0, 1, &["a"])] {
        leader.send_all(&mut registry);
        assert!(!apply(&mut registry, &removal) && leader.is_known_to(&registry));
    }
}

#[test]
fn new_term_needs_a_new_sweep() {
    let (mut registry, mut leader) = (node(usize::MAX), Leader::new(0, 0, &["a"]));
    leader.send_all(&mut registry);
    registry.begin_term(Term { topic: [1; 16], number: 2 }, 2);
    leader.toggle("b");
    leader.send_one(&mut registry);
    assert_eq!((targets(&registry, "other"), leader.advertiser.confirmed), (vec![0, 1], 0));
    leader.send_all(&mut registry);
    assert!(leader.is_known_to(&registry));
}

#[test]
fn copy_completes_only_what_its_source_has() {
    let ([mut source, mut target], mut leader) = ([usize::MAX; 2].map(node), Leader::new(0, 0, &[]));
    leader.toggle_many(0..2 * ROUTE_PAGE_KEYS.get() + 1);
    leader.send_all(&mut source);
    copy(&source, &mut target);
    assert!(leader.is_known_to(&target));
    assert_eq!(targets(&target, "other"), [1]);
}

#[test]
fn partition_whose_keys_do_not_fit_gets_everything_until_they_do() {
    let ([mut registry, mut behind], mut leader) = ([100, usize::MAX].map(node), Leader::new(0, 0, &[]));
    Leader::new(0, 0, &[]).send_all(&mut behind);
    Leader::new(1, 0, &["a"]).send_all(&mut registry);
    leader.send_all(&mut registry);
    leader.toggle_many(0..50);
    leader.send_all(&mut registry);
    copy(&behind, &mut registry);
    assert_eq!((targets(&registry, "other"), registry.table.bytes()), (vec![0], 100));
    let mut successor = Leader::new(0, 1, &["a"]);
    successor.send_all(&mut registry);
    assert!(successor.is_known_to(&registry));
}

#[test]
fn messages_keep_their_format() {
    let update = Update {
        partition: 1,
        position: Position { leader_epoch: 2, image_version: 3, number: 4 },
        token: Some(5),
        changes: vec![(RouteKey(6), true)],
        page: Some(Page { first: RouteKey(7), last: RouteKey(9), keys: vec![RouteKey(8)] }),
    };
    let partitions = PartitionSet::only(1);
    golden::assert_variants!(
        "routes-request",
        [Request::Update(Arc::new(update)), Request::Copy(partitions, RouteKey(1))]
    );
    let page = CopiedPage {
        complete: partitions,
        entries: vec![(RouteKey(1), partitions)],
        next: Some(RouteKey(3)),
    };
    golden::assert_variants!(
        "routes-response",
        [Response::Updated(Receipt { is_applied: true, token: 2, image_version: 3 }), Response::Copied(page)]
    );
}
