//! Notices that the log was restored from a backup, which gives its topic a new ID.
//!
//! Clients have moved on since the backup. They have released the packet identifiers that it reserves, so a QoS 2
//! publication with one of them is a new message, and must not be dropped as a repetition.

use broker_metadata::internal_topic::RESTORED_ID_PREFIX;

use super::State;
use super::records::Record;

impl State {
    /// Logs the ID of the topic if it is new. This must precede the first command.
    pub(crate) fn set_topic(&mut self, topic: [u8; 16]) {
        if self.is_upgraded && self.topic != Some(topic) {
            if self.topic.is_none() && topic.starts_with(RESTORED_ID_PREFIX) {
                // The backup is older than these records. Zeros stand for the ID that its topic had.
                self.record(Record::Topic(Box::default()));
            }
            self.record(Record::Topic(Box::new(topic)));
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
