//! Checks that a session never passes to the next user with its owner's name.

use super::*;
use crate::protocol::SessionId;
use crate::{SessionError, Will};

const SECOND: Incarnation = Incarnation(7);
const RESUMED: Reply = Reply::Resumed(Vec::new());

/// What the metadata of the coordinator's node says about every name.
struct Known {
    incarnation: Incarnation,
    has_forgotten: bool,
}

impl Access for Known {
    fn may_read(&self, _session: &SessionMetadata, _topic: &str) -> bool {
        true
    }

    fn incarnation(&self, _user: &str) -> Incarnation {
        self.incarnation
    }

    fn is_forgotten(&self, _incarnation: Incarnation) -> bool {
        self.has_forgotten
    }
}

impl Harness {
    /// Connects a client and disconnects it again.
    fn visit(&mut self, client_id: &str, incarnation: Incarnation) -> Reply {
        let connection = ConnectionId(self.next_command);
        let reply = self.run(Command::connect(Box::new(client(client_id)), incarnation));
        self.lose(connection);
        reply
    }
}

#[test]
fn next_user_starts_empty_at_a_coordinator_that_has_missed_the_deletion() {
    let mut harness = Harness::new();
    let connection = harness.subscriber("a", "t");
    harness.lose(connection);
    harness.publish(message("t"));
    harness.fail_over();
    assert_eq!(harness.state.usage().queued_messages, 1);
    assert_eq!(harness.visit("a", SECOND), Reply::Done);
    let usage = harness.state.usage();
    assert_eq!((usage.sessions, usage.subscriptions, usage.queued_messages), (1, 0, 0));
}

#[test]
fn session_keeps_its_incarnation_in_the_log_and_in_a_snapshot() {
    let mut harness = Harness::new();
    harness.visit("a", SECOND);
    harness.fail_over();
    assert_eq!(harness.visit("a", SECOND), RESUMED);
    harness.load_from_snapshot();
    assert_eq!(harness.visit("a", SECOND), RESUMED);
    assert_eq!(harness.visit("a", Incarnation::FIRST), Reply::Done);
}

#[test]
fn deleted_user_loses_its_sessions_and_wills_and_cannot_return() {
    let mut harness = Harness::new();
    let will = Will { publication: message("offline"), ..Will::default() };
    harness.connect(Connect { will: Some(Arc::new(will)), ..client("old") });
    harness.visit("new", SECOND);
    harness.state.access = Arc::new(Known { incarnation: SECOND, has_forgotten: false });
    assert_eq!(harness.step(|state| state.end_sessions_of_deleted_users(SessionId::default())), None);
    assert_eq!((harness.state.usage().sessions, harness.state.has_due_wills()), (1, false));
    assert_eq!(harness.visit("new", Incarnation::FIRST), Reply::Failed(SessionError::Deleted));
    assert_eq!(harness.visit("new", SECOND), RESUMED);
}

#[test]
fn session_outlives_the_record_of_the_previous_deletion() {
    let mut harness = Harness::new();
    harness.visit("a", SECOND);
    harness.state.access = Arc::new(Known { incarnation: Incarnation::FIRST, has_forgotten: true });
    assert_eq!(harness.visit("a", Incarnation::FIRST), RESUMED);
}
