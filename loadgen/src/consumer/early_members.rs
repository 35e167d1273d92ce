//! Joins the groups of a part before its load starts.
//!
//! A coordinator delays the first assignment of a group by seconds, which would count as latency. A thread
//! therefore joins all members beforehand, and keeps them in their groups while other parts and workers prepare.
//! A membership is not tied to a connection, so the consumers then simply take them over.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use reactor::{Priority, Task};

use super::group::{self, HEARTBEAT_INTERVAL};
use crate::args::ConsumeArgs;
use crate::client::{ClientError, Cluster};
use crate::group_member::{Member, Membership};
use crate::limits::{INTERRUPTED_GRACE, STOP_POLL_INTERVAL};
use crate::tally::{RecorderLink, StopFlag, Tally};
use crate::team::Team;
use crate::threads::{self, ThreadAssignment};
use crate::topic_set::TopicSet;

/// How often the thread looks whether its complete groups are wanted. The load has then already started.
const HAND_OVER_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The membership of each consumer, by its number.
pub(crate) type Memberships = HashMap<usize, Membership>;

/// This worker's members of a part's groups. They leave if this is dropped before they are handed over.
#[derive(Debug)]
pub(crate) struct EarlyMembers {
    flags: Arc<Flags>,
    stop: StopFlag,
    thread: Mutex<Option<JoinHandle<Result<Memberships, ClientError>>>>,
}

#[derive(Debug, Default)]
struct Flags {
    have_joined: AtomicBool,
    are_wanted: AtomicBool,
}

impl EarlyMembers {
    /// Starts joining. Returns `None` if the consumers have no group.
    pub(crate) fn start(
        args: &ConsumeArgs,
        topics: &TopicSet,
        team: &Team,
        stop: &StopFlag,
    ) -> Option<Arc<Self>> {
        args.group.name.as_ref()?;
        let clients = threads::divide(topics, args.sharing(), args.target.cluster.threads, team).concat();
        let (flags, stop, now) = (Arc::<Flags>::default(), stop.child(), reactor::now());
        // Nothing of this thread is recorded.
        let link = RecorderLink {
            part: 0,
            started: now,
            counted_from: now + Duration::MAX,
            interval: Duration::MAX,
            stop: stop.clone(),
            recorder: mpsc::sync_channel(0).0,
        };
        let (args, thread_flags) = (args.clone(), flags.clone());
        let work = move |clients, tally| hold(args, clients, tally, thread_flags);
        let thread = thread::spawn(move || Ok(threads::run(vec![clients], &[], &link, work)?.0.remove(0)));
        Some(Arc::new(Self { flags, stop, thread: Mutex::new(Some(thread)) }))
    }

    /// Blocks until every member has an assignment, or the run is stopping.
    pub(crate) fn wait(&self) -> Result<(), ClientError> {
        while !self.flags.have_joined.load(Ordering::Relaxed) && !self.stop.is_set() {
            if self
                .thread
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .as_ref()
                .is_none_or(JoinHandle::is_finished)
            {
                return self.hand_over().map(drop);
            }
            thread::sleep(STOP_POLL_INTERVAL);
        }
        Ok(())
    }

    /// Waits until every member has an assignment, and ends the thread. Returns none if the run is stopping.
    pub(crate) fn hand_over(&self) -> Result<Memberships, ClientError> {
        self.flags.are_wanted.store(true, Ordering::Relaxed);
        let Some(thread) = self.thread.lock().unwrap_or_else(PoisonError::into_inner).take() else {
            return Ok(Memberships::new());
        };
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

impl Drop for EarlyMembers {
    fn drop(&mut self) {
        self.stop.set();
        // The run is already ending for another reason.
        let _ = self.hand_over();
    }
}

async fn hold(
    args: ConsumeArgs,
    clients: Vec<ThreadAssignment>,
    tally: Rc<Tally>,
    flags: Arc<Flags>,
) -> Result<Memberships, ClientError> {
    let cluster = Rc::new(Cluster::connect(&args.target.cluster.connect_config()?).await?);
    let joined = Rc::new(RefCell::new(Memberships::new()));
    let spawn = |client: &ThreadAssignment| {
        let member = group::member(&args, client, &cluster, &tally);
        let (number, joined, tally) = (client.thread, joined.clone(), tally.clone());
        reactor::spawn(Priority::Latency, "early-member", async move {
            match tally.unless_stopped(stay(&member, number, &joined)).await {
                Some(result) => result,
                None => member.leave(&member.connect_to_coordinator().await?).await,
            }
        })
    };
    let mut tasks: Vec<_> = clients.iter().map(spawn).collect();
    while !tally.is_stopping() {
        if let Some(failed) = tasks.iter().position(Task::is_finished) {
            tasks.swap_remove(failed).await?;
        }
        let have_joined = joined.borrow().len() == clients.len();
        if have_joined {
            flags.have_joined.store(true, Ordering::Relaxed);
            if flags.are_wanted.load(Ordering::Relaxed) {
                return Ok(joined.take());
            }
        }
        reactor::sleep(if have_joined { HAND_OVER_POLL_INTERVAL } else { STOP_POLL_INTERVAL }).await;
    }
    let give_up_at = reactor::now() + INTERRUPTED_GRACE;
    for task in tasks {
        // A member that cannot leave is removed when its session expires.
        let _ = reactor::timeout(give_up_at.since(reactor::now()), task).await;
    }
    Ok(Memberships::new())
}

/// Keeps a member in its group, and its membership in `joined`. Returns only on an error.
async fn stay(member: &Member, number: usize, joined: &RefCell<Memberships>) -> Result<(), ClientError> {
    let mut connection = member.connect_to_coordinator().await?;
    loop {
        let membership = member.join(&mut connection).await?;
        joined.borrow_mut().insert(number, membership.clone());
        while member.heartbeat(&connection, &membership).await? {
            reactor::sleep(HEARTBEAT_INTERVAL).await;
        }
        joined.borrow_mut().remove(&number);
    }
}
