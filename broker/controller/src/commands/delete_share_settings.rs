//! Deletes the settings of a deleted share group, and with them its forward.

use broker_config::share_config::is_share_setting;
use broker_metadata::image::MetadataImage;
use broker_metadata::records::Record;
use broker_metadata::view::Access;

use crate::command::{Command, CommandContext, Decision, DecisionResult};

/// Deletes the share settings of the group with this ID. It needs only the permission to delete the group.
#[derive(Debug, Clone)]
pub struct DeleteShareSettings(pub String);

impl DeleteShareSettings {
    /// Returns the command, unless the group has no share settings.
    pub fn if_needed(image: &MetadataImage, group: &str) -> Option<Self> {
        image
            .group_overrides(group)?
            .keys()
            .any(|name| is_share_setting(name))
            .then(|| Self(group.to_owned()))
    }
}

impl Command for DeleteShareSettings {
    type Response = ();

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<()> {
        context.view().authorize_group(&self.0, Access::Delete)?;
        let names = context.image.group_overrides(&self.0).into_iter().flat_map(|overrides| overrides.keys());
        let records = names.filter(|name| is_share_setting(name)).map(|name| Record::GroupConfig {
            group: self.0.clone(),
            name: name.clone(),
            value: None,
        });
        Ok(Decision { records: records.collect(), response: () })
    }
}
