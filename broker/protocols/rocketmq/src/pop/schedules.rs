//! The [`Schedule`]s of a gateway. Each outlives its pops for a while, because the next pop usually follows at once.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use broker_ledger::{Budget, Charge};
use reactor::{Instant, Priority};

use super::schedule::Schedule;
use crate::client::Client;
use crate::limits::{GROUP_ENTRY_BYTES, POP_SCHEDULE_BYTES, POP_SCHEDULE_LIFETIME, PULL_POLL_INTERVAL};
use crate::outcome::{Failure, Outcome};

/// A topic ID and the stored name of a group.
type Key = ([u8; 16], String);

#[derive(Default)]
pub(super) struct Schedules(RefCell<BTreeMap<Key, Rc<Entry>>>);

struct Entry {
    schedule: Rc<Schedule>,
    opened_at: Cell<Instant>,
    memory: RefCell<Charge>,
}

impl Schedules {
    /// Returns the schedule of a group and topic, with at least `queue_count` queues.
    pub(super) fn open(
        self: &Rc<Self>,
        client: &Client,
        key: Key,
        queue_count: usize,
    ) -> Outcome<Rc<Schedule>> {
        let bytes = POP_SCHEDULE_BYTES + queue_count * GROUP_ENTRY_BYTES;
        let no_room = || Failure::system("no room in the memory budget messaging_consumers for a POP group");
        let found = self.0.borrow().get(&key).cloned();
        let entry = if let Some(entry) = found {
            entry
        } else {
            let pool = client.context().shard.ledger.pool(Budget::MessagingConsumers);
            let memory = pool.try_charge(client.owner(), bytes).ok_or_else(no_room)?.into();
            let entry = Rc::new(Entry { schedule: Rc::default(), opened_at: reactor::now().into(), memory });
            self.0.borrow_mut().insert(key.clone(), Rc::clone(&entry));
            reactor::spawn(Priority::Latency, "rocketmq-pop-schedule", Rc::clone(self).poll(key)).detach();
            entry
        };
        if !entry.memory.borrow_mut().try_grow_to(bytes) {
            return Err(no_room());
        }
        entry.schedule.grow(queue_count);
        entry.opened_at.set(reactor::now());
        Ok(Rc::clone(&entry.schedule))
    }

    /// Returns the schedule of a group and topic, if this gateway has one.
    pub(super) fn find(&self, topic: [u8; 16], group: &str) -> Option<Rc<Schedule>> {
        self.0.borrow().get(&(topic, group.to_owned())).map(|entry| Rc::clone(&entry.schedule))
    }

    /// Makes all queues ready at intervals, because a wake can be lost. Removes the schedule once it is unused.
    async fn poll(self: Rc<Self>, key: Key) {
        loop {
            reactor::sleep(PULL_POLL_INTERVAL).await;
            let Some(entry) = self.0.borrow().get(&key).cloned() else { return };
            let schedule = &entry.schedule;
            if Rc::strong_count(schedule) == 1 && entry.opened_at.get().elapsed() >= POP_SCHEDULE_LIFETIME {
                self.0.borrow_mut().remove(&key);
                return;
            }
            (0..schedule.queue_count()).for_each(|index| schedule.mark_ready(index));
        }
    }
}
