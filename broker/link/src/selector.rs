//! The regular expressions that select topics and groups.

use std::sync::Arc;

use broker_controller::command::CommandError;
use broker_filter::regex::NameRegex;
use broker_metadata::records::link::LinkDefinition;
use broker_metadata::topic_name::PARKING_SUFFIX;
use broker_server::operations::invalid;

/// A regular expression that must match a whole name, as in Kafka.
#[derive(Clone)]
pub(crate) struct Selector(Option<Arc<NameRegex>>);

/// The expressions of a link. Compiling them is slow, so the control loop does it only once.
#[derive(Clone)]
pub(crate) struct Selection {
    pub(crate) topics: Selector,
    pub(crate) groups: Selector,
}

impl Selection {
    pub(crate) fn of(link: &LinkDefinition) -> Result<Self, CommandError> {
        let compile = |text: &str| Selector::new(Some(text).filter(|text| *text != ".*"));
        Ok(Self { topics: compile(&link.topics)?, groups: compile(&link.groups)? })
    }
}

impl Selector {
    /// Compiles an expression. `None` selects the link as a whole.
    pub(crate) fn new(expression: Option<&str>) -> Result<Self, CommandError> {
        let compile = |text: &str| {
            NameRegex::new(text)
                .map(Arc::new)
                .map_err(|reason| invalid(format!("'{text:.100}' is not a regular expression: {reason}.")))
        };
        expression.map(compile).transpose().map(Self)
    }

    pub(crate) fn is_whole_link(&self) -> bool {
        self.0.is_none()
    }

    /// Returns whether `name` is selected. A topic's parked half messages are selected with it.
    pub(crate) fn matches(&self, name: &str) -> bool {
        let mut names = std::iter::once(name).chain(name.strip_suffix(PARKING_SUFFIX));
        self.0.as_ref().is_none_or(|pattern| names.any(|name| pattern.is_whole_match(name)))
    }
}
