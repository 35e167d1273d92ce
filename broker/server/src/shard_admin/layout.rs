//! Plans the moves that pack or spread one node's replicas of a topic.

use std::cmp::Reverse;

use broker_config::ids::ShardId;
use broker_metadata::packing::packed_shards;
use broker_operations::shards::Layout;

/// Returns the moves that give a topic this layout on each disk. There are none if it has the layout already.
///
/// `held` has the topic's replicas on each shard, and `loads` the number of all replicas, which it may omit for trailing
/// shards. Shard `i` belongs to disk `i % disks`.
pub(super) fn plan<T: Copy>(
    layout: Layout,
    held: &[Vec<T>],
    loads: &[u32],
    disks: usize,
) -> Vec<(T, ShardId)> {
    let others =
        |shard: usize| (loads.get(shard).copied().unwrap_or(0) as usize).saturating_sub(held[shard].len());
    let mut moves = Vec::new();
    for disk in 0..disks {
        let mut shards: Vec<usize> = (disk..held.len()).step_by(disks).collect();
        let count: usize = shards.iter().map(|shard| held[*shard].len()).sum();
        let width = if layout == Layout::Packed { packed_shards(count) } else { count }.min(shards.len());
        let used = shards.iter().filter(|shard| !held[**shard].is_empty()).count();
        if count == 0 || (layout == Layout::Packed && used <= width) {
            continue;
        }
        // Packed topics avoid each other. Spreading leaves as many replicas as possible where they are.
        match layout {
            Layout::Packed => shards.sort_by_key(|shard| (others(*shard), Reverse(held[*shard].len()))),
            Layout::Spread => shards.sort_by_key(|shard| (Reverse(held[*shard].len()), others(*shard))),
        }
        let quota =
            |rank: usize| if rank < width { count / width + usize::from(rank < count % width) } else { 0 };
        let ranked = || shards.iter().copied().enumerate();
        let leaving = ranked().flat_map(|(rank, shard)| held[shard].iter().copied().skip(quota(rank)));
        let vacancies = ranked().flat_map(|(rank, shard)| {
            std::iter::repeat_n(ShardId(shard as u32), quota(rank).saturating_sub(held[shard].len()))
        });
        moves.extend(leaving.zip(vacancies));
    }
    moves
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of moves, and the topic's replicas on each shard afterwards. Also checks that a second plan
    /// is empty.
    fn arrange(layout: Layout, own: &[usize], others: &[usize], disks: usize) -> (usize, Vec<usize>) {
        let plan_for = |own: &[usize]| {
            let held: Vec<Vec<usize>> =
                own.iter().enumerate().map(|(shard, count)| vec![shard; *count]).collect();
            let loads: Vec<u32> = own.iter().zip(others).map(|(own, others)| (own + others) as u32).collect();
            plan(layout, &held, &loads, disks)
        };
        let (moves, mut after) = (plan_for(own), own.to_vec());
        for (source, target) in &moves {
            assert!(*source != target.index() && source % disks == target.index() % disks);
            after[*source] -= 1;
            after[target.index()] += 1;
        }
        assert_eq!(plan_for(&after), []);
        (moves.len(), after)
    }

    #[test]
    fn packing_uses_the_least_loaded_shard_of_each_disk() {
        assert_eq!(arrange(Layout::Packed, &[2, 2, 1, 1], &[6, 0, 0, 0], 1), (4, vec![0, 6, 0, 0]));
        assert_eq!(arrange(Layout::Packed, &[2, 2, 1, 1], &[6, 0, 0, 0], 2), (3, vec![0, 3, 3, 0]));
        assert_eq!(arrange(Layout::Packed, &[25; 4], &[0; 4], 1), (50, vec![50, 50, 0, 0]));
    }

    #[test]
    fn packed_topic_stays_on_a_crowded_shard() {
        assert_eq!(arrange(Layout::Packed, &[6, 0], &[100, 0], 1), (0, vec![6, 0]));
    }

    #[test]
    fn spreading_moves_as_few_replicas_as_possible() {
        assert_eq!(arrange(Layout::Spread, &[0, 6, 0, 0], &[3, 9, 0, 1], 1), (4, vec![1, 2, 2, 1]));
        assert_eq!(arrange(Layout::Spread, &[2, 0, 0, 0], &[9, 5, 0, 1], 1), (1, vec![1, 0, 1, 0]));
        assert_eq!(arrange(Layout::Spread, &[4, 0, 0, 0], &[0; 4], 2), (2, vec![2, 0, 2, 0]));
    }
}
