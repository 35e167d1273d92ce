//! Creates, changes and deletes [namespaces](broker_metadata::namespaces), and applies their rules to other
//! commands.

use std::borrow::Cow;

use broker_config::authorizer::USER_PREFIX;
use broker_config::topic_config::selects_memory;
use broker_metadata::image::{MetadataImage, TopicChange};
use broker_metadata::limits::NAMESPACE_STEM_BYTES_MAX;
use broker_metadata::messaging::exchange::SYSTEM_DELAYS;
use broker_metadata::messaging::vhost::{DEFAULT_VHOST, Permission, Vhost};
use broker_metadata::namespaces::role::{Role, is_grant};
use broker_metadata::namespaces::{
    DEPTH_MAX, Namespace, NamespaceQuota, NamespaceSettings, Namespaces, charged_vhost,
};
use broker_metadata::records::Record;
use broker_metadata::records::access::Object;
use broker_metadata::records::acl::{Acl, WILDCARD};
use broker_metadata::records::messaging::MessagingRecord;
use broker_metadata::view::Access;
use wire::kafka::ErrorCode;

use super::alter_user::check_user_name;
use super::create_topic::{CreateTopic, checked_override};
use super::{user_removal, views};
use crate::command::{Command, CommandContext, CommandError, Decision, DecisionResult};
use crate::limits::{ACLS_BYTES_MAX, ATTRIBUTES_BYTES_MAX, NAMESPACE_USERS_MAX, VHOSTS_MAX};

/// A change to one namespace. It requires `Alter` on the cluster.
#[derive(Debug, Clone)]
pub struct ChangeNamespace {
    /// The name of the namespace.
    pub name: String,
    /// The change to apply.
    pub change: NamespaceChange,
}

/// The kinds of [`ChangeNamespace`].
#[derive(Debug, Clone)]
pub enum NamespaceChange {
    /// Creates the namespace with its virtual host.
    Create {
        /// The initial settings.
        settings: SettingChanges,
        /// Whether an existing virtual host and existing topics may become part of it.
        adopts: bool,
    },
    /// Changes quotas and topic defaults.
    Alter(SettingChanges),
    /// Deletes the namespace, which must be empty, with its virtual host, roles and grants.
    Delete,
}

/// Settings with their new values. `None` removes a setting.
#[derive(Debug, Clone, Default)]
pub struct SettingChanges {
    /// The changes to quotas.
    pub quotas: Vec<(NamespaceQuota, Option<u64>)>,
    /// The changes to topic defaults.
    pub defaults: Vec<(String, Option<String>)>,
}

type Planned = Result<Vec<Record>, CommandError>;

impl Command for ChangeNamespace {
    type Response = ();

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<()> {
        let (image, name) = (context.image, self.name.as_str());
        context.view().authorize_cluster(Access::Alter)?;
        let mut records = Vec::new();
        let existing =
            || image.namespace(name).zip(image.messaging().vhost(name)).ok_or_else(|| not_found(name));
        match &self.change {
            NamespaceChange::Create { settings, adopts } => {
                let vhost = new_vhost(image, name, *adopts)?;
                records.push(settings.to_record(image, &vhost, NamespaceSettings::default())?);
            }
            NamespaceChange::Alter(settings) => {
                let (namespace, vhost) = existing()?;
                records.push(settings.to_record(image, vhost, namespace.settings.as_ref().clone())?);
            }
            NamespaceChange::Delete => {
                let (namespace, vhost) = existing()?;
                records.extend(delete(image, namespace, vhost)?);
            }
        }
        Ok(Decision { records, response: () })
    }
}

/// Returns the error for a namespace that does not exist.
pub fn not_found(name: &str) -> CommandError {
    let message = format!("Namespace '{name:.255}' does not exist. See `corelane namespace list`.");
    CommandError::new(ErrorCode::ResourceNotFound, message)
}

/// Checks the name of a topic that a Kafka client creates, and adds the defaults of its namespaces.
pub(super) fn prepare_topic<'a>(
    image: &MetadataImage,
    topic: &'a CreateTopic,
) -> Result<Cow<'a, CreateTopic>, CommandError> {
    let namespaces = image.namespaces();
    if let Some(prefix) = namespaces
        .colliding(&topic.name)
        .filter(|_| !topic.allows_similar_name && !image.has_topic(&topic.name))
    {
        let text = format!(
            "The name is reserved, because it could collide with a topic of the namespace with the prefix '{prefix}'."
        );
        return Err(CommandError::new(ErrorCode::InvalidTopicException, text));
    }
    let defaults = namespaces.containing(&topic.name).flat_map(|namespace| &namespace.settings.defaults);
    let mut configs: Vec<_> =
        defaults.map(|(name, value)| (name.as_str().into(), Some(value.as_str().into()))).collect();
    if configs.is_empty() || views::is_view(topic) {
        return Ok(Cow::Borrowed(topic));
    }
    // The last value of a setting wins.
    configs.extend(topic.configs.iter().cloned());
    Ok(Cow::Owned(CreateTopic { configs, ..topic.clone() }))
}

/// Checks that the records of any command, which have been applied to `image`, respect the quotas of namespaces.
pub(crate) fn check_quotas(
    image: &MetadataImage,
    before: &Namespaces,
    records: &[Record],
    changes: &[TopicChange],
) -> Result<(), CommandError> {
    // A virtual host has one such exchange, which its commits need however full the namespace is.
    let is_system_delays = |record: &Record| matches!(record, Record::Messaging(it) if matches!(&**it, MessagingRecord::Exchange(it) if it.name == SYSTEM_DELAYS));
    if image.namespaces().is_empty() || (changes.len() == 1 && records.last().is_some_and(is_system_delays)) {
        return Ok(());
    }
    let topics = changes.iter().filter_map(|change| match change {
        TopicChange::Created(topic) | TopicChange::Changed { after: topic, .. } => Some(topic.name.as_str()),
        TopicChange::Removed(_) => None,
    });
    let others = records.iter().filter_map(|record| match record {
        Record::GroupConfig { group, .. } => Some(group.as_str()),
        Record::Messaging(record) => Some(image.namespace(charged_vhost(record)?)?.prefix.as_str()),
        _ => None,
    });
    topics.chain(others).try_for_each(|name| image.namespaces().check_growth(before, name)).map_err(violation)
}

/// Checks that nothing crosses the boundaries of the namespaces which `records` have added to `image`.
pub(crate) fn check_isolation(
    image: &MetadataImage,
    before: &Namespaces,
    records: &[Record],
) -> Result<(), CommandError> {
    for record in records {
        let Record::Messaging(record) = record else { continue };
        let MessagingRecord::Namespace { prefix, .. } = &**record else { continue };
        let owner = image.namespaces().containing(prefix).last();
        let Some(Namespace { name, .. }) = owner.filter(|_| before.owner(prefix) != prefix) else { continue };
        let mut inside = image.messaging().vhosts().filter(|vhost| vhost.prefix.starts_with(prefix));
        if let Some(vhost) = inside.find(|vhost| image.namespace(&vhost.name).is_none()) {
            return Err(violation(format!(
                "Namespace '{name}' would contain the queues of vhost '{}'. If that is intended, first make that \
                 vhost a namespace with --adopt.",
                vhost.name
            )));
        }
        if let Some(crossing) = image.find_crossing(prefix) {
            return Err(violation(format!(
                "Namespace '{name}' would not be isolated, because {crossing}. Change or delete that first."
            )));
        }
    }
    Ok(())
}

/// Returns whether the client has the role `read` or `write` in `vhost`. Its server-named queues must then be
/// temporary, because stored ones would outlive the role and use up the namespace's quotas.
pub(super) fn allows_only_temporary_queues(context: &CommandContext<'_>, vhost: &Vhost) -> bool {
    let permissions = context.session.principal.user().and_then(|user| vhost.permissions.get(user));
    context.image.namespace(&vhost.name).is_some()
        && permissions
            .is_some_and(|found| found.pattern(Permission::Configure) == Role::Read.vhost_patterns()[0])
}

impl SettingChanges {
    fn to_record(
        &self,
        image: &MetadataImage,
        vhost: &Vhost,
        mut settings: NamespaceSettings,
    ) -> Result<Record, CommandError> {
        let invalid_config = |text| CommandError::new(ErrorCode::InvalidConfig, text);
        for (quota, value) in &self.quotas {
            match value {
                Some(value) => settings.quotas.insert(*quota, *value),
                None => settings.quotas.remove(quota),
            };
        }
        for (name, value) in &self.defaults {
            if name.starts_with("view.")
                || name.starts_with("mirror.")
                || selects_memory(name, value.as_deref())
            {
                return Err(invalid_config(format!("{name} cannot have a default.")));
            }
            if let Some(value) = value {
                settings.defaults.insert(name.clone(), checked_override(name, value)?);
            } else if settings.defaults.remove(name).is_none() {
                let advice = broker_config::did_you_mean(name, settings.defaults.keys().map(String::as_str));
                let end = if advice.is_empty() { "." } else { &advice };
                return Err(invalid_config(format!("The namespace has no default for {name}{end}")));
            }
        }
        if !self.defaults.is_empty() {
            let parents =
                image.namespaces().containing(&vhost.prefix).filter(|outer| outer.prefix != vhost.prefix);
            let effective =
                parents.flat_map(|parent| parent.settings.defaults.clone()).chain(settings.defaults.clone());
            image.check_topic_overrides(&effective.collect()).map_err(invalid_config)?;
        }
        let record = settings.to_record(vhost);
        if record.bytes() > ATTRIBUTES_BYTES_MAX {
            return Err(invalid_config(format!(
                "The settings are larger than {ATTRIBUTES_BYTES_MAX} bytes."
            )));
        }
        Ok(record.into())
    }
}

/// Returns the virtual host of a new namespace, which may exist already.
fn new_vhost(image: &MetadataImage, name: &str, adopts: bool) -> Result<Vhost, CommandError> {
    if image.namespace(name).is_some() {
        return Err(invalid(format!("Namespace '{name}' already exists.")));
    }
    let definitions = image.messaging();
    let existing = definitions.vhost(name).filter(|_| name != DEFAULT_VHOST);
    let vhost = if let Some(vhost) = existing {
        vhost.as_ref().clone()
    } else {
        check_name(name)?;
        let prefix = format!("{name}.");
        if definitions.new_prefix(name) != prefix {
            return Err(violation(format!(
                "The prefix '{prefix}' is taken by a vhost with a similar name. Adopt that vhost, or choose another name."
            )));
        }
        if definitions.vhosts().len() >= VHOSTS_MAX {
            return Err(violation(format!("The limit of {VHOSTS_MAX} namespaces and vhosts is reached.")));
        }
        Vhost::new(name, &prefix)
    };
    if let Some(other) = image.namespaces().colliding_with_prefix(&vhost.prefix) {
        return Err(violation(format!(
            "Its topics could collide with those of the namespace with the prefix '{other}'. Choose another name."
        )));
    }
    match find_content(image, &vhost.prefix).or_else(|| existing.map(|_| format!("vhost '{name}'"))) {
        Some(content) if !adopts => Err(violation(format!(
            "The prefix '{}' is in use by {content}. Use --adopt to make everything with that prefix part of the namespace.",
            vhost.prefix
        ))),
        _ => Ok(vhost),
    }
}

fn check_name(name: &str) -> Result<(), CommandError> {
    let is_alphanumeric = |c: char| c.is_ascii_alphanumeric();
    let is_valid = |part: &str| {
        part.starts_with(is_alphanumeric)
            && part.ends_with(is_alphanumeric)
            && part.chars().all(|c| is_alphanumeric(c) || c == '-' || c == '_')
    };
    if name.len() <= NAMESPACE_STEM_BYTES_MAX
        && name.split('.').count() <= DEPTH_MAX
        && name.split('.').all(is_valid)
    {
        return Ok(());
    }
    Err(invalid(format!(
        "The name must be one word, such as acme, or two words with a dot, such as acme.billing, and have at most \
         {NAMESPACE_STEM_BYTES_MAX} characters. A word consists of letters and digits, with '-' or '_' between them."
    )))
}

/// Names a topic or a nested namespace that has `prefix`.
fn find_content(image: &MetadataImage, prefix: &str) -> Option<String> {
    let nested = image.namespaces().under(prefix).find(|namespace| namespace.prefix.len() > prefix.len());
    let topic = image.topics_with_prefix(prefix).next().map(|topic| format!("topic '{}'", topic.name));
    nested.map(|namespace| format!("namespace '{}'", namespace.name)).or(topic)
}

fn delete(image: &MetadataImage, namespace: &Namespace, vhost: &Vhost) -> Planned {
    let queue = vhost.queues.keys().next().map(|queue| format!("queue '{queue}'"));
    if let Some(content) = queue.or_else(|| find_content(image, &namespace.prefix)) {
        return Err(violation(format!("The namespace is not empty: it contains {content}.")));
    }
    // The grants in the vhost are removed with it.
    let grants = image.grants(None).filter_map(|(user, object, _)| {
        let (Object::Topic(name) | Object::Group(name) | Object::TransactionalId(name)) = object else {
            return None;
        };
        name.starts_with(namespace.prefix.as_str()).then(|| user_removal::grant_removal(user, object))
    });
    let roles = image.acls().list(None).filter(|acl| is_grant(acl, &namespace.prefix));
    let removal = MessagingRecord::RemoveNamespace { name: namespace.name.to_string() };
    Ok(roles
        .map(|acl| Record::RemoveAcl(Box::new(Acl::clone(acl))))
        .chain(grants)
        .chain([removal.into()])
        .collect())
}

/// Returns the records that replace or remove the role of a user. The caller must have authorized the change.
pub(super) fn set_role(image: &MetadataImage, namespace: &str, user: &str, role: Option<Role>) -> Planned {
    let vhost = image.namespace(namespace).and(image.messaging().vhost(namespace));
    let vhost = vhost.ok_or_else(|| not_found(namespace))?;
    check_user_name(user)?;
    let (acls, principal) = (image.acls(), [USER_PREFIX, user].concat());
    let grants = acls.list(Some(&principal)).filter(|acl| is_grant(acl, &vhost.prefix));
    let mut records: Vec<_> = grants.map(|acl| Record::RemoveAcl(Box::new(Acl::clone(acl)))).collect();
    let (is_member, name) = (vhost.permissions.contains_key(user), vhost.name.to_string());
    let Some(role) = role else {
        if is_member {
            records.push(MessagingRecord::RemovePermissions { vhost: name, user: user.to_owned() }.into());
        } else if records.is_empty() {
            let message = format!("User '{user}' has no role in namespace '{name}'.");
            return Err(CommandError::new(ErrorCode::ResourceNotFound, message));
        }
        return Ok(records);
    };
    if !acls.are_enforced() {
        let text = "A role would have no effect, because authorization is not enabled. Set authorizer.class.name first.";
        return Err(CommandError::new(ErrorCode::SecurityDisabled, text));
    }
    if user == WILDCARD || user.starts_with(USER_PREFIX) {
        return Err(invalid(format!("Expected the name of one user, without '{USER_PREFIX}'.")));
    }
    if !is_member && vhost.permissions.size() >= NAMESPACE_USERS_MAX {
        return Err(violation(format!(
            "The limit of {NAMESPACE_USERS_MAX} users in a namespace is reached."
        )));
    }
    let wanted = role.acls(&vhost.prefix, user);
    if acls.bytes() + wanted.iter().map(Acl::bytes).sum::<usize>() > ACLS_BYTES_MAX {
        return Err(violation(format!(
            "ACLs are limited to {ACLS_BYTES_MAX} bytes in total. Delete some first."
        )));
    }
    records.extend(wanted.into_iter().map(|acl| Record::Acl(Box::new(acl))));
    records.push(
        MessagingRecord::Permissions { vhost: name, user: user.to_owned(), patterns: role.vhost_patterns() }
            .into(),
    );
    Ok(records)
}

fn invalid(message: String) -> CommandError {
    CommandError::new(ErrorCode::InvalidRequest, message)
}

fn violation(message: String) -> CommandError {
    CommandError::new(ErrorCode::PolicyViolation, message)
}
