//! Lists and deletes the sessions of all coordinators. The caller authorizes these operations.

use crate::protocol::{Request, Response, partition_for};
use crate::{Mqtt, SessionError, SessionKey, SessionSummary};

impl Mqtt {
    /// Describes the `limit` sessions with the most queued messages, optionally only of one virtual host or with
    /// one client identifier.
    ///
    /// # Errors
    /// Fails with [`SessionError::Unavailable`] if a coordinator does not respond.
    pub async fn list_sessions(
        &self,
        vhost: Option<&str>,
        client_id: Option<&str>,
        limit: usize,
    ) -> Result<Vec<SessionSummary>, SessionError> {
        let mut all = Vec::<SessionSummary>::new();
        for index in 0..self.partition_count() {
            let mut after = None;
            loop {
                let request = || Request::List {
                    vhost: vhost.map(str::to_owned),
                    client_id: client_id.map(str::to_owned),
                    after: after.clone(),
                };
                let Some(Response::Sessions { sessions, next }) = self.call_coordinator(index, request).await
                else {
                    return Err(SessionError::Unavailable);
                };
                all.extend(sessions);
                all.sort_by(|a, b| b.queued_messages.cmp(&a.queued_messages).then_with(|| a.key.cmp(&b.key)));
                all.truncate(limit);
                after = next;
                if after.is_none() {
                    break;
                }
            }
        }
        Ok(all)
    }

    /// Ends a session, closes its connection and publishes its will. Returns whether the session existed.
    ///
    /// # Errors
    /// Fails with [`SessionError::Unavailable`] if its coordinator does not respond.
    pub async fn delete_session(&self, key: SessionKey) -> Result<bool, SessionError> {
        let count @ 1.. = self.partition_count() else { return Ok(false) };
        let index = partition_for(&key.vhost, &key.client_id, count);
        match self.call_coordinator(index, || Request::Delete(key.clone())).await {
            Some(Response::Deleted { existed }) => Ok(existed),
            _ => Err(SessionError::Unavailable),
        }
    }
}
