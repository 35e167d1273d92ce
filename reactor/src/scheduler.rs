//! The fair scheduler for runnable [`Priority::Latency`](crate::Priority) tasks.
//!
//! Each task belongs to a [`SchedulingGroup`]: the system group, or a client identified by two small indexes
//! for its address and its name. The scheduler is a hierarchy of round-robin queues:
//!
//! 1. System tasks and client tasks alternate in slices of [`SCHEDULER_TIME_SLICE`].
//! 2. Client addresses rotate after each poll.
//! 3. The client names of one address rotate.
//! 4. The tasks of one name run in the order in which they were woken.
//!
//! A client with a single task therefore waits for one poll of every other address, regardless of their load.
//! System tasks wait at most for the current poll and the rest of the time slice. They do not run
//! immediately, so that one commit can batch the requests of several clients.
//!
//! A task that holds a resource that other clients wait for takes a [`PriorityBoost`](crate::PriorityBoost).
//! Otherwise they would wait behind its client's whole queue. Within an address, boosted tasks alternate with
//! all other tasks. The address gets no extra polls for them, so a boost cannot increase its CPU share.
//!
//! All queues are linked lists threaded through the task, client and address tables. Waking a task does not
//! allocate, and a client has a table entry only while it has tasks.

use std::collections::BTreeMap;

use crate::limits::SCHEDULER_TIME_SLICE;
use crate::time::Instant;

/// The unit of fair scheduling: the system itself, or one client.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct SchedulingGroup {
    address: u16,
    name: u16,
}

impl SchedulingGroup {
    /// The group of the tasks that work for the process itself rather than for a client.
    pub const SYSTEM: Self = Self { address: 0, name: 0 };

    /// Returns the group of the client with the given address index and name index. Both index into tables,
    /// so they should be small.
    pub const fn for_client(address: u16, name: u16) -> Self {
        Self { address, name }
    }

    /// Returns the address index and the name index. Both are 0 for the system group.
    pub const fn client(self) -> (u16, u16) {
        (self.address, self.name)
    }
}

/// The run queues and scheduling groups of one reactor's latency tasks.
pub(crate) struct Scheduler {
    system: List,
    addresses: List,
    /// The run queues of each address, by address index.
    address_queues: Vec<AddressQueues>,
    clients: Vec<Client>,
    /// The index of each group in `clients`. `free` lists the unused indexes.
    index_by_group: BTreeMap<SchedulingGroup, u32>,
    free: Vec<u32>,
    slice_owner: SliceOwner,
    /// When the current time slice ends.
    slice_end: Instant,
    next_task: Vec<u32>,
    next_client: Vec<u32>,
    next_address: Vec<u32>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SliceOwner {
    System,
    Clients,
}

#[derive(Clone, Copy)]
struct AddressQueues {
    /// Runnable boosted tasks.
    boosted: List,
    /// Clients with runnable tasks that are not boosted.
    clients: List,
    /// Whether the last poll at this address went to a boosted task.
    served_boosted: bool,
}

impl AddressQueues {
    const IDLE: Self = Self { boosted: List::EMPTY, clients: List::EMPTY, served_boosted: false };

    fn is_idle(&self) -> bool {
        self.boosted.is_empty() && self.clients.is_empty()
    }
}

/// Selects the queue in which a runnable client task waits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum QueueClass {
    /// The queue of the task's own client.
    Normal,
    /// The queue of boosted tasks at the client's address.
    Boosted,
}

struct Client {
    group: SchedulingGroup,
    /// The client's runnable tasks.
    runnable: List,
    /// The number of live tasks in the group.
    tasks: usize,
}

/// The index of the system group, which always exists.
pub(crate) const SYSTEM_INDEX: u32 = 0;

impl Scheduler {
    pub(crate) fn new() -> Self {
        let system_group = Client { group: SchedulingGroup::SYSTEM, runnable: List::EMPTY, tasks: 1 };
        Self {
            system: List::EMPTY,
            addresses: List::EMPTY,
            address_queues: Vec::new(),
            clients: vec![system_group],
            index_by_group: BTreeMap::from([(SchedulingGroup::SYSTEM, SYSTEM_INDEX)]),
            free: Vec::new(),
            slice_owner: SliceOwner::System,
            slice_end: Instant::from_ns(0),
            next_task: Vec::new(),
            next_client: vec![END],
            next_address: Vec::new(),
        }
    }

    /// Adds a task to `group`. Returns the group's index, which is valid until the matching
    /// [`remove_member`](Self::remove_member).
    pub(crate) fn add_member(&mut self, group: SchedulingGroup) -> u32 {
        let index = self.index_by_group.get(&group).copied().unwrap_or_else(|| self.insert_group(group));
        self.add_member_at(index);
        index
    }

    /// Adds a task to the non-empty group at `index`.
    pub(crate) fn add_member_at(&mut self, index: u32) {
        self.clients[index as usize].tasks += 1;
    }

    fn insert_group(&mut self, group: SchedulingGroup) -> u32 {
        let address = group.address as usize;
        if self.address_queues.len() <= address {
            self.address_queues.resize(address + 1, AddressQueues::IDLE);
            self.next_address.resize(address + 1, END);
        }
        let client = Client { group, runnable: List::EMPTY, tasks: 0 };
        let index = if let Some(index) = self.free.pop() {
            self.clients[index as usize] = client;
            index
        } else {
            self.clients.push(client);
            self.next_client.push(END);
            self.clients.len() as u32 - 1
        };
        self.index_by_group.insert(group, index);
        index
    }

    /// Removes a task from the group at `index`, because the task ended or changed groups.
    pub(crate) fn remove_member(&mut self, index: u32) {
        self.clients[index as usize].tasks -= 1;
        self.remove_if_idle(index);
    }

    pub(crate) fn group(&self, index: u32) -> SchedulingGroup {
        self.clients[index as usize].group
    }

    /// Queues the task in slot `task`, which must not be queued already.
    pub(crate) fn push(&mut self, index: u32, class: QueueClass, task: u32) {
        if self.next_task.len() <= task as usize {
            self.next_task.resize(task as usize + 1, END);
        }
        if index == SYSTEM_INDEX {
            return self.system.push(&mut self.next_task, task);
        }
        let client = &mut self.clients[index as usize];
        let address_index = client.group.address;
        let address = &mut self.address_queues[address_index as usize];
        let was_idle = address.is_idle();
        if class == QueueClass::Boosted {
            address.boosted.push(&mut self.next_task, task);
        } else {
            if client.runnable.is_empty() {
                address.clients.push(&mut self.next_client, index);
            }
            client.runnable.push(&mut self.next_task, task);
        }
        if was_idle {
            self.addresses.push(&mut self.next_address, address_index.into());
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.system.is_empty() && self.addresses.is_empty()
    }

    /// Dequeues the next task to poll.
    pub(crate) fn dequeue(&mut self, now: Instant) -> Option<u32> {
        let (system_ready, clients_ready) = (!self.system.is_empty(), !self.addresses.is_empty());
        let (current_ready, other_ready, other) = match self.slice_owner {
            SliceOwner::System => (system_ready, clients_ready, SliceOwner::Clients),
            SliceOwner::Clients => (clients_ready, system_ready, SliceOwner::System),
        };
        if now >= self.slice_end || !current_ready {
            if other_ready {
                self.slice_owner = other;
            }
            self.slice_end = now + SCHEDULER_TIME_SLICE;
        }
        match self.slice_owner {
            SliceOwner::System => self.system.pop(&self.next_task),
            SliceOwner::Clients => self.pop_client_task(),
        }
    }

    fn pop_client_task(&mut self) -> Option<u32> {
        let address_index = self.addresses.pop(&self.next_address)?;
        let address = &mut self.address_queues[address_index as usize];
        address.served_boosted =
            !address.boosted.is_empty() && (address.clients.is_empty() || !address.served_boosted);
        let task = if address.served_boosted {
            address.boosted.pop(&self.next_task)
        } else {
            self.pop_unboosted_task(address_index)
        };
        if !self.address_queues[address_index as usize].is_idle() {
            self.addresses.push(&mut self.next_address, address_index);
        }
        task
    }

    fn pop_unboosted_task(&mut self, address: u32) -> Option<u32> {
        let clients = &mut self.address_queues[address as usize].clients;
        let index = clients.pop(&self.next_client)?;
        let runnable = &mut self.clients[index as usize].runnable;
        let task = runnable.pop(&self.next_task);
        if runnable.is_empty() {
            self.remove_if_idle(index);
        } else {
            clients.push(&mut self.next_client, index);
        }
        task
    }

    /// Frees the entry of a client that has no tasks and an empty queue. A task that has ended may still be
    /// queued.
    fn remove_if_idle(&mut self, index: u32) {
        let client = &self.clients[index as usize];
        if client.tasks == 0 && client.runnable.is_empty() {
            self.index_by_group.remove(&client.group);
            self.free.push(index);
        }
    }
}

const END: u32 = u32::MAX;

/// A FIFO queue of indexes. The `next` links are stored in a table that several lists can share.
#[derive(Clone, Copy)]
struct List {
    first: u32,
    last: u32,
}

impl List {
    const EMPTY: Self = Self { first: END, last: END };

    fn is_empty(self) -> bool {
        self.first == END
    }

    fn push(&mut self, next: &mut [u32], item: u32) {
        next[item as usize] = END;
        if self.is_empty() {
            self.first = item;
        } else {
            next[self.last as usize] = item;
        }
        self.last = item;
    }

    fn pop(&mut self, next: &[u32]) -> Option<u32> {
        let first = self.first;
        if first == END {
            return None;
        }
        self.first = next[first as usize];
        Some(first)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet, VecDeque};
    use std::time::Duration;

    use fastrand::Rng;

    use super::*;

    /// Checks round-robin fairness: while one ID is waiting, no other ID is served twice.
    #[derive(Default)]
    struct FairnessChecker(BTreeMap<u16, BTreeSet<u16>>);

    impl FairnessChecker {
        fn enqueued(&mut self, id: u16) {
            self.0.entry(id).or_default();
        }

        fn served(&mut self, id: u16, still_waiting: bool) {
            self.0.remove(&id);
            for (other, before) in &mut self.0 {
                assert!(before.insert(id), "{id} was served twice while {other} was waiting");
            }
            if still_waiting {
                self.enqueued(id);
            }
        }
    }

    /// Returns the key of the queue that a task waits in. The boosted tasks of an address share one queue,
    /// under an otherwise unused name.
    fn queue_key_of(group: SchedulingGroup, class: QueueClass) -> SchedulingGroup {
        let uses_own_queue = group == SchedulingGroup::SYSTEM || class == QueueClass::Normal;
        if uses_own_queue { group } else { SchedulingGroup { name: u16::MAX, ..group } }
    }

    #[test]
    fn addresses_and_names_are_round_robin_and_tasks_are_fifo() {
        for seed in 1..200 {
            let mut rng = Rng::with_seed(seed);
            let mut scheduler = Scheduler::new();
            let mut tasks: Vec<u32> = Vec::new();
            let mut queue_keys = [SchedulingGroup::SYSTEM; 40];
            let mut free: Vec<u32> = (0..40).collect();
            let (mut addresses, mut names) =
                (FairnessChecker::default(), BTreeMap::<u16, FairnessChecker>::new());
            // Checks that boosted and other tasks alternate at each address.
            let mut sides = BTreeMap::<u16, FairnessChecker>::new();
            let mut woken: BTreeMap<SchedulingGroup, VecDeque<u32>> = BTreeMap::new();
            for _ in 0..40 {
                let group = SchedulingGroup::for_client(rng.u16(..4), rng.u16(..3));
                tasks.push(scheduler.add_member(group));
            }
            let mut now = Instant::from_ns(0);
            for _ in 0..2000 {
                if rng.usize(..2) == 0 && !free.is_empty() {
                    let task = free.swap_remove(rng.usize(..free.len()));
                    let class = if rng.usize(..3) == 0 { QueueClass::Boosted } else { QueueClass::Normal };
                    scheduler.push(tasks[task as usize], class, task);
                    let queue_key = queue_key_of(scheduler.group(tasks[task as usize]), class);
                    queue_keys[task as usize] = queue_key;
                    woken.entry(queue_key).or_default().push_back(task);
                    if queue_key != SchedulingGroup::SYSTEM {
                        addresses.enqueued(queue_key.address);
                        let is_boosted = queue_key.name == u16::MAX;
                        sides.entry(queue_key.address).or_default().enqueued(is_boosted.into());
                        if !is_boosted {
                            names.entry(queue_key.address).or_default().enqueued(queue_key.name);
                        }
                    }
                    continue;
                }
                now = now + Duration::from_micros(rng.u64(..30));
                let Some(task) = scheduler.dequeue(now) else {
                    assert!(scheduler.is_empty() && free.len() == tasks.len());
                    continue;
                };
                let queue_key = queue_keys[task as usize];
                let queue = woken.get_mut(&queue_key).unwrap();
                assert_eq!(queue.pop_front(), Some(task));
                let still_waiting = !queue.is_empty();
                if queue_key != SchedulingGroup::SYSTEM {
                    let mut same_address = woken.iter().filter(|(other, queue)| {
                        **other != SchedulingGroup::SYSTEM
                            && other.address == queue_key.address
                            && !queue.is_empty()
                    });
                    addresses.served(queue_key.address, same_address.clone().next().is_some());
                    let is_boosted = queue_key.name == u16::MAX;
                    let side_waits = same_address.any(|(other, _)| (other.name == u16::MAX) == is_boosted);
                    sides.get_mut(&queue_key.address).unwrap().served(is_boosted.into(), side_waits);
                    if !is_boosted {
                        names.get_mut(&queue_key.address).unwrap().served(queue_key.name, still_waiting);
                    }
                }
                free.push(task);
            }
        }
    }

    #[test]
    fn system_and_client_tasks_alternate_by_time_slice() {
        let mut scheduler = Scheduler::new();
        let client = scheduler.add_member(SchedulingGroup::for_client(1, 1));
        (0..100).for_each(|task| scheduler.push(client, QueueClass::Normal, task));
        (100..200).for_each(|task| scheduler.push(SYSTEM_INDEX, QueueClass::Normal, task));
        let mut now = Instant::from_ns(0);
        // Long polls alternate one by one. Short polls run until the time slice is full.
        for (poll, max_run) in [(SCHEDULER_TIME_SLICE, 1), (SCHEDULER_TIME_SLICE / 4, 4)] {
            let mut run = (None, 0);
            for _ in 0..40 {
                let is_system = scheduler.dequeue(now).unwrap() >= 100;
                run = if run.0 == Some(is_system) { (run.0, run.1 + 1) } else { (Some(is_system), 1) };
                assert!(run.1 <= max_run, "{run:?}");
                now = now + poll;
            }
        }
    }

    #[test]
    fn idle_client_entry_is_freed() {
        let mut scheduler = Scheduler::new();
        for name in 0..1000 {
            let index = scheduler.add_member(SchedulingGroup::for_client(1, name));
            scheduler.push(index, QueueClass::Normal, 7);
            scheduler.remove_member(index); // while the task is still queued
            assert_eq!(scheduler.dequeue(Instant::from_ns(0)), Some(7));
        }
        assert_eq!((scheduler.clients.len(), scheduler.index_by_group.len()), (2, 1));
    }
}
