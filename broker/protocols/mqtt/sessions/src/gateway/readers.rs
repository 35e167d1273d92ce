//! Finds the subscribers at QoS 0 that have stopped reading, for the list "Needs attention".
//!
//! Their coordinators keep no messages for them, so only the gateway can tell, once the socket is full. Idle connections
//! are not visited.

use std::cell::RefCell;
use std::rc::Weak;

use broker_metrics::attention::{Finding, Report, Subject, SubjectKind, Symptom, describe_client};
use broker_metrics::protocols::ClientProtocol;
use broker_server::yielding;

use super::inbox::Reading;
use super::session::Connection;

/// The connections that have had deliveries since the last pass, each once and with the time of its last known progress.
#[derive(Default)]
pub(crate) struct Readers(RefCell<Vec<(Weak<Connection>, i64)>>);

impl Readers {
    /// Adds a connection that has left [`Reading::Unwatched`].
    pub(super) fn watch(&self, connection: Weak<Connection>) {
        self.0.borrow_mut().push((connection, 0));
    }

    /// Reports the connections that have had deliveries at QoS 0 for `after_ms`, and have written nothing.
    pub(crate) async fn report(&self, report: &mut Report, after_ms: i64) {
        let now_ms = reactor::wall_clock_ms();
        yielding::for_each(self.0.take(), |(weak, earlier_ms)| {
            let Some(connection) = weak.upgrade().filter(|it| it.is_open()) else { return };
            let mut inbox = connection.inbox.borrow_mut();
            if !inbox.has_deliveries() {
                inbox.reading = Reading::Unwatched;
                return;
            }
            let has_stopped = std::mem::replace(&mut inbox.reading, Reading::Stopped) == Reading::Stopped;
            let since_ms = if has_stopped { earlier_ms } else { now_ms };
            self.0.borrow_mut().push((weak, since_ms));
            if now_ms - since_ms >= after_ms
                && let count @ 1.. = inbox.unsent_at_qos_0() as u64
                && let Some(client) = connection.client.upgrade()
            {
                let key = &connection.key;
                let subject = Subject::new(SubjectKind::MqttSession, Some(&key.vhost), &key.client_id);
                report.add_finding(Finding {
                    client: describe_client(&key.client_id, &client.user.name, ""),
                    detail: "it is connected, but has stopped reading".to_owned(),
                    ..Finding::new(Symptom::Stuck, subject, ClientProtocol::Mqtt.name(), since_ms, count)
                });
            }
        })
        .await;
    }
}
