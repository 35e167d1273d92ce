//! Records every transaction and every delivery, and verifies that commits are atomic.
//!
//! A transaction has *taken effect* if its commit has succeeded, or if any of its outputs has been delivered.

use std::collections::{BTreeMap, BTreeSet};

use super::super::connection::CommitOutcome;
use super::accounts::{Account, Destination};
use crate::checkers::Verdict;

/// The history of the transfers. Transactions and messages are identified by their indexes.
#[derive(Default)]
pub(in super::super) struct Books {
    pub(super) transactions: Vec<Transaction>,
    pub(super) messages: Vec<Message>,
    /// The coins that have been delivered, with the amount that each one carried.
    delivered: BTreeMap<Coin, i64>,
    /// The coins that have been delivered without the flag `redelivered`.
    delivered_unmarked: BTreeSet<Coin>,
    /// The transaction that has taken effect on each coin.
    spent: BTreeMap<Coin, usize>,
    /// The offset of each message in the journal.
    journal: BTreeMap<usize, i64>,
    /// The delayed messages that have arrived.
    reminders: BTreeSet<usize>,
    dead_letters: BTreeSet<Coin>,
    /// The calls of `basic.get` on the till that have not returned.
    pub(super) till_requests: usize,
}

/// The copy of a message in one account.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Coin {
    pub(super) number: usize,
    pub(super) account: Account,
}

/// A message, which is sent in one transaction only.
#[derive(Debug)]
pub(super) struct Message {
    pub(super) transaction: usize,
    pub(super) destination: Destination,
    /// The value of each of its coins.
    pub(super) amount: i64,
}

/// A deposit has no inputs, and a withdrawal has no outputs. Any other transaction sends as much as it takes.
#[derive(Default, Debug)]
pub(super) struct Transaction {
    pub(super) gateway: usize,
    /// The coins that it acknowledges or rejects.
    pub(super) inputs: Vec<Coin>,
    /// The inputs that it rejects. A withdrawal has none.
    pub(super) rejected: Vec<Coin>,
    /// The numbers of its messages.
    pub(super) outputs: Vec<usize>,
    pub(super) state: State,
    has_taken_effect: bool,
}

/// The outcome of a transaction, as its client knows it.
#[derive(Clone, Copy, Default, PartialEq, Debug)]
pub(super) enum State {
    /// The client has not sent `tx.commit`, and may never do so.
    #[default]
    Open,
    Committing,
    Ended(CommitOutcome),
}

impl Transaction {
    pub(super) fn new(gateway: usize) -> Self {
        Self { gateway, ..Self::default() }
    }

    pub(super) fn has_several_sources(&self) -> bool {
        self.inputs.iter().any(|coin| coin.account != self.inputs[0].account)
    }
}

impl Books {
    /// Records the outcome of a commit.
    pub(super) fn end(&mut self, id: usize, outcome: CommitOutcome) -> Verdict {
        let transaction = &mut self.transactions[id];
        transaction.state = State::Ended(outcome);
        if outcome == CommitOutcome::Committed || transaction.has_taken_effect {
            self.take_effect(id)?;
        }
        Ok(())
    }

    pub(super) fn record_coin(&mut self, coin: Coin, amount: i64, is_redelivered: bool) -> Verdict {
        let message = &self.messages[coin.number];
        if !message.destination.accounts().contains(&coin.account) {
            return Err(format!("{coin:?} is misrouted: {message:?}"));
        }
        if !is_redelivered && !self.delivered_unmarked.insert(coin) {
            return Err(format!("{coin:?} is delivered twice without the flag redelivered: {message:?}"));
        }
        self.delivered.insert(coin, amount);
        self.take_effect(message.transaction)
    }

    pub(super) fn record_journal_entry(&mut self, number: usize, offset: i64) -> Verdict {
        let message = &self.messages[number];
        if let Some(other) = self.journal.insert(number, offset).filter(|other| *other != offset) {
            return Err(format!("the journal has message {number} at {other} and at {offset}: {message:?}"));
        }
        self.take_effect(message.transaction)
    }

    pub(super) fn record_reminder(&mut self, number: usize) -> Verdict {
        self.reminders.insert(number);
        self.take_effect(self.messages[number].transaction)
    }

    pub(super) fn record_dead_letter(&mut self, coin: Coin) {
        self.dead_letters.insert(coin);
    }

    /// Returns the number of coins that have been sent and are not known to be spent.
    pub(super) fn circulation(&self) -> usize {
        self.coins().filter(|coin| !self.spent.contains_key(coin)).count()
    }

    /// Returns a lower bound for the length of the till, provided that no delivery has been lost.
    pub(super) fn till_length_min(&self) -> usize {
        let waiting =
            self.coins().filter(|it| it.account == Account::Till && !self.delivered.contains_key(it));
        waiting.count().saturating_sub(self.till_requests)
    }

    /// Checks the history once all money has been withdrawn.
    pub(in super::super) fn check(&self) -> Verdict {
        for (id, transaction) in self.effective() {
            self.check_outputs(transaction)
                .map_err(|what| format!("transaction {id} {what}: {transaction:?}"))?;
        }
        let is_rejected = |coin: &Coin| {
            self.spent.get(coin).is_some_and(|id| self.transactions[*id].rejected.contains(coin))
        };
        if let Some(coin) = self.dead_letters.iter().find(|coin| !is_rejected(coin)) {
            return Err(format!(
                "{coin:?} has a dead letter without a rejection: {:?}",
                self.spenders(*coin)
            ));
        }
        let missing: BTreeSet<Coin> = self.coins().filter(|coin| !self.spent.contains_key(coin)).collect();
        if !self.may_be_withdrawn(&missing) {
            let spenders: Vec<_> = missing.iter().take(3).map(|coin| (coin, self.spenders(*coin))).collect();
            return Err(format!("{} coins are lost or locked, such as {spenders:?}", missing.len()));
        }
        self.check_total(&missing)
    }

    /// Notes that a transaction has taken effect, which must be possible.
    fn take_effect(&mut self, id: usize) -> Verdict {
        let transaction = &self.transactions[id];
        if matches!(transaction.state, State::Open | State::Ended(CommitOutcome::RolledBack)) {
            return Err(format!("transaction {id} has taken effect without a commit: {transaction:?}"));
        }
        if transaction.has_taken_effect {
            return Ok(());
        }
        for coin in &transaction.inputs {
            if let Some(other) = self.spent.insert(*coin, id) {
                let first = &self.transactions[other];
                return Err(format!("{coin:?} is spent in {other} and in {id}: {first:?}, {transaction:?}"));
            }
        }
        self.transactions[id].has_taken_effect = true;
        Ok(())
    }

    fn effective(&self) -> impl Iterator<Item = (usize, &Transaction)> {
        self.transactions.iter().enumerate().filter(|(_, transaction)| transaction.has_taken_effect)
    }

    /// Returns the coins of all transactions that have taken effect.
    fn coins(&self) -> impl Iterator<Item = Coin> {
        self.effective().flat_map(|(_, transaction)| self.coins_of(transaction))
    }

    fn coins_of(&self, transaction: &Transaction) -> impl Iterator<Item = Coin> {
        transaction.outputs.iter().flat_map(|&number| {
            let accounts = self.messages[number].destination.accounts();
            accounts.into_iter().map(move |account| Coin { number, account })
        })
    }

    /// Returns the transactions that have tried to spend a coin.
    fn spenders(&self, coin: Coin) -> Vec<(usize, &Transaction)> {
        self.transactions.iter().enumerate().filter(|(_, it)| it.inputs.contains(&coin)).collect()
    }

    fn check_outputs(&self, transaction: &Transaction) -> Verdict {
        if let Some(coin) = self.coins_of(transaction).find(|coin| !self.delivered.contains_key(coin)) {
            return Err(format!("lacks its output {coin:?}"));
        }
        if let Some(coin) = transaction.rejected.iter().find(|coin| !self.dead_letters.contains(coin)) {
            return Err(format!("lacks the dead letter of {coin:?}"));
        }
        let mut previous_offset = None;
        for number in &transaction.outputs {
            match self.messages[*number].destination {
                Destination::Delayed if !self.reminders.contains(number) => {
                    return Err(format!("lacks its delayed message {number}"));
                }
                Destination::Journal => {
                    let offset = self.journal.get(number);
                    if offset <= previous_offset {
                        return Err(format!(
                            "has its journal entry {number} at {offset:?}, after {previous_offset:?}"
                        ));
                    }
                    previous_offset = offset;
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns whether `coins` are exactly the inputs of some withdrawals with an unknown outcome. No output shows
    /// whether those have taken effect.
    fn may_be_withdrawn(&self, coins: &BTreeSet<Coin>) -> bool {
        let Some(first) = coins.first() else { return true };
        self.spenders(*first).into_iter().any(|(_, transaction)| {
            let mut others = coins.clone();
            transaction.outputs.is_empty()
                && transaction.state == State::Ended(CommitOutcome::Unknown)
                && transaction.inputs.iter().all(|coin| others.remove(coin))
                && self.may_be_withdrawn(&others)
        })
    }

    /// Checks that the amounts of the withdrawn messages add up to the deposits.
    fn check_total(&self, withdrawn_unnoticed: &BTreeSet<Coin>) -> Verdict {
        let deposits = self.effective().filter(|(_, transaction)| transaction.inputs.is_empty());
        let deposited: i64 = deposits
            .flat_map(|(_, it)| self.coins_of(it))
            .map(|coin| self.messages[coin.number].amount)
            .sum();
        let withdrawals = self.effective().filter(|(_, transaction)| transaction.outputs.is_empty());
        let coins = withdrawals.flat_map(|(_, transaction)| &transaction.inputs).chain(withdrawn_unnoticed);
        match coins.map(|coin| self.delivered[coin]).sum::<i64>() {
            withdrawn if withdrawn == deposited => Ok(()),
            withdrawn => Err(format!("{deposited} were deposited, but {withdrawn} were withdrawn")),
        }
    }
}
