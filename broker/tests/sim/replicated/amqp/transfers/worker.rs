//! Clients that take coins from the accounts and send their value on, in transactions of random shapes. They never
//! repeat a message. Once the faults are healed, they withdraw everything.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use reactor::sim::Random;
use wire::amqp::Value;
use wire::amqp::method::{
    BasicAck, BasicConsume, BasicNack, BasicQos, BasicReject, Method, TxRollback, TxSelect,
};

use super::super::Workload;
use super::super::connection::{CommitOutcome, Connection, Incoming};
use super::super::history::{Process, body_of, number_of};
use super::accounts::{Account, Destination, TILL_LENGTH_MAX};
use super::books::{Coin, Message, State, Transaction};
use crate::client::Disconnected;

/// The header with the value of a coin.
const AMOUNT: &str = "amount";
/// The number of coins below which deposits and splits are likely.
const CIRCULATION: usize = 24;

/// A transactional channel.
struct Worker<'a> {
    workload: &'a Workload,
    connection: &'a mut Connection,
    random: &'a Random,
    gateway: Process,
    /// The accounts on which it has a consumer. Without any, it uses `basic.get`.
    subscriptions: Vec<Account>,
    /// The deliveries that it has not settled, by their tags.
    unsettled: BTreeMap<u64, Delivery>,
}

#[derive(Clone, Copy)]
struct Delivery {
    coin: Coin,
    amount: i64,
}

/// Works until the run is finished.
pub(super) async fn run(workload: Rc<Workload>, index: usize) {
    let random = Random::new(workload.plan.seed, &format!("worker-{index}"));
    while !workload.history.borrow().is_finished {
        let mut connection = Connection::to_any_node(&workload, &random).await;
        let work = async { Worker::open(&workload, &mut connection, &random, index).await?.run().await };
        if work.await.is_err() {
            workload.shared.notice(format_args!("worker {index} was disconnected"));
        }
    }
}

impl<'a> Worker<'a> {
    async fn open(
        workload: &'a Workload,
        connection: &'a mut Connection,
        random: &'a Random,
        index: usize,
    ) -> Result<Self, Disconnected> {
        let gateway = workload.history.borrow().process_of(connection.node);
        connection.call(TxSelect {}).await?;
        let prefetch_count = if workload.is_draining() { 20 } else { *random.pick(&[1, 1, 2, 4]) };
        connection.call(BasicQos { prefetch_count, ..Default::default() }).await?;
        // The till has no consumer before the end, because the credit of a consumer raises its limit.
        let subscriptions = match index % 3 {
            _ if workload.is_draining() => Account::ALL.to_vec(),
            0 => Vec::new(),
            1 => vec![*random.pick(&Account::UNLIMITED)],
            _ => Account::UNLIMITED.into_iter().cycle().skip(random.below(3) as usize).take(2).collect(),
        };
        for account in &subscriptions {
            let (queue, consumer_tag) = (account.name().into(), account.name().into());
            connection.call(BasicConsume { queue, consumer_tag, ..Default::default() }).await?;
        }
        Ok(Self { workload, connection, random, gateway, subscriptions, unsettled: BTreeMap::new() })
    }

    /// Runs transactions. Returns when the worker needs another connection.
    async fn run(mut self) -> Result<(), Disconnected> {
        let is_calm = self.subscriptions.contains(&Account::Till);
        while !self.workload.history.borrow().is_finished && is_calm == self.workload.is_draining() {
            self.take_coins().await?;
            if is_calm && self.unsettled.is_empty() {
                continue;
            }
            let (id, settled) = self.fill_transaction(is_calm).await?;
            if !is_calm && self.random.one_in(15) {
                self.connection.call(TxRollback {}).await?;
                self.unsettled.extend(settled);
                self.workload.count("transfers canceled", 1);
            } else if self.commit(id).await != CommitOutcome::Committed {
                break;
            }
        }
        Ok(())
    }

    async fn take_coins(&mut self) -> Result<(), Disconnected> {
        let deadline = reactor::now() + Duration::from_millis(self.random.range(1..500));
        while let Some(incoming) = self.connection.receive(deadline).await? {
            let Method::BasicDeliver(deliver) = &incoming.method else {
                self.workload.fail(&format!("a worker has received {incoming:?}"));
            };
            self.record(Account::named(&deliver.consumer_tag).unwrap(), &incoming);
        }
        let requests = if self.subscriptions.is_empty() { self.random.range(1..5) } else { 0 };
        for _ in 0..requests {
            let account = *self.random.pick(&Account::ALL);
            let till_requests = usize::from(account == Account::Till);
            self.workload.history.borrow_mut().books.till_requests += till_requests;
            if let Some(incoming) = self.connection.get(account.name()).await? {
                self.record(account, &incoming);
            }
            self.workload.history.borrow_mut().books.till_requests -= till_requests;
        }
        Ok(())
    }

    fn record(&mut self, account: Account, incoming: &Incoming) {
        let (tag, is_redelivered) = match &incoming.method {
            Method::BasicDeliver(deliver) => (deliver.delivery_tag, deliver.redelivered),
            Method::BasicGetOk(get) => (get.delivery_tag, get.redelivered),
            _ => unreachable!("only deliveries are recorded"),
        };
        let amount = incoming.headers.get(AMOUNT).and_then(Value::as_integer);
        let (Some(number), Some(amount)) = (number_of(&incoming.body), amount) else {
            self.workload.fail(&format!("a coin is corrupt: {incoming:?}"));
        };
        let coin = Coin { number, account };
        tracing::debug!(?coin, is_redelivered, node = self.connection.node + 1, at = ?reactor::now(), "delivered");
        self.workload.verify(self.workload.history.borrow_mut().books.record_coin(
            coin,
            amount,
            is_redelivered,
        ));
        self.unsettled.insert(tag, Delivery { coin, amount });
    }

    /// Sends the settlements and messages of a transaction. Returns its ID, and the deliveries that it settles.
    async fn fill_transaction(
        &mut self,
        is_calm: bool,
    ) -> Result<(usize, BTreeMap<u64, Delivery>), Disconnected> {
        let is_scarce = self.workload.history.borrow().books.circulation() < CIRCULATION;
        let is_withdrawal = is_calm || self.random.one_in(if is_scarce { 12 } else { 4 });
        let is_deposit = !is_withdrawal && self.random.one_in(if is_scarce { 4 } else { 12 });
        let settled = if is_deposit { BTreeMap::new() } else { std::mem::take(&mut self.unsettled) };
        let mut transaction = Transaction::new(self.connection.node);
        let mut total = 0;
        for (&delivery_tag, delivery) in &settled {
            let method: Method = match self.random.below(12) {
                0 if !is_calm => {
                    self.connection.send(BasicNack { delivery_tag, multiple: false, requeue: true }).await?;
                    continue;
                }
                1 if !is_withdrawal => {
                    transaction.rejected.push(delivery.coin);
                    BasicReject { delivery_tag, requeue: false }.into()
                }
                _ => BasicAck { delivery_tag, multiple: false }.into(),
            };
            transaction.inputs.push(delivery.coin);
            total += delivery.amount;
            self.connection.send(method).await?;
        }
        if transaction.inputs.is_empty() {
            total = self.random.range(1..1_000_000) as i64;
        }
        let outputs = if is_withdrawal { Vec::new() } else { self.split(total, is_scarce) };
        let (id, first_number) = {
            let books = &mut self.workload.history.borrow_mut().books;
            let (id, first_number) = (books.transactions.len(), books.messages.len());
            transaction.outputs.extend(first_number..first_number + outputs.len());
            let message = |&(destination, amount)| Message { transaction: id, destination, amount };
            books.messages.extend(outputs.iter().map(message));
            tracing::debug!(id, ?transaction, ?outputs, at = ?reactor::now(), "sending a transaction");
            books.transactions.push(transaction);
            (id, first_number)
        };
        for (number, (destination, amount)) in (first_number..).zip(outputs) {
            let (method, headers) = destination.to_publish();
            self.connection.publish(method, &headers.with(AMOUNT, amount), None, &body_of(number)).await?;
        }
        Ok((id, settled))
    }

    /// Chooses messages, and the amount of each, whose coins add up to `total`.
    fn split(&self, mut total: i64, is_scarce: bool) -> Vec<(Destination, i64)> {
        let random = self.random;
        let account = |accounts: &[Account]| Destination::Account(*random.pick(accounts));
        let extras = match random.below(10) {
            0..3 => 0,
            3..8 => random.range(1..4),
            _ => random.range(8..24),
        };
        let mut outputs = Vec::new();
        for index in 0..extras {
            let destination = match random.below(if is_scarce || index == 0 { 12 } else { 6 }) {
                0..5 => Destination::Journal,
                5 => Destination::Delayed,
                6..8 => Destination::Fanout,
                8..10 if index < 2 => Destination::Account(Account::Till),
                _ => account(&Account::UNLIMITED),
            };
            let amount = random.below(total as u64 / 2 + 1) as i64;
            total -= amount * destination.accounts().len() as i64;
            outputs.push((destination, amount));
        }
        outputs.push((account(&Account::ALL), total));
        outputs
    }

    async fn commit(&mut self, id: usize) -> CommitOutcome {
        let workload = self.workload;
        workload.history.borrow_mut().books.transactions[id].state = State::Committing;
        let outcome = self.connection.commit().await;
        tracing::debug!(id, ?outcome, at = ?reactor::now(), "a commit has ended");
        let history = &mut *workload.history.borrow_mut();
        workload.verify(history.books.end(id, outcome));

        let (books, transaction) = (&history.books, &history.books.transactions[id]);
        let destinations = || transaction.outputs.iter().map(|number| books.messages[*number].destination);
        let is_till_full = outcome == CommitOutcome::RolledBack
            && destinations().any(|it| it == Destination::Account(Account::Till))
            && self.connection.close_reason.contains("rolled back: queue 'till' in vhost '/' is full");
        if workload.plan.has_only_planned_changes
            && outcome != CommitOutcome::Committed
            && !is_till_full
            && history.is_running(self.gateway)
        {
            let reason = &self.connection.close_reason;
            workload.fail(&format!("commit {id} has failed without a fault: {reason:?}, {transaction:?}"));
        }
        if workload.plan.is_fault_free && !workload.is_draining() && books.till_length_min() > TILL_LENGTH_MAX
        {
            workload.fail(&format!("the till has {} messages after commit {id}", books.till_length_min()));
        }
        let event = match outcome {
            CommitOutcome::RolledBack if is_till_full => "transfers to a full queue",
            CommitOutcome::RolledBack => "transfers rolled back",
            CommitOutcome::Unknown => "transfers with an unknown outcome",
            CommitOutcome::Committed if transaction.outputs.is_empty() => "withdrawals",
            CommitOutcome::Committed if transaction.inputs.is_empty() => "deposits",
            CommitOutcome::Committed if transaction.has_several_sources() => "transfers from several queues",
            CommitOutcome::Committed => "transfers from one queue",
        };
        workload.count(event, 1);
        outcome
    }
}
