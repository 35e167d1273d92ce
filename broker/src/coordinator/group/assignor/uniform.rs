//! `uniform`: members keep what they have; what nobody has goes to the subscriber that has least; then those that have most give away,
//! until no partition has a subscriber with two fewer than its owner.
//!
//! Where all subscribe to the same, counts differ by one at most, and no division that is as even moves fewer partitions.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};

use wire::kafka::message::Pace;

use super::{Divided, Division, work};
use crate::coordinator::limits;

/// How many partitions members have.
struct Counts<'a> {
    class_of: &'a [usize],
    of_member: Vec<usize>,
    /// Count and member, for each class.
    ranks: Vec<BTreeSet<(usize, u32)>>,
}

/// Topic and index of the partitions of each member.
type Lists = Vec<Vec<(u32, u32)>>;

pub(super) async fn assign(Division { class_of, classes, topics }: &mut Division, pace: &mut impl Pace) {
    let mut lists: Lists = vec![Vec::new(); class_of.len()];
    // Topics with few subscribers first: the others fill up around them.
    let mut order = BTreeSet::new();
    for (at, topic) in (0..).zip(&*topics) {
        work(pace, topic.classes.len()).await;
        order.insert((topic.classes.iter().map(|class| classes[*class].len()).sum::<usize>(), at));
        for (index, owner) in (0..).zip(&topic.owners) {
            if let Some(owner) = owner {
                lists[*owner as usize].push((at, index));
            }
            work(pace, 1).await;
        }
    }
    let mut counts =
        Counts { class_of, of_member: vec![0; lists.len()], ranks: vec![BTreeSet::new(); classes.len()] };
    for (member, list) in (0..).zip(&lists) {
        counts.set(member, list.len());
        work(pace, 1).await;
    }
    for (_, at) in order {
        let Divided { classes, owners } = &mut topics[at as usize];
        work(pace, classes.len()).await;
        let mut least: BinaryHeap<_> =
            classes.iter().filter_map(|class| counts.least(*class)).map(Reverse).collect();
        for (index, owner) in (0..).zip(owners).filter(|(_, owner)| owner.is_none()) {
            let Some(Reverse((count, member))) = least.pop() else { break };
            *owner = Some(member);
            lists[member as usize].push((at, index));
            counts.set(member, count + 1);
            least.extend(counts.least(class_of[member as usize]).map(Reverse));
            work(pace, 2).await;
        }
    }
    even_out(topics, lists, counts, pace).await;
}

/// In each round every partition is offered once, the newest of a member first.
async fn even_out(topics: &mut [Divided], mut lists: Lists, mut counts: Counts<'_>, pace: &mut impl Pace) {
    let (mut looks, mut has_moved) = (0, true);
    while std::mem::take(&mut has_moved) {
        looks += lists.len();
        work(pace, lists.len()).await;
        let fewest = counts.of_member.iter().copied().min().unwrap_or(0);
        let mut givers: BinaryHeap<_> =
            (0..).zip(&lists).map(|(member, list)| (list.len(), member, list.len())).collect();
        while let Some((_, giver, unoffered)) = givers.pop() {
            work(pace, 1).await;
            let has = counts.of_member[giver as usize];
            if unoffered == 0 || has <= fewest + 1 {
                continue;
            }
            let (at, index) = lists[giver as usize][unoffered - 1];
            let topic = &mut topics[at as usize];
            looks += topic.classes.len();
            if looks > limits::EVENING_LOOKS_MAX {
                return;
            }
            work(pace, topic.classes.len()).await;
            let least = topic.classes.iter().filter_map(|class| counts.least(*class)).min();
            if let Some((count, taker)) = least.filter(|(count, _)| count + 1 < has) {
                topic.owners[index as usize] = Some(taker);
                lists[giver as usize].swap_remove(unoffered - 1);
                lists[taker as usize].push((at, index));
                counts.set(giver, has - 1);
                counts.set(taker, count + 1);
                has_moved = true;
            }
            givers.push((counts.of_member[giver as usize], giver, unoffered - 1));
        }
    }
}

impl Counts<'_> {
    fn least(&self, class: usize) -> Option<(usize, u32)> {
        self.ranks[class].first().copied()
    }

    fn set(&mut self, member: u32, count: usize) {
        let before = std::mem::replace(&mut self.of_member[member as usize], count);
        let ranks = &mut self.ranks[self.class_of[member as usize]];
        ranks.remove(&(before, member));
        ranks.insert((count, member));
    }
}
