//! Property tests of the assignors on seeded random groups.

use fastrand::Rng;
use futures_util::FutureExt as _;

use super::harness::NoYield;
use crate::group::assignor::{AssignmentSpec, Assignor, TopicSpec};

fn random_spec(rng: &mut Rng, classes: usize) -> AssignmentSpec {
    let members = classes + rng.usize(..9);
    let class_of: Vec<_> = (0..members).map(|member| member % classes).collect();
    let topic = |_| {
        let required = rng.usize(..classes);
        let classes: Vec<_> = (0..classes).filter(|class| *class == required || rng.u64(..2) == 0).collect();
        let owner_range = 1 + rng.u64(..2 * members as u64);
        let subscribes =
            |member: &u32| class_of.get(*member as usize).is_some_and(|class| classes.contains(class));
        let owners =
            (0..=rng.u64(..20)).map(|_| Some(rng.u64(..owner_range) as u32).filter(subscribes)).collect();
        TopicSpec { classes, owners }
    };
    let topics = (0..4).map(topic).collect();
    let classes =
        (0..classes).map(|class| (class as u32..members as u32).step_by(classes).collect()).collect();
    AssignmentSpec { class_of, classes, topics }
}

fn run_assignor(assignor: Assignor, mut spec: AssignmentSpec) -> AssignmentSpec {
    assignor.assign(&mut spec, &mut NoYield).now_or_never().unwrap();
    spec
}

fn owners(spec: &AssignmentSpec) -> impl Iterator<Item = Option<u32>> {
    spec.topics.iter().flat_map(|topic| topic.owners.clone())
}

fn counts(spec: &AssignmentSpec) -> Vec<usize> {
    (0..spec.class_of.len() as u32)
        .map(|member| owners(spec).filter(|owner| *owner == Some(member)).count())
        .collect()
}

fn subscribers(spec: &AssignmentSpec, topic: &TopicSpec) -> Vec<usize> {
    (0..spec.class_of.len()).filter(|member| topic.classes.contains(&spec.class_of[*member])).collect()
}

#[test]
fn uniform_is_balanced_and_idempotent() {
    for seed in 1..500 {
        let after =
            run_assignor(Assignor::Uniform, random_spec(&mut Rng::with_seed(seed), 1 + seed as usize % 4));
        let counts = counts(&after);
        for topic in &after.topics {
            let subscribers = subscribers(&after, topic);
            for owner in topic.owners.iter().map(|owner| owner.unwrap() as usize) {
                assert!(subscribers.contains(&owner), "seed {seed}");
                assert!(subscribers.iter().all(|other| counts[*other] + 1 >= counts[owner]), "seed {seed}");
            }
        }
        assert!(owners(&run_assignor(Assignor::Uniform, after.clone())).eq(owners(&after)), "seed {seed}");
    }
}

#[test]
fn uniform_minimizes_movement_for_identical_subscriptions() {
    for seed in 1..500 {
        let before = random_spec(&mut Rng::with_seed(seed), 1);
        let (mut loads, total) = (counts(&before), owners(&before).count());
        loads.sort_unstable();
        let quota = |rank| total / loads.len() + usize::from(rank < total % loads.len());
        let fewest: usize =
            loads.iter().rev().enumerate().map(|(rank, loads)| loads.saturating_sub(quota(rank))).sum();
        let after = run_assignor(Assignor::Uniform, before.clone());
        let moved = owners(&before).zip(owners(&after)).filter(|(old, new)| old.is_some() && old != new);
        assert_eq!(moved.count(), fewest, "seed {seed}");
    }
}

#[test]
fn range_assigns_contiguous_ranges_in_member_order() {
    for seed in 1..200 {
        let after = run_assignor(Assignor::Range, random_spec(&mut Rng::with_seed(seed), 3));
        for topic in &after.topics {
            let mut expected: Vec<_> = subscribers(&after, topic)
                .into_iter()
                .cycle()
                .take(topic.owners.len())
                .map(|member| Some(member as u32))
                .collect();
            expected.sort_unstable();
            assert_eq!(topic.owners, expected, "seed {seed}");
        }
    }
}
