//! Tells whether a runtime is still the coordinator, and since when.

use std::rc::Rc;

use reactor::Instant;
use wire::kafka::ErrorCode;

use super::{GroupRuntime, Token};
use crate::{GroupCoordinator, Now, Outputs, Reply};

impl GroupRuntime {
    /// Like [`Self::call`], but confirms leadership first.
    ///
    /// Use it for operations that may respond without writing, which would be wrong on a deposed leader.
    pub async fn call_as_leader<F>(self: &Rc<Self>, step: F) -> Result<Reply, ErrorCode>
    where
        F: FnOnce(&mut GroupCoordinator<Token>, Token, Now) -> Outputs<Token>,
    {
        self.confirm_leadership(reactor::now()).await?;
        self.call(step).await
    }

    /// Confirms that this runtime was still the coordinator at some point after `arrived`.
    ///
    /// The result is cached, so a request for many groups checks with the followers only once.
    pub async fn confirm_leadership(&self, arrived: Instant) -> Result<(), ErrorCode> {
        self.check_serving()?;
        if self.leadership_confirmed_at.get().is_none_or(|confirmed_at| confirmed_at <= arrived) {
            let started_at = reactor::now();
            let timeout = crate::limits::OFFSET_COMMIT_TIMEOUT.saturating_sub(arrived.elapsed());
            if !self.partition.confirm_leadership_within(self.epoch, timeout).await {
                // The followers may just be slow, and librdkafka does not retry after `NOT_COORDINATOR` here.
                return self.check_serving().and(Err(ErrorCode::CoordinatorLoadInProgress));
            }
            self.leadership_confirmed_at.set(self.leadership_confirmed_at.get().max(Some(started_at)));
        }
        Ok(())
    }

    /// Returns when the latest load finished. Fails unless the runtime is serving.
    pub fn serving_since(&self) -> Result<Instant, ErrorCode> {
        self.check_serving().map(|()| self.loaded_at.get())
    }
}
