//! Tests scheduling groups: inheritance between tasks, and fairness between clients.

use std::cell::Cell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use reactor::{
    Builder, Priority, SchedulingGroup, scheduling_group, set_scheduling_group, spawn, spawn_in_group,
};

const GREEDY: SchedulingGroup = SchedulingGroup::for_client(1, 1);

/// Requeues the current task behind the other runnable tasks.
async fn requeue() {
    let mut is_woken = false;
    poll_fn(|context| {
        if std::mem::replace(&mut is_woken, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

#[test]
fn task_inherits_scheduling_group() {
    let run = || async {
        assert_eq!(scheduling_group(), SchedulingGroup::SYSTEM);
        let client_task = spawn_in_group(GREEDY, Priority::Latency, "client", async {
            let inherited = spawn(Priority::Background, "inherits", async {
                spawn(Priority::Latency, "inherits", async { scheduling_group() }).await
            });
            assert_eq!(inherited.await, GREEDY);
            let other = SchedulingGroup::for_client(2, 1);
            set_scheduling_group(other);
            requeue().await;
            assert_eq!(scheduling_group(), other);
            assert_eq!(spawn(Priority::Latency, "inherits", async { scheduling_group() }).await, other);
            scheduling_group()
        });
        assert_eq!(client_task.await, SchedulingGroup::for_client(2, 1));
        assert_eq!(scheduling_group(), SchedulingGroup::SYSTEM, "the parent's group is unchanged");
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn light_client_does_not_wait_behind_greedy_client() {
    /// Long enough to use up the clients' time slice in a single poll.
    const LONG_POLL: Duration = Duration::from_micros(100);
    let run = || async {
        let (polls, stop) = (Rc::new(Cell::new(0)), Rc::new(Cell::new(false)));
        for _ in 0..500 {
            let (polls, stop) = (polls.clone(), stop.clone());
            let work = async move {
                while !stop.get() {
                    let start = reactor::now();
                    while start.elapsed() < LONG_POLL {}
                    polls.set(polls.get() + 1);
                    requeue().await;
                }
            };
            spawn_in_group(GREEDY, Priority::Latency, "greedy", work).detach();
        }
        for light in
            [SchedulingGroup::SYSTEM, SchedulingGroup::for_client(1, 2), SchedulingGroup::for_client(2, 1)]
        {
            let polls = polls.clone();
            let max_waited = spawn_in_group(light, Priority::Latency, "light", async move {
                let mut max_waited = 0;
                for _ in 0..50 {
                    let before = polls.get();
                    requeue().await;
                    max_waited = max_waited.max(polls.get() - before);
                }
                max_waited
            });
            assert!(max_waited.await <= 1, "{light:?}");
        }
        stop.set(true);
    };
    Builder::new("test").run(run).unwrap();
}
