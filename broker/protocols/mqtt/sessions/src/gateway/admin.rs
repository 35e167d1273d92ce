//! Lists and deletes the sessions of all coordinators. The caller authorizes these operations.

use std::cmp::Reverse;

use crate::protocol::{Listing, PartitionSet, Request, Response, SessionName, partition_for};
use crate::{Mqtt, SessionError, SessionKey, SessionSummary};

impl Mqtt {
    /// Describes the `limit` sessions of a listing that have the most queued messages.
    ///
    /// # Errors
    /// Fails with [`SessionError::Unavailable`] if a coordinator that could have such sessions does not respond.
    pub(crate) async fn list_sessions(
        &self,
        mut listing: Listing,
        limit: usize,
    ) -> Result<Vec<SessionSummary>, SessionError> {
        let partitions = match (&listing.vhost, &listing.client_id, self.partition_count()) {
            (Some(vhost), Some(client_id), count @ 1..) => {
                PartitionSet::only(partition_for(vhost, client_id, count))
            }
            (.., count) => PartitionSet::all(count),
        };
        let mut all = Vec::new();
        for index in partitions.iter() {
            loop {
                all.extend(self.next_sessions(index, &mut listing).await?);
                all.sort_by(|a, b| rank(a).cmp(&rank(b)));
                all.truncate(limit);
                if listing.after.is_none() {
                    break;
                }
            }
        }
        Ok(all)
    }

    /// Ends a session that has been listed, closes its connection and publishes its will. Returns whether the session
    /// still existed.
    ///
    /// # Errors
    /// Fails with [`SessionError::Unavailable`] if its coordinator does not respond.
    pub(crate) async fn delete_session(&self, name: SessionName) -> Result<bool, SessionError> {
        let index = partition_for(&name.key.vhost, &name.key.client_id, self.partition_count());
        match self.call_coordinator(index, || Request::Delete(name.clone())).await {
            Some(Response::Deleted { existed }) => Ok(existed),
            _ => Err(SessionError::Unavailable),
        }
    }

    /// Returns the next page of one coordinator, and advances the listing.
    async fn next_sessions(
        &self,
        index: i32,
        listing: &mut Listing,
    ) -> Result<Vec<SessionSummary>, SessionError> {
        let response = self.call_coordinator(index, || Request::List(Box::new(listing.clone()))).await;
        let Some(Response::Sessions { sessions, next }) = response else {
            return Err(SessionError::Unavailable);
        };
        listing.after = next;
        Ok(sessions)
    }
}

fn rank(session: &SessionSummary) -> (Reverse<u64>, &SessionKey, &str) {
    (Reverse(session.queued_messages), &session.key, &session.user)
}
