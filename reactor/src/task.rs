//! Tasks: their slots, their two run queues, and the handle that waits for one. In which order those of
//! [`Priority::Latency`] run: [`crate::turns`].

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::Future;
use std::marker::PhantomData;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use crate::executor;
use crate::limits::TASKS_MAX;
use crate::time::Instant;
use crate::turns::{self, For, Share, Turns};
use crate::wake::{Shared, TaskId};

/// Which of a reactor's two queues a task runs from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Priority {
    /// Requests and what they wait for. Runs first in each turn.
    Latency,
    /// Work that may wait: writeback, retention, recovery. Never starved, never preferred.
    Background,
}

pub(crate) type Body = Pin<Box<dyn Future<Output = ()>>>;

struct Slot {
    generation: u32,
    queued: bool,
    cancelled: bool,
    priority: Priority,
    /// The place of its share.
    share: u32,
    /// How many things it has that others wait for.
    awaited: u32,
    name: &'static str,
    /// Empty while the task is being polled, and when the slot is free.
    body: Option<Body>,
    live: bool,
}

/// The tasks of one reactor.
pub(crate) struct Tasks {
    shared: &'static Shared,
    slots: Vec<Slot>,
    /// Slots for new tasks. One whose task has ended while it was queued is not among them before it is taken.
    free: Vec<u32>,
    latency: Turns,
    background: VecDeque<u32>,
    /// The slot of the task that is being polled.
    running: Option<u32>,
    live: usize,
}

/// A task taken out of its slot to be polled.
pub(crate) struct Running {
    pub(crate) id: TaskId,
    pub(crate) name: &'static str,
    pub(crate) body: Body,
}

impl Tasks {
    pub(crate) fn new(shared: &'static Shared) -> Self {
        Self {
            shared,
            slots: Vec::new(),
            free: Vec::new(),
            latency: Turns::new(),
            background: VecDeque::new(),
            running: None,
            live: 0,
        }
    }

    pub(crate) fn live(&self) -> usize {
        self.live
    }

    /// Puts a task into a slot and queues its first poll. Unless it is said, it works for whom the task that runs does. It may be awaited
    /// for as long as it lives.
    pub(crate) fn insert(
        &mut self,
        (share, is_awaited): (Option<Share>, bool),
        priority: Priority,
        name: &'static str,
        body: Body,
    ) -> TaskId {
        let share = if let Some(share) = share {
            self.latency.enter(share)
        } else {
            let inherited = self.running_for();
            self.latency.enter_at(inherited);
            inherited
        };
        let slot = self.free.pop().unwrap_or_else(|| {
            assert!(self.slots.len() < TASKS_MAX, "more than {TASKS_MAX} tasks on one reactor");
            let generation = self.shared.prepare_cell(self.slots.len() as u32);
            self.slots.push(Slot {
                generation,
                queued: false,
                cancelled: false,
                priority,
                share,
                awaited: 0,
                name,
                body: None,
                live: false,
            });
            self.slots.len() as u32 - 1
        });
        let place = &mut self.slots[slot as usize];
        let id = TaskId { slot, generation: place.generation };
        *place = Slot {
            generation: id.generation,
            queued: false,
            cancelled: false,
            priority,
            share,
            awaited: is_awaited.into(),
            name,
            body: Some(body),
            live: true,
        };
        self.live += 1;
        self.shared.set_generation(slot, id.generation);
        self.wake(id);
        id
    }

    /// Queues a task unless it is queued or has ended.
    pub(crate) fn wake(&mut self, id: TaskId) {
        let Some(slot) = self.slots.get_mut(id.slot as usize) else { return };
        if !slot.live || slot.generation != id.generation || slot.queued {
            return;
        }
        slot.queued = true;
        match slot.priority {
            Priority::Latency => {
                let awaited = if slot.awaited > 0 { For::Others } else { For::Client };
                self.latency.push(slot.share, awaited, id.slot);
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

    /// Takes the next queued task of a priority out of its slot.
    pub(crate) fn take_queued(&mut self, priority: Priority, now: Instant) -> Option<Running> {
        loop {
            let index = match priority {
                Priority::Latency => self.latency.take(now),
                Priority::Background => self.background.pop_front(),
            }?;
            let slot = &mut self.slots[index as usize];
            slot.queued = false;
            if !slot.live {
                self.free.push(index);
            } else if let Some(body) = slot.body.take() {
                self.running = Some(index);
                let id = TaskId { slot: index, generation: slot.generation };
                return Some(Running { id, name: slot.name, body });
            }
        }
    }

    /// The place of the share for which something runs now.
    fn running_for(&self) -> u32 {
        self.running.map_or(turns::OWN, |slot| self.slots[slot as usize].share)
    }

    /// The share for which something runs now.
    pub(crate) fn share(&self) -> Share {
        self.latency.share(self.running_for())
    }

    /// The task that runs works for another share from now on.
    pub(crate) fn join(&mut self, share: Share) {
        let Some(running) = self.running else { return };
        let before = self.running_for();
        if self.latency.share(before) != share {
            self.slots[running as usize].share = self.latency.enter(share);
            self.latency.leave(before);
        }
    }

    /// The task that runs has something that others wait for, until [`is_awaited_no_more`](Self::is_awaited_no_more).
    fn is_awaited(&mut self) -> Option<TaskId> {
        let running = self.running?;
        let slot = &mut self.slots[running as usize];
        slot.awaited += 1;
        Some(TaskId { slot: running, generation: slot.generation })
    }

    fn is_awaited_no_more(&mut self, id: TaskId) {
        let slot = &mut self.slots[id.slot as usize];
        if slot.live && slot.generation == id.generation {
            slot.awaited -= 1;
        }
    }

    /// Puts a pending task back. If it was cancelled meanwhile it comes back out, to be dropped by the caller.
    pub(crate) fn put_back(&mut self, running: Running) -> Option<Body> {
        let slot = &mut self.slots[running.id.slot as usize];
        if slot.cancelled {
            self.remove(running.id);
            return Some(running.body);
        }
        slot.body = Some(running.body);
        self.running = None;
        None
    }

    /// Frees the slot of a task. Its future, if it is not being polled, comes back to be dropped by the caller.
    pub(crate) fn remove(&mut self, id: TaskId) -> Option<Body> {
        let slot = self.slots.get_mut(id.slot as usize)?;
        if !slot.live || slot.generation != id.generation {
            return None;
        }
        slot.live = false;
        slot.generation = id.next_generation();
        self.shared.set_generation(id.slot, slot.generation);
        let body = slot.body.take();
        if !slot.queued {
            self.free.push(id.slot);
        }
        self.latency.leave(slot.share);
        if self.running == Some(id.slot) {
            self.running = None;
        }
        self.live -= 1;
        body
    }

    /// Cancels a task: its future is returned to be dropped, or dropped after the poll it is in.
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

    /// Takes the future of a live task, to end all tasks one by one; looks for it from slot `from` on, and then from the
    /// first.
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

struct Join<T> {
    output: RefCell<Option<T>>,
    waiter: RefCell<Option<Waker>>,
    /// The future is gone: it has returned, or was cancelled.
    ended: Cell<bool>,
}

/// Marks the end of a task when its future is dropped, for whatever reason.
struct Ending<T>(Rc<Join<T>>);

impl<T> Drop for Ending<T> {
    fn drop(&mut self) {
        self.0.ended.set(true);
        let waiter = self.0.waiter.borrow_mut().take();
        if let Some(waiter) = waiter {
            waiter.wake();
        }
    }
}

/// The future of a task, and who waits for its end. An async block would have room for the future twice: where it was brought, and
/// where it is polled.
struct Whole<F: Future> {
    future: F,
    ending: Ending<F::Output>,
}

impl<F: Future> Future for Whole<F> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        // SAFETY: the future is not moved out of it.
        let whole = unsafe { self.get_unchecked_mut() };
        // SAFETY: it is pinned as the whole is, which has no destructor of its own.
        let future = unsafe { Pin::new_unchecked(&mut whole.future) };
        future.poll(context).map(|output| *whole.ending.0.output.borrow_mut() = Some(output))
    }
}

/// A spawned task. Awaiting it gives its output; dropping it lets the task run on by itself.
///
/// Awaiting a task that was cancelled never completes.
#[must_use = "a task runs whether or not this is kept; drop it explicitly with `.detach()`"]
pub struct Task<T> {
    id: TaskId,
    join: Rc<Join<T>>,
}

impl<T> Task<T> {
    /// Lets the task run on by itself.
    pub fn detach(self) {}

    /// Ends the task: its future is dropped now, or after the poll it is in. Operations that the kernel already has keep
    /// their buffers until they complete.
    pub fn cancel(self) {
        // A task that has ended may have left its slot to one whose generation has come round to the same number.
        if !self.is_finished() {
            executor::with(|reactor| reactor.cancel(self.id));
        }
    }

    /// True when the task has returned or was cancelled.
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

/// Starts a task on the current reactor. It is polled first in the current or the next turn, never inside this call.
///
/// `name` appears in [`Stats`](crate::Stats) when the task holds the core too long. It works for the [`Share`] of the task that
/// spawns it.
///
/// # Panics
/// Outside a reactor, and when the reactor already has [`TASKS_MAX`] tasks.
pub fn spawn<F>(priority: Priority, name: &'static str, future: F) -> Task<F::Output>
where
    F: Future + 'static,
{
    start((None, false), priority, name, future)
}

/// [`spawn`] for a task that works for another [`Share`].
///
/// # Panics
/// As [`spawn`].
pub fn spawn_for<F>(share: Share, priority: Priority, name: &'static str, future: F) -> Task<F::Output>
where
    F: Future + 'static,
{
    start((Some(share), false), priority, name, future)
}

/// For whom a task works, and whether it is [`Awaited`]. May go to another reactor.
#[derive(Clone, Copy, Debug)]
pub struct Standing {
    share: Share,
    /// Whether others wait for it.
    pub is_awaited: bool,
}

/// That of the current task.
///
/// # Panics
/// Outside a reactor.
pub fn standing() -> Standing {
    executor::with(|reactor| {
        let tasks = reactor.tasks().borrow();
        let is_awaited = tasks.running.is_some_and(|slot| tasks.slots[slot as usize].awaited > 0);
        Standing { share: tasks.share(), is_awaited }
    })
}

/// [`spawn`] for a task that another one waits for, which has this standing: who waits for that one waits for this.
///
/// # Panics
/// As [`spawn`].
pub fn spawn_as<F>(standing: Standing, priority: Priority, name: &'static str, future: F) -> Task<F::Output>
where
    F: Future + 'static,
{
    start((Some(standing.share), standing.is_awaited), priority, name, future)
}

/// For whom the current task works.
///
/// # Panics
/// Outside a reactor.
pub fn share() -> Share {
    executor::with(|reactor| reactor.tasks().borrow().share())
}

/// Lets the current task, and what it spawns, work for `share` from now on.
///
/// # Panics
/// Outside a reactor.
pub fn join_share(share: Share) {
    executor::with(|reactor| reactor.tasks().borrow_mut().join(share));
}

/// While this lives, the task that made it has something that others wait for: a place among few, or the turn of somebody. Its client
/// may have very much to do, so it is polled in turns with all other tasks at its address, and not behind them.
///
/// To be held from before the task waits for that thing: whoever has just been given it has it too.
#[derive(Debug)]
#[must_use = "others wait for the task only while this is kept"]
pub struct Awaited {
    task: Option<TaskId>,
    /// The task is one of this thread.
    of_thread: PhantomData<Rc<()>>,
}

/// See [`Awaited`]. Outside a task nobody is waited for.
pub fn awaited() -> Awaited {
    let task = executor::try_with(|reactor| reactor?.tasks().borrow_mut().is_awaited());
    Awaited { task, of_thread: PhantomData }
}

impl Drop for Awaited {
    fn drop(&mut self) {
        let Some(task) = self.task else { return };
        executor::try_with(|reactor| {
            if let Some(reactor) = reactor {
                reactor.tasks().borrow_mut().is_awaited_no_more(task);
            }
        });
    }
}

fn start<F>(
    standing: (Option<Share>, bool),
    priority: Priority,
    name: &'static str,
    future: F,
) -> Task<F::Output>
where
    F: Future + 'static,
{
    let join =
        Rc::new(Join { output: RefCell::new(None), waiter: RefCell::new(None), ended: Cell::new(false) });
    let body = Box::pin(Whole { future, ending: Ending(join.clone()) });
    let id = executor::with(|reactor| reactor.tasks().borrow_mut().insert(standing, priority, name, body));
    Task { id, join }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn a_task_for_one_that_is_awaited_does_not_wait_for_all_of_its_client() {
        let test = || async {
            join_share(Share::of_client(1, 1));
            let (done, _awaited) = (Rc::new(Cell::new(0)), awaited());
            for _ in 0..100 {
                let done = done.clone();
                spawn(Priority::Latency, "crowd", async move { done.set(done.get() + 1) }).detach();
            }
            assert!(spawn_as(standing(), Priority::Latency, "call", async move { done.get() }).await < 3);
        };
        crate::Builder::new("test").run(test).unwrap();
    }

    /// Chance, by a seed that is not 0 (xorshift64).
    pub(crate) struct Dice(pub(crate) u64);

    impl Dice {
        pub(crate) fn below(&mut self, end: usize) -> usize {
            self.0 ^= self.0 << 13;
            self.0 ^= self.0 >> 7;
            self.0 ^= self.0 << 17;
            (self.0 >> 20) as usize % end
        }
    }

    /// Tasks, and what is to become of each: whether it is woken.
    struct Trial {
        tasks: Tasks,
        woken: BTreeMap<(u32, u32), bool>,
        /// Also those that have ended, whose wakers may still be about.
        all: Vec<TaskId>,
        /// Whom others wait for, as often as something of theirs is waited for.
        awaited: Vec<TaskId>,
        dice: Dice,
    }

    fn key(id: TaskId) -> (u32, u32) {
        (id.slot, id.generation)
    }

    impl Trial {
        fn spawn(&mut self) {
            let client = Share::of_client(self.dice.below(3) as u16, self.dice.below(3) as u16);
            let share = (self.dice.below(2) == 0).then_some(client);
            let priority = if self.dice.below(5) == 0 { Priority::Background } else { Priority::Latency };
            let id = self.tasks.insert((share, false), priority, "trial", Box::pin(std::future::pending()));
            assert!(self.woken.insert(key(id), true).is_none(), "a new task");
            self.all.push(id);
        }

        fn disturb(&mut self, running: Option<TaskId>) {
            let one = self.dice.below(self.all.len());
            let one = self.all[one];
            match self.dice.below(12) {
                0 | 1 => self.spawn(),
                2 => {
                    let body = self.tasks.cancel(one);
                    let is_live = self.woken.contains_key(&key(one));
                    assert_eq!(body.is_some(), is_live && running != Some(one));
                    if body.is_some() {
                        self.woken.remove(&key(one));
                    }
                }
                3 => self.tasks.join(Share::of_client(self.dice.below(3) as u16, 1)),
                4 => self.awaited.extend(self.tasks.is_awaited()),
                5 if !self.awaited.is_empty() => {
                    let one = self.dice.below(self.awaited.len());
                    self.tasks.is_awaited_no_more(self.awaited.swap_remove(one));
                }
                _ => {
                    self.tasks.wake(one);
                    if let Some(woken) = self.woken.get_mut(&key(one)) {
                        *woken = true;
                    }
                }
            }
        }

        /// Takes one task and does with it what a poll may do.
        fn poll(&mut self, priority: Priority, now: Instant) {
            let Some(running) = self.tasks.take_queued(priority, now) else { return };
            let id = running.id;
            let woken = self.woken.insert(key(id), false);
            assert_eq!(woken, Some(true), "polled without a wake-up, or after its end");
            for _ in 0..self.dice.below(4) {
                self.disturb(Some(id));
            }
            let is_over = if self.dice.below(4) == 0 {
                assert!(self.tasks.remove(id).is_none());
                true
            } else {
                self.tasks.put_back(running).is_some()
            };
            if is_over {
                self.woken.remove(&key(id));
            }
        }
    }

    #[test]
    fn every_wake_up_leads_to_one_poll_whatever_is_spawned_woken_and_cancelled() {
        let shared = Shared::take().unwrap();
        for seed in 1..100 {
            let (woken, all, awaited) = (BTreeMap::new(), Vec::new(), Vec::new());
            let mut trial = Trial { tasks: Tasks::new(shared), woken, all, awaited, dice: Dice(seed) };
            trial.spawn();
            let mut now = Instant::from_ns(0);
            for _ in 0..3000 {
                now = now + std::time::Duration::from_micros(trial.dice.below(30) as u64);
                match trial.dice.below(5) {
                    0 => trial.disturb(None),
                    1 => trial.poll(Priority::Background, now),
                    _ => trial.poll(Priority::Latency, now),
                }
            }
            // Nobody spawns or wakes any more.
            for priority in [Priority::Latency, Priority::Background] {
                while let Some(running) = trial.tasks.take_queued(priority, now) {
                    assert_eq!(trial.woken.insert(key(running.id), false), Some(true));
                    assert!(trial.tasks.put_back(running).is_none(), "nobody has cancelled it");
                }
            }
            assert!(trial.woken.values().all(|woken| !woken), "a wake-up was lost");
            assert_eq!(trial.tasks.live(), trial.woken.len());
            let mut from = 0;
            while trial.tasks.take_any(&mut from).is_some() {}
            assert_eq!(trial.tasks.free.len(), trial.tasks.slots.len(), "all slots are free again");
        }
        shared.give_back();
    }
}
