//! Moves money between queues in transactions, and verifies that each commit is atomic.
//!
//! A message in one of the [`accounts`] is a coin. Each [`worker`] acknowledges coins and sends new ones of the same
//! value, along with entries for a stream and delayed messages. At the end, the workers withdraw all money, which must
//! empty every queue, and the [`books`] must balance.
//!
//! * `AMQP_SEEDS=500 cargo test --profile sim -p broker --test sim commit_atomically` runs that many seeds.
//! * `SEED=7 cargo test --profile sim -p broker --test sim one_transfer_seed` runs one seed.

mod accounts;
mod books;
pub(crate) mod scenarios;
mod worker;

use std::rc::Rc;
use std::time::Duration;

use broker_metadata::messaging::exchange::SYSTEM_DELAYS;
use futures_util::FutureExt;
use reactor::injected_bugs::InjectedBug;
use reactor::sim::Random;
use wire::amqp::method::{BasicAck, BasicConsume, BasicQos, Method};
use wire::amqp::{Table, Value};

use super::super::fault_injector::Faults;
use super::super::harness;
use super::super::inspect::newest_image;
use super::super::operator::reassign_partitions;
use super::super::test_cluster::{SECOND, spawn_all, until};
use super::connection::{Connection, Incoming};
use super::history::number_of;
use super::plan::Plan;
use super::{Workload, logs, run_plan};
use crate::checkers::Verdict;
use crate::client::Disconnected;
use crate::history::Counts;
use crate::mover::Moves;
use accounts::{Account, JOURNAL, NOTICES};
pub(super) use books::Books;
use books::Coin;

const WORKERS: usize = 5;
/// An anchor keeps the staged messages of a dead gateway for 90 seconds.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(150);
/// The topics whose leaders are attacked.
pub(super) const TARGETS: [&str; 7] = [
    Account::Checking.name(),
    Account::Savings.name(),
    Account::Escrow.name(),
    Account::Till.name(),
    JOURNAL,
    "__share_group_state",
    "__share_group_state",
];
/// Events that must occur at least once in a batch of runs.
const REQUIRED_EVENTS: [&str; 9] = [
    "deposits",
    "withdrawals",
    "transfers from one queue",
    "transfers from several queues",
    "transfers to a full queue",
    "transfers canceled",
    "transfers rolled back",
    "transfers with an unknown outcome",
    "runs with staged transactions",
];

/// Runs one seed with random faults, and returns its event counters.
pub(crate) fn run(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let plan = Plan { has_transfers: true, ..Plan::random(seed) };
    run_plan(plan, injected, async |workload, faults| {
        for _ in 0..faults.random.range(3..7) {
            if faults.random.one_in(3) {
                scenarios::interrupt_commit(workload, faults).await;
            } else {
                scenarios::await_commits(workload).await;
                faults.inject_round().await;
            }
            faults.heal().await;
        }
    })
}

/// Runs one seed in which moves are the only disturbance.
pub(crate) fn run_fault_free(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let plan = Plan {
        has_transfers: true,
        moves: Moves::constant(seed),
        has_reassignments: false,
        has_only_planned_changes: true,
        is_fault_free: true,
        ..Plan::random(seed)
    };
    run_plan(plan, injected, async |workload, _| workload.shared.run_without_faults().await)
}

/// Runs the workers while `script` injects faults, and then verifies the books.
pub(super) async fn run_clients(
    workload: &Rc<Workload>,
    faults: &mut Faults,
    script: impl AsyncFnOnce(&Rc<Workload>, &mut Faults),
) {
    Box::pin(workload.within("the accounts to be declared", accounts::declare(workload))).await;
    let workers = (0..WORKERS).map(|index| worker::run(Rc::clone(workload), index).boxed_local());
    let readers = [JOURNAL, NOTICES].map(|queue| read(Rc::clone(workload), queue).boxed_local());
    let operator = workload.plan.has_reassignments.then(|| reassign_partitions(workload.shared.clone()));
    let clients = spawn_all(workers.chain(readers).chain(operator.map(FutureExt::boxed_local)));

    script(workload, faults).await;

    workload.start_draining(faults).await;
    // The second round receives what a late or repeated commit has added.
    for _ in 0..2 {
        reactor::sleep(SECOND).await;
        await_drained(workload).await;
    }
    workload.count("runs with staged transactions", has_staged().into());
    workload.history.borrow_mut().is_finished = true;
    workload.within("the clients to leave", clients).await;
    workload.verify(workload.history.borrow().books.check());
    Box::pin(workload.within("the vhost to be deleted", accounts::delete(workload))).await;
    workload.await_released().await;
}

/// Returns whether the queue exists in which the broker stages large transactions.
fn has_staged() -> bool {
    let image = newest_image();
    let vhost = image.as_ref().and_then(|image| image.messaging().vhost("/"));
    vhost.is_some_and(|vhost| vhost.exchanges.contains_key(SYSTEM_DELAYS))
}

async fn await_drained(workload: &Workload) {
    let _ = reactor::timeout(DRAIN_TIMEOUT, until(|| check_drained(workload).is_ok())).await;
    workload.verify(check_drained(workload));
}

/// Checks the books, and that no queue has a message that is ready, locked or staged.
fn check_drained(workload: &Workload) -> Verdict {
    workload.history.borrow().books.check()?;
    match logs::nonempty_topics().into_iter().find(|topic| topic != JOURNAL) {
        Some(topic) => Err(format!("the topic {topic} still has records")),
        None => Ok(()),
    }
}

/// Consumes the journal or the notices until the run is finished.
async fn read(workload: Rc<Workload>, queue: &'static str) {
    let random = Random::new(workload.plan.seed, queue);
    let mut next_offset = 0_i64;
    let mut consume = async |connection: &mut Connection| {
        let mut arguments = Table::default();
        if queue == JOURNAL {
            arguments.set("x-stream-offset", next_offset);
        }
        connection.call(BasicQos { prefetch_count: 100, ..Default::default() }).await?;
        connection.call(BasicConsume { queue: queue.into(), arguments, ..Default::default() }).await?;
        while !workload.history.borrow().is_finished {
            let Some(incoming) = connection.receive(reactor::now() + SECOND / 2).await? else { continue };
            let (Method::BasicDeliver(deliver), Some(number)) = (&incoming.method, number_of(&incoming.body))
            else {
                workload.fail(&format!("the consumer of {queue} has received {incoming:?}"));
            };
            let offset = incoming.headers.get("x-stream-offset").and_then(Value::as_integer);
            next_offset = offset.map_or(next_offset, |offset| offset + 1);
            workload.verify(record(&mut workload.history.borrow_mut().books, number, offset, &incoming));
            connection.send(BasicAck { delivery_tag: deliver.delivery_tag, multiple: false }).await?;
        }
        Ok::<_, Disconnected>(())
    };
    while consume(&mut Connection::to_any_node(&workload, &random).await).await.is_err() {}
}

/// Records a notice, or the journal's entry at `offset`.
fn record(books: &mut Books, number: usize, offset: Option<i64>, incoming: &Incoming) -> Verdict {
    let origin = incoming.headers.get("x-first-death-queue").and_then(Value::as_str);
    match (offset, origin.and_then(Account::named)) {
        (Some(offset), _) => books.record_journal_entry(number, offset),
        (None, None) => books.record_reminder(number),
        (None, Some(account)) => {
            books.record_dead_letter(Coin { number, account });
            Ok(())
        }
    }
}

#[test]
fn amqp_runs_of_many_seeds_commit_atomically() {
    harness::sweep("AMQP_SEEDS", run, &REQUIRED_EVENTS);
}

#[test]
fn one_transfer_seed() {
    harness::replay(run);
}
