//! The MQTT topics that a user may publish to and receive.
//!
//! Permissions are MQTT topic filters, in which `{username}` and `{client_id}` stand for those of the client. A value
//! is compared literally with a part of one level, so a client ID such as `#` or `a/b` gains no access.

use crate::limits::{PATTERN_BYTES_MAX, TOPIC_PERMISSION_FILTERS_MAX};
use crate::records::messaging::MessagingRecord;

/// The exchange that carries MQTT topics. Topic permissions apply to it over every protocol.
pub const MQTT_EXCHANGE: &str = "amq.topic";
/// The name of the entry for the users who have none of their own.
pub const OTHER_USERS: &str = "*";

const USER_VARIABLE: &str = "{username}";
const CLIENT_ID_VARIABLE: &str = "{client_id}";

/// The topic permissions of one user in one virtual host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicPermissions {
    /// The filters of the topics that the user may publish to.
    pub write: Vec<String>,
    /// The filters of the topics whose messages the user may receive.
    pub read: Vec<String>,
}

/// The values of the variables in a filter.
#[derive(Debug, Clone, Copy)]
pub struct Identity<'a> {
    /// The user name, without a virtual host.
    pub user: &'a str,
    /// The MQTT client ID. Without one, a filter with `{client_id}` grants nothing.
    pub client_id: Option<&'a str>,
}

impl TopicPermissions {
    /// Checks the number and the syntax of the filters.
    ///
    /// # Errors
    /// Returns a message that names the invalid filter.
    pub fn validate(&self) -> Result<(), String> {
        if self.write.len() + self.read.len() > TOPIC_PERMISSION_FILTERS_MAX {
            return Err(format!("a user can have at most {TOPIC_PERMISSION_FILTERS_MAX} topic filters"));
        }
        for filter in self.write.iter().chain(&self.read) {
            let is_valid_level = |(from_end, level): (usize, &str)| {
                level == "+" || (level == "#" && from_end == 0) || !level.contains(['+', '#'])
            };
            let literals = filter.replace(USER_VARIABLE, "").replace(CLIENT_ID_VARIABLE, "");
            let fault = if filter.is_empty() || filter.len() > PATTERN_BYTES_MAX {
                format!("it must have 1 to {PATTERN_BYTES_MAX} bytes")
            } else if !filter.rsplit('/').enumerate().all(is_valid_level) {
                "a wildcard must fill its level, and # must be the last level".to_owned()
            } else if ["{", "}", "%u", "%c"].iter().any(|unknown| literals.contains(unknown)) {
                format!("the only variables are {USER_VARIABLE} and {CLIENT_ID_VARIABLE}")
            } else {
                continue;
            };
            return Err(format!("invalid topic filter '{filter:.100}': {fault}"));
        }
        Ok(())
    }

    /// Returns the record that sets the permissions.
    pub fn to_record(&self, vhost: &str, user: &str) -> MessagingRecord {
        let Self { write, read } = self.clone();
        MessagingRecord::TopicPermissions { vhost: vhost.to_owned(), user: user.to_owned(), write, read }
    }
}

/// The share of a filter's topics that a permission must include.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extent {
    All,
    Some,
}

impl Identity<'_> {
    /// Returns whether the filter `granted` includes a topic, or that share of the topics of another filter.
    pub(crate) fn is_granted(self, granted: &str, requested: &str, extent: Extent) -> bool {
        let (mut granted, mut requested) = (granted.split('/'), requested.split('/'));
        loop {
            let is_level_granted = match (granted.next(), requested.next()) {
                (Some("#"), _) | (None, None) => return true,
                (_, Some("#")) => return extent == Extent::Some,
                (None, _) | (_, None) => false,
                (Some("+"), _) => true,
                (_, Some("+")) => extent == Extent::Some,
                (Some(template), Some(level)) => self.strip_expansion(template, level) == Some(""),
            };
            if !is_level_granted {
                return false;
            }
        }
    }

    /// Returns the rest of `level` if it starts with `template` after the variables are replaced.
    fn strip_expansion<'l>(self, mut template: &str, mut level: &'l str) -> Option<&'l str> {
        while let Some(at) = template.find('{') {
            let (literal, variable) = template.split_at(at);
            let (value, rest) = match variable.strip_prefix(USER_VARIABLE) {
                Some(rest) => (self.user, rest),
                None => (self.client_id?, variable.strip_prefix(CLIENT_ID_VARIABLE)?),
            };
            (template, level) = (rest, level.strip_prefix(literal)?.strip_prefix(value)?);
        }
        level.strip_prefix(template)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reader(filter: &str) -> TopicPermissions {
        TopicPermissions { write: Vec::new(), read: vec![filter.to_owned()] }
    }

    #[test]
    fn wider_filter_overlaps_but_is_not_covered() {
        let ann = Identity { user: "ann", client_id: None };
        let covers = |filter, extent| ann.is_granted("a/+/u-{username}/#", filter, extent);
        let access = |filter| (covers(filter, Extent::All), covers(filter, Extent::Some));
        assert_eq!(["a/b/u-ann", "a/+/u-ann/#"].map(access), [(true, true); 2]);
        assert_eq!(["#", "a/#", "a/b/+"].map(access), [(false, true); 3]);
        assert_eq!(["a/b", "b/#", "a/b/u-anna"].map(access), [(false, false); 3]);
    }

    #[test]
    fn client_id_cannot_add_wildcards_or_levels() {
        let may_read = |client_id, filter| {
            Identity { user: "ann", client_id }.is_granted("d/{client_id}", filter, Extent::All)
        };
        assert!(may_read(Some("x"), "d/x"));
        assert!(!may_read(None, "d/"));
        for (client_id, filter) in [("#", "d/x"), ("#", "d/#"), ("+", "d/+"), ("x/y", "d/x/y")] {
            assert!(!may_read(Some(client_id), filter), "{client_id} {filter}");
        }
    }

    #[test]
    fn misplaced_wildcards_and_unknown_variables_are_rejected() {
        for filter in ["", "a#", "#/a", "{clientid}", "d/%c"] {
            assert!(reader(filter).validate().is_err(), "{filter}");
        }
        reader("+/{username}-{client_id}/#").validate().unwrap();
    }
}
