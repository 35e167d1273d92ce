//! The assignors on seeded groups.

use futures_util::FutureExt as _;

use super::bed::NoPauses;
use crate::coordinator::group::assignor::{Assignor, Divided, Division};
use crate::coordinator::tests::random::Dice;

fn division(dice: &mut Dice, classes: usize) -> Division {
    let members = classes + dice.roll(9) as usize;
    let class_of: Vec<_> = (0..members).map(|member| member % classes).collect();
    let topic = |_| {
        let sure = dice.roll(classes as u64) as usize;
        let classes: Vec<_> = (0..classes).filter(|class| *class == sure || dice.roll(2) == 0).collect();
        let among = 1 + dice.roll(2 * members as u64);
        let subscribes =
            |member: &u32| class_of.get(*member as usize).is_some_and(|class| classes.contains(class));
        let owners = (0..=dice.roll(20)).map(|_| Some(dice.roll(among) as u32).filter(subscribes)).collect();
        Divided { classes, owners }
    };
    let topics = (0..4).map(topic).collect();
    let classes =
        (0..classes).map(|class| (class as u32..members as u32).step_by(classes).collect()).collect();
    Division { class_of, classes, topics }
}

fn assigned(assignor: Assignor, mut division: Division) -> Division {
    assignor.assign(&mut division, &mut NoPauses).now_or_never().unwrap();
    division
}

fn owners(division: &Division) -> impl Iterator<Item = Option<u32>> {
    division.topics.iter().flat_map(|topic| topic.owners.clone())
}

fn counts(division: &Division) -> Vec<usize> {
    (0..division.class_of.len() as u32)
        .map(|member| owners(division).filter(|owner| *owner == Some(member)).count())
        .collect()
}

fn subscribers(division: &Division, topic: &Divided) -> Vec<usize> {
    (0..division.class_of.len())
        .filter(|member| topic.classes.contains(&division.class_of[*member]))
        .collect()
}

#[test]
fn uniform_leaves_no_subscriber_with_two_fewer_than_an_owner_and_then_moves_nothing() {
    for seed in 1..500 {
        let after = assigned(Assignor::Uniform, division(&mut Dice(seed), 1 + seed as usize % 4));
        let counts = counts(&after);
        for topic in &after.topics {
            let subscribers = subscribers(&after, topic);
            for owner in topic.owners.iter().map(|owner| owner.unwrap() as usize) {
                assert!(subscribers.contains(&owner), "seed {seed}");
                assert!(subscribers.iter().all(|other| counts[*other] + 1 >= counts[owner]), "seed {seed}");
            }
        }
        assert!(owners(&assigned(Assignor::Uniform, after.clone())).eq(owners(&after)), "seed {seed}");
    }
}

#[test]
fn among_equals_uniform_moves_as_few_as_can_be() {
    for seed in 1..500 {
        let before = division(&mut Dice(seed), 1);
        let (mut had, total) = (counts(&before), owners(&before).count());
        had.sort_unstable();
        let quota = |rank| total / had.len() + usize::from(rank < total % had.len());
        let fewest: usize =
            had.iter().rev().enumerate().map(|(rank, had)| had.saturating_sub(quota(rank))).sum();
        let after = assigned(Assignor::Uniform, before.clone());
        let moved = owners(&before).zip(owners(&after)).filter(|(was, is)| was.is_some() && was != is);
        assert_eq!(moved.count(), fewest, "seed {seed}");
    }
}

#[test]
fn range_gives_runs_in_the_order_of_members() {
    for seed in 1..200 {
        let after = assigned(Assignor::Range, division(&mut Dice(seed), 3));
        for topic in &after.topics {
            let mut dealt: Vec<_> = subscribers(&after, topic)
                .into_iter()
                .cycle()
                .take(topic.owners.len())
                .map(|member| Some(member as u32))
                .collect();
            dealt.sort_unstable();
            assert_eq!(topic.owners, dealt, "seed {seed}");
        }
    }
}
