//! Notices that the log was restored from a backup, which gives its topic a new ID.
//!
//! Clients have moved on since the backup. They have released the packet identifiers that it reserves, so a QoS 2
//! publication with one of them is a new message, and must not be dropped as a repetition.

use super::State;
use super::records::Record;

impl State {
    /// Logs the ID of the topic if it is new. This must precede the first command.
    pub(crate) fn set_topic(&mut self, topic: [u8; 16]) {
        if self.topic != Some(topic) {
            self.record(Record::Topic(topic));
        }
    }

    pub(super) fn apply_topic(&mut self, topic: [u8; 16]) {
        if self.topic.replace(topic).is_some_and(|previous| previous != topic) {
            self.sessions.values_mut().for_each(|session| session.reserved.clear());
            // The backup of another partition can be older, and lack members.
            self.groups.is_announced = false;
        }
    }
}
