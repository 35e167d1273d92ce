//! The sticky task assignor.
//!
//! It guarantees, in order of precedence:
//!
//! 1. No process gets two copies of a task. A stateful task gets as many of its standby replicas as that
//!    allows.
//! 2. The numbers of active tasks of any two members differ by at most one, as do their numbers of stateful
//!    active tasks.
//! 3. A task stays with its previous owner, or else moves to a process that already has its state.
//!
//! Members, processes and tasks are identified by index.

use std::collections::BTreeSet;

use wire::kafka::message::Pacer;

use crate::group::assignor::consume_budget;

/// The name of the assignor. Kafka's assignor has the same name.
pub(crate) const NAME: &str = "sticky";

/// The input of the assignor for one task, and its output.
#[derive(Clone, Debug, Default)]
pub(crate) struct TaskSpec {
    pub(crate) partition: i32,
    pub(crate) is_stateful: bool,
    /// The member that had the active task in the previous assignment.
    pub(crate) previous_active: Option<usize>,
    /// Other members that have the task's state, best first.
    pub(crate) with_state: Vec<usize>,
    /// Output: the member that runs the active task, followed by those that run its standby replicas.
    pub(crate) owners: Vec<usize>,
}

/// The number of tasks that each member has been given so far.
struct Loads<'a> {
    process_of: &'a [usize],
    by_member: Vec<usize>,
    /// `(load, member)` for each member.
    ascending: BTreeSet<(usize, usize)>,
    /// The load that every member may reach.
    quota: usize,
    /// How many more members may exceed `quota` by one.
    extra: usize,
}

/// Fills in the owners of `tasks`. `process_of` holds the process of each member.
///
/// Ties go to the first member, so adjacent members should belong to different processes. The tasks of a
/// subtopology should be adjacent, which spreads them over the members.
pub(crate) async fn assign(
    tasks: &mut [TaskSpec],
    process_of: &[usize],
    standby_replicas: usize,
    budget: &mut impl Pacer,
) {
    if process_of.is_empty() {
        return;
    }
    let mut loads = Loads::new(process_of);
    let (mut stateful, mut stateless): (Vec<_>, Vec<_>) = tasks.iter_mut().partition(|task| task.is_stateful);
    let mut total = 0;
    for tasks in [&mut stateful, &mut stateless] {
        total += tasks.len();
        loads.set_total(total);
        place_copies(tasks, 1, &mut loads, budget).await;
    }
    let standby_replicas = standby_replicas.min(process_of.iter().collect::<BTreeSet<_>>().len() - 1);
    loads.set_total(total + stateful.len() * standby_replicas);
    place_copies(&mut stateful, 1 + standby_replicas, &mut loads, budget).await;
}

/// Adds owners to each task until it has `copies`.
async fn place_copies(
    tasks: &mut [&mut TaskSpec],
    copies: usize,
    loads: &mut Loads<'_>,
    budget: &mut impl Pacer,
) {
    // In this order, a member that is above its quota gives up some tasks of each subtopology instead of all
    // tasks of the last ones.
    let mut by_partition: Vec<usize> = (0..tasks.len()).collect();
    by_partition.sort_by_key(|index| tasks[*index].partition);
    for includes_replicas in [false, true] {
        for &index in &by_partition {
            let TaskSpec { previous_active, with_state, owners, .. } = &mut *tasks[index];
            consume_budget(budget, 2 + with_state.len()).await;
            for &member in previous_active.iter().chain(with_state.iter().filter(|_| includes_replicas)) {
                if owners.len() < copies && loads.has_room(member) && !loads.shares_process(member, owners) {
                    loads.add(member, owners);
                }
            }
        }
    }
    for task in tasks {
        while task.owners.len() < copies {
            let mut members = loads.ascending.iter().map(|(_, member)| *member).enumerate();
            let Some((skipped, member)) =
                members.find(|(_, member)| !loads.shares_process(*member, &task.owners))
            else {
                unreachable!("a task has more copies than there are processes")
            };
            loads.add(member, &mut task.owners);
            consume_budget(budget, 2 + skipped).await;
        }
    }
}

impl<'a> Loads<'a> {
    fn new(process_of: &'a [usize]) -> Self {
        let ascending = (0..process_of.len()).map(|member| (0, member)).collect();
        Self { process_of, by_member: vec![0; process_of.len()], ascending, quota: 0, extra: 0 }
    }

    /// Sets the quota so that `total` tasks, including those placed so far, are spread evenly.
    fn set_total(&mut self, total: usize) {
        self.quota = total / self.by_member.len();
        let above_quota = self.by_member.iter().filter(|load| **load > self.quota).count();
        self.extra = (total % self.by_member.len()).saturating_sub(above_quota);
    }

    fn has_room(&self, member: usize) -> bool {
        self.by_member[member] < self.quota + usize::from(self.extra > 0)
    }

    fn shares_process(&self, member: usize, owners: &[usize]) -> bool {
        owners.iter().any(|owner| self.process_of[*owner] == self.process_of[member])
    }

    fn add(&mut self, member: usize, owners: &mut Vec<usize>) {
        let load = self.by_member[member];
        self.extra = self.extra.saturating_sub(usize::from(load == self.quota));
        self.ascending.remove(&(load, member));
        self.ascending.insert((load + 1, member));
        self.by_member[member] += 1;
        owners.push(member);
    }
}
