//! The requests that a transactional producer sends to its coordinator.

use wire::kafka::batch_builder::Producer;
use wire::kafka::end_txn::EndTxnRequest;
use wire::kafka::init_producer_id::InitProducerIdRequest;
use wire::kafka::{ErrorCode, Str};

use super::clients::RoutingClient;
use super::clients::copiers::Exit;
use super::harness::{RunPlan, Workload};

/// One incarnation of a transactional producer. Each of its transactions has a new epoch.
pub(super) struct TransactionalProducer<'a> {
    coordinator: &'a mut RoutingClient,
    pub(super) name: Str,
    id: i64,
    epoch: i16,
}

/// Runs `produce` with a new incarnation of the producer `name` until it returns without having been fenced.
pub(super) async fn run<P: RunPlan>(
    workload: &Workload<P>,
    name: &'static str,
    mut produce: impl AsyncFnMut(&mut TransactionalProducer<'_>) -> Result<(), Exit>,
) {
    let fenced = [ErrorCode::ProducerFenced, ErrorCode::InvalidProducerEpoch, ErrorCode::InvalidTxnState];
    let mut coordinator = workload.client(0, "transactions");
    loop {
        let result = match TransactionalProducer::init(&mut coordinator, name.into()).await {
            Ok(mut producer) => produce(&mut producer).await,
            Err(exit) => Err(exit),
        };
        match result {
            Ok(()) => return,
            Err(Exit::Rejected(code)) if fenced.contains(&code) => {}
            Err(Exit::Rejected(code)) => workload.fail(&format!("a transaction failed with {code:?}")),
            Err(Exit::Crashed) => unreachable!("these producers do not crash"),
        }
    }
}

impl<'a> TransactionalProducer<'a> {
    async fn init(coordinator: &'a mut RoutingClient, name: Str) -> Result<Self, Exit> {
        let request = InitProducerIdRequest {
            transactional_id: Some(name.clone()),
            transaction_timeout_ms: 6_000,
            ..Default::default()
        };
        let assigned =
            coordinator.call_with_retry(Some((1, &name)), 4, &request, |reply| reply.error_code).await?;
        Ok(Self { coordinator, name, id: assigned.producer_id, epoch: assigned.producer_epoch })
    }

    /// Returns the producer fields for a batch of the current transaction.
    pub(super) fn at_sequence(&self, base_sequence: i32) -> Producer {
        Producer { id: self.id, epoch: self.epoch, base_sequence }
    }

    /// Commits or aborts the transaction. Reports to `set_outcome` whether it is committed, or `None` while that is
    /// unknown.
    pub(super) async fn end(
        &mut self,
        committed: bool,
        set_outcome: impl Fn(Option<bool>),
    ) -> Result<(), Exit> {
        set_outcome(if committed { None } else { Some(false) });
        let request = EndTxnRequest {
            transactional_id: self.name.clone(),
            producer_id: self.id,
            producer_epoch: self.epoch,
            committed,
        };
        let key = Some((1, &self.name));
        let ended = self.coordinator.call_with_retry(key, 5, &request, |reply| reply.error_code).await?;
        set_outcome(Some(committed));
        (self.id, self.epoch) = (ended.producer_id, ended.producer_epoch);
        Ok(())
    }
}
