//! Tests of the task assignor.

use std::collections::BTreeSet;

use fastrand::Rng;
use futures_util::FutureExt as _;

use crate::group::consumer::streams::assignor::{TaskSpec, assign};
use crate::tests::consumers::harness::NoYield;

fn new_tasks(stateful: i32, stateless: i32) -> Vec<TaskSpec> {
    let of_kind = |count, is_stateful| {
        (0..count).map(move |partition| TaskSpec { partition, is_stateful, ..Default::default() })
    };
    of_kind(stateful, true).chain(of_kind(stateless, false)).collect()
}

/// Runs the assignor again, with its last output as the previous assignment. Members beyond `process_of` have left.
fn reassign(tasks: &mut [TaskSpec], process_of: &[usize], standby_replicas: usize) {
    for task in &mut *tasks {
        let owners = std::mem::take(&mut task.owners);
        task.previous_active = owners.first().copied().filter(|member| *member < process_of.len());
        task.with_state = owners.into_iter().skip(1).filter(|member| *member < process_of.len()).collect();
    }
    assign(tasks, process_of, standby_replicas, &mut NoYield).now_or_never().unwrap();
}

fn moved(tasks: &[TaskSpec]) -> usize {
    tasks.iter().filter(|task| task.previous_active.is_some_and(|member| member != task.owners[0])).count()
}

#[test]
fn assignments_are_balanced_sticky_and_separate_copies() {
    for seed in 0..300 {
        println!("seed {seed}");
        let mut rng = Rng::with_seed(seed);
        let (mut tasks, mut process_of) = (new_tasks(rng.i32(0..30), rng.i32(0..30)), Vec::new());
        for _ in 0..6 {
            process_of.truncate(rng.usize(..8));
            process_of.extend((0..rng.usize(1..4)).map(|_| rng.usize(..4)));
            let standby_replicas = rng.usize(..3);
            reassign(&mut tasks, &process_of, standby_replicas);
            let copies = (1 + standby_replicas).min(BTreeSet::from_iter(&process_of).len());
            for task in &tasks {
                let processes: BTreeSet<_> = task.owners.iter().map(|member| process_of[*member]).collect();
                assert_eq!(
                    [task.owners.len(), processes.len()],
                    [if task.is_stateful { copies } else { 1 }; 2]
                );
            }
            for includes_stateless in [false, true] {
                let mut loads = vec![0; process_of.len()];
                for task in tasks.iter().filter(|task| task.is_stateful || includes_stateless) {
                    loads[task.owners[0]] += 1;
                }
                assert!(loads.iter().max().unwrap() - loads.iter().min().unwrap() <= 1, "{loads:?}");
            }
            reassign(&mut tasks, &process_of, standby_replicas);
            assert_eq!(moved(&tasks), 0);
        }
    }
}

#[test]
fn new_member_takes_only_its_share() {
    let mut tasks = new_tasks(12, 12);
    reassign(&mut tasks, &[0, 1, 2], 1);
    reassign(&mut tasks, &[0, 1, 2, 3], 1);
    assert_eq!(moved(&tasks), 6);
}

#[test]
fn standbys_take_over_from_a_lost_member() {
    let mut tasks = new_tasks(12, 0);
    reassign(&mut tasks, &[0, 1, 2], 1);
    reassign(&mut tasks, &[0, 1], 1);
    let orphans: Vec<_> = tasks.iter().filter(|task| task.previous_active.is_none()).collect();
    assert_eq!((orphans.len(), moved(&tasks)), (4, 0));
    assert!(orphans.iter().all(|task| task.with_state == [task.owners[0]]), "{orphans:?}");
}
