//! Task storage, the two run queues, and the handle for awaiting a task.
//!
//! The [`scheduler`] orders the tasks of [`Priority::Latency`].

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::Future;
use std::marker::PhantomData;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use crate::executor;
use crate::limits::TASKS_MAX;
use crate::resource::CpuMeter;
use crate::scheduler::{self, QueueClass, Scheduler, SchedulingGroup};
use crate::time::{self, Instant};
use crate::wake::{TaskId, WakeState};

/// Selects the run queue of a task.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Priority {
    /// Request handling and the work that requests wait for. Runs first in each loop iteration.
    Latency,
    /// Work that can wait, such as writeback, retention and recovery. It runs after latency tasks but is
    /// never starved.
    Background,
}

pub(crate) type Body = Pin<Box<dyn Future<Output = ()>>>;

#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
struct Slot {
    generation: u32,
    queued: bool,
    cancelled: bool,
    /// See [`Task::for_connection`].
    is_for_connection: bool,
    priority: Priority,
    /// The scheduler's index of the task's group.
    group_index: u32,
    /// The number of active priority boosts.
    boosts: u32,
    cpu_meter: Option<CpuMeter>,
    name: &'static str,
    /// The task's future. `None` while it is being polled, and when the slot is free.
    body: Option<Body>,
    live: bool,
}

/// The task table and run queues of one reactor.
pub(crate) struct Tasks {
    shared: &'static WakeState,
    slots: Vec<Slot>,
    /// Free slots. The slot of a task that ended while queued is added only once it is dequeued.
    free: Vec<u32>,
    latency: Scheduler,
    background: VecDeque<u32>,
    /// The slot of the task that is being polled.
    running: Option<u32>,
    /// The thread CPU time up to which the running task has been metered. `None` if it has no meter.
    metered_until: Option<Duration>,
    live: usize,
}

/// A task that has been taken out of its slot to be polled.
pub(crate) struct RunningTask {
    pub(crate) id: TaskId,
    pub(crate) name: &'static str,
    pub(crate) is_for_connection: bool,
    pub(crate) body: Body,
}

impl Tasks {
    pub(crate) fn new(shared: &'static WakeState) -> Self {
        Self {
            shared,
            slots: Vec::new(),
            free: Vec::new(),
            latency: Scheduler::new(),
            background: VecDeque::new(),
            running: None,
            metered_until: None,
            live: 0,
        }
    }

    pub(crate) fn live(&self) -> usize {
        self.live
    }

    /// Stores a task and queues its first poll.
    ///
    /// Without an explicit `group`, the task inherits that of the running task. If `is_boosted` is set, it is
    /// boosted for its whole lifetime.
    pub(crate) fn insert(
        &mut self,
        group: Option<SchedulingGroup>,
        is_boosted: bool,
        priority: Priority,
        name: &'static str,
        body: Body,
    ) -> TaskId {
        let group_index = if let Some(group_index) = group {
            self.latency.add_member(group_index)
        } else {
            let inherited = self.current_group_index();
            self.latency.add_member_at(inherited);
            inherited
        };
        let slot = self.free.pop().unwrap_or_else(|| {
            assert!(self.slots.len() < TASKS_MAX, "more than {TASKS_MAX} tasks on one reactor");
            let generation = self.shared.prepare_cell(self.slots.len() as u32);
            self.slots.push(Slot {
                generation,
                queued: false,
                cancelled: false,
                is_for_connection: false,
                priority,
                group_index,
                boosts: 0,
                cpu_meter: None,
                name,
                body: None,
                live: false,
            });
            self.slots.len() as u32 - 1
        });
        let entry = &mut self.slots[slot as usize];
        let id = TaskId { slot, generation: entry.generation };
        *entry = Slot {
            generation: id.generation,
            queued: false,
            cancelled: false,
            is_for_connection: false,
            priority,
            group_index,
            boosts: is_boosted.into(),
            cpu_meter: None,
            name,
            body: Some(body),
            live: true,
        };
        self.live += 1;
        self.shared.set_generation(slot, id.generation);
        self.wake(id);
        id
    }

    /// Queues a task, unless it is already queued or has ended.
    pub(crate) fn wake(&mut self, id: TaskId) {
        let Some(slot) = self.slots.get_mut(id.slot as usize) else { return };
        if !slot.live || slot.generation != id.generation || slot.queued {
            return;
        }
        slot.queued = true;
        match slot.priority {
            Priority::Latency => {
                let class = if slot.boosts > 0 { QueueClass::Boosted } else { QueueClass::Normal };
                self.latency.push(slot.group_index, class, id.slot);
            }
            Priority::Background => self.background.push_back(id.slot),
        }
    }

    pub(crate) fn has_queued(&self, priority: Priority) -> bool {
        match priority {
            Priority::Latency => !self.latency.is_empty(),
            Priority::Background => !self.background.is_empty(),
        }
    }

    /// Dequeues the next task of `priority` and takes it out of its slot.
    pub(crate) fn take_queued(&mut self, priority: Priority, now: Instant) -> Option<RunningTask> {
        loop {
            let index = match priority {
                Priority::Latency => self.latency.dequeue(now),
                Priority::Background => self.background.pop_front(),
            }?;
            let slot = &mut self.slots[index as usize];
            slot.queued = false;
            if !slot.live {
                self.free.push(index);
            } else if let Some(body) = slot.body.take() {
                self.running = Some(index);
                self.metered_until = slot.cpu_meter.is_some().then(time::thread_cpu);
                let id = TaskId { slot: index, generation: slot.generation };
                return Some(RunningTask {
                    id,
                    name: slot.name,
                    is_for_connection: slot.is_for_connection,
                    body,
                });
            }
        }
    }

    /// Returns the group index of the running task, or that of the system group if no task is running.
    fn current_group_index(&self) -> u32 {
        self.running.map_or(scheduler::SYSTEM_INDEX, |slot| self.slots[slot as usize].group_index)
    }

    /// Returns the scheduling group of the running task.
    pub(crate) fn current_group(&self) -> SchedulingGroup {
        self.latency.group(self.current_group_index())
    }

    /// Moves the running task to `group`.
    pub(crate) fn set_group(&mut self, group: SchedulingGroup) {
        let Some(running) = self.running else { return };
        let old_index = self.current_group_index();
        if self.latency.group(old_index) != group {
            self.slots[running as usize].group_index = self.latency.add_member(group);
            self.latency.remove_member(old_index);
        }
    }

    /// Returns the CPU meter of the running task.
    pub(crate) fn cpu_meter(&self) -> Option<&CpuMeter> {
        self.slots[self.running? as usize].cpu_meter.as_ref()
    }

    /// Replaces the CPU meter of the running task.
    pub(crate) fn set_cpu_meter(&mut self, meter: Option<CpuMeter>) {
        let Some(running) = self.running else { return };
        self.flush_cpu_meter();
        self.metered_until = meter.is_some().then(|| self.metered_until.unwrap_or_else(time::thread_cpu));
        self.slots[running as usize].cpu_meter = meter;
    }

    /// Adds the CPU time of the current poll so far to the running task's meter, if it has one.
    #[inline]
    pub(crate) fn flush_cpu_meter(&mut self) {
        if let Some(since) = self.metered_until
            && let Some(meter) = self.cpu_meter()
        {
            let now = time::thread_cpu();
            meter.add(now.saturating_sub(since));
            self.metered_until = Some(now);
        }
    }

    /// Boosts the running task until the matching [`remove_boost`](Self::remove_boost). Returns `None` if no
    /// task is running.
    fn add_boost(&mut self) -> Option<TaskId> {
        let running = self.running?;
        let slot = &mut self.slots[running as usize];
        slot.boosts += 1;
        Some(TaskId { slot: running, generation: slot.generation })
    }

    fn remove_boost(&mut self, id: TaskId) {
        let slot = &mut self.slots[id.slot as usize];
        if slot.live && slot.generation == id.generation {
            slot.boosts -= 1;
        }
    }

    /// Returns a pending task to its slot. If it was canceled during the poll, returns its future for the
    /// caller to drop.
    pub(crate) fn put_back(&mut self, running: RunningTask) -> Option<Body> {
        let slot = &mut self.slots[running.id.slot as usize];
        if slot.cancelled {
            self.remove(running.id);
            return Some(running.body);
        }
        slot.body = Some(running.body);
        self.running = None;
        None
    }

    /// Frees the slot of a task. Returns its future for the caller to drop, unless it is being polled.
    pub(crate) fn remove(&mut self, id: TaskId) -> Option<Body> {
        let slot = self.slots.get_mut(id.slot as usize)?;
        if !slot.live || slot.generation != id.generation {
            return None;
        }
        slot.live = false;
        slot.cpu_meter = None;
        slot.generation = id.next_generation();
        self.shared.set_generation(id.slot, slot.generation);
        let body = slot.body.take();
        if !slot.queued {
            self.free.push(id.slot);
        }
        self.latency.remove_member(slot.group_index);
        if self.running == Some(id.slot) {
            self.running = None;
        }
        self.live -= 1;
        body
    }

    /// Cancels a task and returns its future for the caller to drop. A task that is being polled is dropped
    /// after the poll instead.
    pub(crate) fn cancel(&mut self, id: TaskId) -> Option<Body> {
        let slot = self.slots.get_mut(id.slot as usize)?;
        if !slot.live || slot.generation != id.generation {
            return None;
        }
        if slot.body.is_none() {
            slot.cancelled = true;
            return None;
        }
        self.remove(id)
    }

    /// Removes any live task and returns its future, for shutting down one task at a time. The search starts
    /// at slot `from` and wraps around.
    pub(crate) fn take_any(&mut self, from: &mut usize) -> Option<Body> {
        while self.live > 0 {
            let rest = self.slots.iter().skip(*from).position(|slot| slot.live);
            let Some(index) = rest.map(|offset| *from + offset) else {
                *from = 0;
                continue;
            };
            *from = index + 1;
            let id = TaskId { slot: index as u32, generation: self.slots[index].generation };
            if let Some(body) = self.remove(id) {
                return Some(body);
            }
        }
        None
    }
}

struct JoinState<T> {
    output: RefCell<Option<T>>,
    waiter: RefCell<Option<Waker>>,
    /// Whether the future has been dropped, after completing or being canceled.
    ended: Cell<bool>,
}

/// Marks a task as finished and wakes its waiter when the future is dropped for any reason.
struct FinishGuard<T>(Rc<JoinState<T>>);

impl<T> Drop for FinishGuard<T> {
    fn drop(&mut self) {
        self.0.ended.set(true);
        let waiter = self.0.waiter.borrow_mut().take();
        if let Some(waiter) = waiter {
            waiter.wake();
        }
    }
}

/// A task's future together with its completion guard. An async block would store the future twice, once as a
/// capture and once where it is polled.
struct TaskFuture<F: Future> {
    future: F,
    finish_guard: FinishGuard<F::Output>,
}

impl<F: Future> Future for TaskFuture<F> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        // SAFETY: The future is never moved out.
        let this = unsafe { self.get_unchecked_mut() };
        // SAFETY: The future is structurally pinned, and `TaskFuture` has no `Drop` impl.
        let future = unsafe { Pin::new_unchecked(&mut this.future) };
        future.poll(context).map(|output| *this.finish_guard.0.output.borrow_mut() = Some(output))
    }
}

/// A handle to a spawned task. Awaiting it returns the task's output, and dropping it detaches the task.
///
/// Awaiting a canceled task never completes.
#[must_use = "the task keeps running if this is dropped; call `.detach()` to make that explicit"]
pub struct Task<T> {
    id: TaskId,
    join: Rc<JoinState<T>>,
}

impl<T> Task<T> {
    /// Marks a task that was just spawned as serving a connection, so that its time is reported separately in
    /// [`ThreadTimes`](crate::ThreadTimes). The tasks that it spawns do not inherit the mark.
    pub fn for_connection(self) -> Self {
        executor::with(|reactor| {
            reactor.tasks().borrow_mut().slots[self.id.slot as usize].is_for_connection = true;
        });
        self
    }

    /// Detaches the task, which keeps running in the background.
    pub fn detach(self) {}

    /// Cancels the task. Its future is dropped now, or after the current poll if it is running. In-flight
    /// operations keep their buffers until they complete.
    pub fn cancel(self) {
        // The slot of a finished task may have been reused by a task whose generation wrapped around to the
        // same value.
        if !self.is_finished() {
            executor::with(|reactor| reactor.cancel(self.id));
        }
    }

    /// Returns `true` if the task has completed or was canceled.
    pub fn is_finished(&self) -> bool {
        self.join.ended.get()
    }

    pub(crate) fn take_output(&self) -> Option<T> {
        self.join.output.borrow_mut().take()
    }
}

impl<T> Future for Task<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        if let Some(output) = self.take_output() {
            return Poll::Ready(output);
        }
        let mut waiter = self.join.waiter.borrow_mut();
        if !waiter.as_ref().is_some_and(|waiter| waiter.will_wake(context.waker())) {
            *waiter = Some(context.waker().clone());
        }
        Poll::Pending
    }
}

/// Spawns a task on the current reactor. It is first polled in this or the next loop iteration, never inside
/// this call.
///
/// The task inherits the [`SchedulingGroup`] of the current task. `name` identifies its long polls in
/// [`Stats`](crate::Stats).
///
/// # Panics
/// Panics if called outside a reactor, or if the reactor already has [`TASKS_MAX`] tasks.
pub fn spawn<F>(priority: Priority, name: &'static str, future: F) -> Task<F::Output>
where
    F: Future + 'static,
{
    spawn_inner(None, false, priority, name, future)
}

/// Like [`spawn`], but runs the task in the given [`SchedulingGroup`].
///
/// # Panics
/// Panics under the same conditions as [`spawn`].
pub fn spawn_in_group<F>(
    group: SchedulingGroup,
    priority: Priority,
    name: &'static str,
    future: F,
) -> Task<F::Output>
where
    F: Future + 'static,
{
    spawn_inner(Some(group), false, priority, name, future)
}

/// A task's scheduling group, its [`CpuMeter`], and whether it holds a [`PriorityBoost`]. It can be sent to
/// another reactor.
#[derive(Clone, Debug)]
pub struct SchedulingContext {
    group: SchedulingGroup,
    cpu_meter: Option<CpuMeter>,
    /// Whether the task is boosted because other clients may be waiting on it.
    pub is_boosted: bool,
}

/// Returns the scheduling context of the current task.
///
/// # Panics
/// Panics if called outside a reactor.
pub fn scheduling_context() -> SchedulingContext {
    executor::with(|reactor| {
        let tasks = reactor.tasks().borrow();
        let is_boosted = tasks.running.is_some_and(|slot| tasks.slots[slot as usize].boosts > 0);
        SchedulingContext { group: tasks.current_group(), cpu_meter: tasks.cpu_meter().cloned(), is_boosted }
    })
}

/// Like [`spawn`], but runs the task on behalf of another task that awaits it. The new task inherits the
/// group, boost and CPU meter from `context`.
///
/// # Panics
/// Panics under the same conditions as [`spawn`].
pub fn spawn_with_context<F>(
    context: SchedulingContext,
    priority: Priority,
    name: &'static str,
    future: F,
) -> Task<F::Output>
where
    F: Future + 'static,
{
    let task = spawn_inner(Some(context.group), context.is_boosted, priority, name, future);
    if let Some(meter) = context.cpu_meter {
        executor::with(|reactor| {
            reactor.tasks().borrow_mut().slots[task.id.slot as usize].cpu_meter = Some(meter);
        });
    }
    task
}

/// Returns the scheduling group of the current task.
///
/// # Panics
/// Panics if called outside a reactor.
pub fn scheduling_group() -> SchedulingGroup {
    executor::with(|reactor| reactor.tasks().borrow().current_group())
}

/// Moves the current task to `group`. Tasks that it spawns afterward inherit the group.
///
/// # Panics
/// Panics if called outside a reactor.
pub fn set_scheduling_group(group: SchedulingGroup) {
    executor::with(|reactor| reactor.tasks().borrow_mut().set_group(group));
}

/// A guard that prevents priority inversion while a task holds a resource that other clients wait for, such
/// as a permit.
///
/// The task's own client may have a long run queue. A boosted task bypasses that queue and alternates with
/// all other tasks of the same client address.
///
/// Take the boost before waiting for the resource, so that it already applies when the resource is granted.
#[derive(Debug)]
#[must_use = "the boost ends when this guard is dropped"]
pub struct PriorityBoost {
    task: Option<TaskId>,
    /// The task ID is meaningful only on this thread.
    not_send: PhantomData<Rc<()>>,
}

/// Boosts the current task until the returned [`PriorityBoost`] is dropped. Has no effect outside a task.
pub fn boost_priority() -> PriorityBoost {
    let task = executor::try_with(|reactor| reactor?.tasks().borrow_mut().add_boost());
    PriorityBoost { task, not_send: PhantomData }
}

impl Drop for PriorityBoost {
    fn drop(&mut self) {
        let Some(task) = self.task else { return };
        executor::try_with(|reactor| {
            if let Some(reactor) = reactor {
                reactor.tasks().borrow_mut().remove_boost(task);
            }
        });
    }
}

fn spawn_inner<F>(
    group: Option<SchedulingGroup>,
    is_boosted: bool,
    priority: Priority,
    name: &'static str,
    future: F,
) -> Task<F::Output>
where
    F: Future + 'static,
{
    let join = Rc::new(JoinState {
        output: RefCell::new(None),
        waiter: RefCell::new(None),
        ended: Cell::new(false),
    });
    let body = Box::pin(TaskFuture { future, finish_guard: FinishGuard(join.clone()) });
    let id = executor::with(|reactor| {
        reactor.tasks().borrow_mut().insert(group, is_boosted, priority, name, body)
    });
    Task { id, join }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeMap;

    use fastrand::Rng;

    use super::*;

    #[test]
    fn task_spawned_with_boosted_context_bypasses_client_queue() {
        let test = || async {
            set_scheduling_group(SchedulingGroup::for_client(1, 1));
            let (done, _boost) = (Rc::new(Cell::new(0)), boost_priority());
            for _ in 0..100 {
                let done = done.clone();
                spawn(Priority::Latency, "crowd", async move { done.set(done.get() + 1) }).detach();
            }
            assert!(
                spawn_with_context(
                    scheduling_context(),
                    Priority::Latency,
                    "call",
                    async move { done.get() }
                )
                .await
                    < 3
            );
        };
        crate::Builder::new("test").run(test).unwrap();
    }

    /// A task table and a model of which tasks have a pending wake-up.
    struct ModelTest {
        tasks: Tasks,
        woken: BTreeMap<(u32, u32), bool>,
        /// Every task ever spawned. Finished tasks are included because their wakers may still exist.
        all: Vec<TaskId>,
        /// One entry per active boost.
        boosted: Vec<TaskId>,
        rng: Rng,
    }

    fn key(id: TaskId) -> (u32, u32) {
        (id.slot, id.generation)
    }

    impl ModelTest {
        fn spawn(&mut self) {
            let client = SchedulingGroup::for_client(self.rng.u16(..3), self.rng.u16(..3));
            let group = (self.rng.usize(..2) == 0).then_some(client);
            let priority = if self.rng.usize(..5) == 0 { Priority::Background } else { Priority::Latency };
            let id = self.tasks.insert(group, false, priority, "trial", Box::pin(std::future::pending()));
            assert!(self.woken.insert(key(id), true).is_none(), "task IDs must be unique");
            self.all.push(id);
        }

        fn apply_random_action(&mut self, running: Option<TaskId>) {
            let target = self.rng.usize(..self.all.len());
            let target = self.all[target];
            match self.rng.usize(..12) {
                0 | 1 => self.spawn(),
                2 => {
                    let body = self.tasks.cancel(target);
                    let is_live = self.woken.contains_key(&key(target));
                    assert_eq!(body.is_some(), is_live && running != Some(target));
                    if body.is_some() {
                        self.woken.remove(&key(target));
                    }
                }
                3 => self.tasks.set_group(SchedulingGroup::for_client(self.rng.u16(..3), 1)),
                4 => self.boosted.extend(self.tasks.add_boost()),
                5 if !self.boosted.is_empty() => {
                    let target = self.rng.usize(..self.boosted.len());
                    self.tasks.remove_boost(self.boosted.swap_remove(target));
                }
                _ => {
                    self.tasks.wake(target);
                    if let Some(woken) = self.woken.get_mut(&key(target)) {
                        *woken = true;
                    }
                }
            }
        }

        /// Dequeues one task and applies random actions, as a poll might.
        fn poll(&mut self, priority: Priority, now: Instant) {
            let Some(running) = self.tasks.take_queued(priority, now) else { return };
            let id = running.id;
            let woken = self.woken.insert(key(id), false);
            assert_eq!(woken, Some(true), "task was polled without a wake-up or after it finished");
            for _ in 0..self.rng.usize(..4) {
                self.apply_random_action(Some(id));
            }
            let is_finished = if self.rng.usize(..4) == 0 {
                assert!(self.tasks.remove(id).is_none());
                true
            } else {
                self.tasks.put_back(running).is_some()
            };
            if is_finished {
                self.woken.remove(&key(id));
            }
        }
    }

    #[test]
    fn each_wake_up_causes_exactly_one_poll() {
        let shared = WakeState::acquire().unwrap();
        for seed in 1..100 {
            let (woken, all, boosted) = (BTreeMap::new(), Vec::new(), Vec::new());
            let mut model =
                ModelTest { tasks: Tasks::new(shared), woken, all, boosted, rng: Rng::with_seed(seed) };
            model.spawn();
            let mut now = Instant::from_ns(0);
            for _ in 0..3000 {
                now = now + Duration::from_micros(model.rng.u64(..30));
                match model.rng.usize(..5) {
                    0 => model.apply_random_action(None),
                    1 => model.poll(Priority::Background, now),
                    _ => model.poll(Priority::Latency, now),
                }
            }
            // Drain the queues without further spawns or wake-ups.
            for priority in [Priority::Latency, Priority::Background] {
                while let Some(running) = model.tasks.take_queued(priority, now) {
                    assert_eq!(model.woken.insert(key(running.id), false), Some(true));
                    assert!(model.tasks.put_back(running).is_none(), "task was not canceled");
                }
            }
            assert!(model.woken.values().all(|woken| !woken), "a wake-up was lost");
            assert_eq!(model.tasks.live(), model.woken.len());
            let mut from = 0;
            while model.tasks.take_any(&mut from).is_some() {}
            assert_eq!(model.tasks.free.len(), model.tasks.slots.len(), "all slots must be free");
        }
        shared.release();
    }
}
