//! One consumer's membership in the share group: it joins, sends heartbeats, receives assignments and leaves.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use wire::kafka::share_group_heartbeat::ShareGroupHeartbeatRequest;
use wire::kafka::{ErrorCode, Str};

use super::consumers::{Consumers, Phase};
use super::session::Session;
use crate::client::{ClientError, Connection};
use crate::limits::{RETRY_BACKOFF, STOP_POLL_INTERVAL};

/// The member epoch with which a member joins.
const JOIN_EPOCH: i32 = 0;
/// The member epoch with which a member leaves.
const LEAVE_EPOCH: i32 = -1;

/// A member of the share group.
pub(super) struct Member {
    pub(super) consumers: Rc<Consumers>,
    pub(super) id: Str,
    /// The assigned partitions. The member keeps fetching from them while its coordinator is unavailable.
    pub(super) assignment: RefCell<Vec<i32>>,
}

impl Member {
    /// Creates a member and starts its heartbeats.
    pub(super) fn start(consumers: &Rc<Consumers>) -> Rc<Self> {
        // Kafka requires a member ID to be a UUID in base64.
        let uuid = [reactor::random_u64(), reactor::random_u64()].map(u64::to_be_bytes).concat();
        let id = URL_SAFE_NO_PAD.encode(uuid).into();
        let member = Rc::new(Self { consumers: consumers.clone(), id, assignment: RefCell::default() });
        consumers.spawn("share-heartbeat", member.clone().run());
        member
    }

    /// Starts fetching from `broker` whenever it leads an assigned partition.
    pub(super) fn start_session(self: &Rc<Self>, broker: i32) {
        self.consumers.spawn("share-session", Session::new(self.clone(), broker).run());
    }

    pub(super) fn has_assignment(&self) -> bool {
        !self.assignment.borrow().is_empty()
    }

    async fn run(self: Rc<Self>) -> Result<(), ClientError> {
        let (consumers, mut epoch) = (&self.consumers, JOIN_EPOCH);
        let (mut coordinator, mut failing_since) = (None, None);
        while consumers.phase.get() != Phase::Leaving {
            match self.heartbeat(&mut coordinator, &mut epoch).await {
                Ok(interval) => {
                    failing_since = None;
                    // A broker assigns new partitions only after it has initialized their state.
                    let due = reactor::now() + if self.has_assignment() { interval } else { RETRY_BACKOFF };
                    while reactor::now() < due && consumers.phase.get() != Phase::Leaving {
                        reactor::sleep(STOP_POLL_INTERVAL).await;
                    }
                }
                Err(error) => consumers.back_off(error, &mut failing_since).await?,
            }
        }
        // If this fails, the member's session expires.
        let _ = self.heartbeat(&mut coordinator, &mut { LEAVE_EPOCH }).await;
        Ok(())
    }

    /// Sends one heartbeat, and returns the time until the next. After a failure, `coordinator` is `None`.
    async fn heartbeat(
        &self,
        coordinator: &mut Option<Connection>,
        epoch: &mut i32,
    ) -> Result<Duration, ClientError> {
        let Consumers { cluster, settings, topic, .. } = &*self.consumers;
        // After a failure, the full request makes the coordinator repeat an assignment that may have been lost.
        let is_full = *epoch == JOIN_EPOCH || coordinator.is_none();
        let connection = match coordinator.take() {
            Some(connection) => connection,
            None => cluster.connect_to_group_coordinator(&settings.group).await?,
        };
        let request = ShareGroupHeartbeatRequest {
            group_id: settings.group.clone(),
            member_id: self.id.clone(),
            member_epoch: *epoch,
            subscribed_topic_names: is_full.then(|| vec![topic.name.clone()]),
            ..ShareGroupHeartbeatRequest::default()
        };
        let response = connection.call_with_timeout(settings.timeout, &request).await?;
        let fenced_codes = [ErrorCode::UnknownMemberId.code(), ErrorCode::FencedMemberEpoch.code()];
        match response.error_code {
            0 => *epoch = response.member_epoch,
            code if fenced_codes.contains(&code) => {
                *epoch = JOIN_EPOCH;
                self.assignment.borrow_mut().clear();
            }
            code => {
                let context = format!("cannot join share group {}", settings.group);
                return Err(ClientError::broker(context, code, response.error_message.as_deref()));
            }
        }
        if let Some(assignment) = response.assignment {
            let assigned = assignment.topic_partitions.into_iter().filter(|entry| entry.topic_id == topic.id);
            // Partitions that were added during the run have none of its records.
            let known = 0..topic.partitions.len() as i32;
            let partitions =
                assigned.flat_map(|entry| entry.partitions).filter(|index| known.contains(index));
            self.assignment.replace(partitions.collect());
        }
        *coordinator = Some(connection);
        Ok(Duration::from_millis(response.heartbeat_interval_ms.max(0) as u64))
    }
}
