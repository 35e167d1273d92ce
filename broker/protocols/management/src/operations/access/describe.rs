//! `access/list` and `access/describe`: the users, and the rules of every kind that apply to one.

use std::collections::{BTreeMap, BTreeSet};

use broker_metadata::access::{Action, ForwardId, Object, Rights, Role};
use broker_metadata::image::MetadataImage;
use broker_metadata::messaging::topic_permissions::OTHER_USERS;
use broker_metadata::messaging::vhost::{Permission, Vhost};
use broker_metadata::records::acl::{self, Access, CLUSTER, Pattern, Resource, WILDCARD};
use broker_operations::access::{Describe, Description, List, Right, User};
use broker_operations::forwards::Forward;
use broker_operations::{Page, Reference};
use broker_server::operations::Reply;
use broker_server::yielding;

use super::decisions::{Examined, KAFKA, MANAGEMENT, QUEUE_PROTOCOLS, VHOST_PROTOCOLS, kebab_case};
use super::known;
use crate::limits::{ACCESS_QUEUES_MAX, ACCESS_RULES_MAX, OPERATION_ITEMS_MAX};
use crate::operations::{Call, forwards, item_limit, to_strings};

const ALL: &[&str] = &["all"];
pub(super) const EVERY_USER: &str = "User:*";

pub(super) async fn list(call: &Call, request: List) -> Reply<Page<User>> {
    let (image, limit, after) =
        (call.caller.context.shard.image(), item_limit(request.limit), request.after.as_deref());
    let access_keys = call.access_keys();
    let (only, mut names) = (request.user.as_deref(), BTreeSet::new());
    yielding::for_each(known::listed_names(&image, &access_keys), |name| {
        if Some(name) > after
            && (!request.disabled || image.is_disabled(name))
            && only.is_none_or(|only| only == name)
            && names.insert(name)
            && names.len() > limit
        {
            names.pop_last();
        }
    })
    .await;
    let items = yielding::collect(names.iter().map(|name| summary(&Examined::new(call, name)))).await;
    let next = names.last().copied().filter(|_| names.len() == limit).map(str::to_owned);
    Ok(Page { items, next, missing_nodes: Vec::new() })
}

pub(super) async fn user(call: &Call, request: Describe) -> Reply<Description> {
    let user = Examined::requested(call, &request.user, request.force).await?;
    let (image, sees_all) = (&user.topology.image, call.has(Access::Describe));
    let (mut rights, mut notes) = (general_rights(&user), Vec::new());
    if image.is_disabled(user.name) {
        notes.push("the user is disabled, so none of its rights apply".to_owned());
    }
    let (mut readable, queue_topic_protocols) = (None, [user.topic_protocols, QUEUE_PROTOCOLS].concat());
    for (_, object, granted) in image.grants(Some(user.name)) {
        let queues = reached_queues(image, object).await;
        let protocols = match object {
            Object::Topic(_) if !queues.is_empty() => queue_topic_protocols.as_slice(),
            Object::Topic(_) | Object::Group(_) => user.topic_protocols,
            Object::TransactionalId(_) => KAFKA,
            Object::Queue { .. } | Object::Exchange { .. } => QUEUE_PROTOCOLS,
            Object::MqttTopic { .. } => VHOST_PROTOCOLS,
        };
        let named = Reference::new(object.kind(), object.vhost(), object.name());
        rights.push(right(named, &granted.names().collect::<Vec<_>>(), "grant", protocols));
        let room = ACCESS_QUEUES_MAX.min(ACCESS_RULES_MAX.saturating_sub(rights.len()));
        rights
            .extend(queues.iter().take(room).filter_map(|queue| queue_right(&user, object, granted, queue)));
        notes.extend((queues.len() > room).then(|| format!("the grant on {object} reaches more queues")));
        if sees_all {
            notes.extend(user.ineffective(object, granted));
        }
        if granted.read && matches!(object, Object::Topic(_)) {
            readable = Some(object);
        }
        reactor::yield_if_needed().await;
    }
    let mut is_complete = add_acls(&user, sees_all, &mut rights).await;
    yielding::for_each(image.messaging().vhosts(), |vhost| {
        is_complete &= rights.len() < ACCESS_RULES_MAX;
        if rights.len() < ACCESS_RULES_MAX {
            add_vhost_rights(&user, vhost, &mut rights);
        }
    })
    .await;
    notes.extend(
        (!is_complete).then(|| "the user has too many rules to show all; use `corelane user can`".to_owned()),
    );
    notes.extend(readable.and_then(|topic| user.reading_note(topic)));
    notes.extend(user.password_note(call));

    let mut owned = Vec::new();
    let is_owned =
        |forward: &ForwardId| image.forward_owner(forward).is_some_and(|owner| owner.user == user.name);
    yielding::for_each(image.scan_forwards(), |forward| owned.extend(forward.filter(is_owned))).await;
    let forwards = forward_rows(call, &owned).await;
    Ok(Description { summary: summary(&user), rights, forwards, forwards_count: owned.len(), notes })
}

/// Describes as many of `ids` as fit in one page.
pub(super) async fn forward_rows(call: &Call, ids: &[ForwardId]) -> Vec<Forward> {
    yielding::collect(ids.iter().take(OPERATION_ITEMS_MAX).map(|id| forwards::row(&call.messaging, id))).await
}

pub(super) fn open_kafka_note(image: &MetadataImage) -> Option<String> {
    let note = "authorization is not enabled, so every client of a Kafka listener has all rights; set authorizer.class.name";
    (!image.acls().are_enforced()).then(|| note.to_owned())
}

/// Returns the queues whose topics a grant on `object` covers, up to one more than [`ACCESS_QUEUES_MAX`].
async fn reached_queues(image: &MetadataImage, object: &Object) -> Vec<Object> {
    let (Object::Topic(name), mut queues) = (object, Vec::new()) else { return Vec::new() };
    for topic in image.topics_with_prefix(object.prefix().unwrap_or(name)) {
        if queues.len() > ACCESS_QUEUES_MAX || (object.prefix().is_none() && *topic.name != **name) {
            break;
        }
        let owner = image.messaging().owner_of_topic(&topic.id);
        if let Some(queue) = owner.filter(|queue| queue.rule.is_none() && !queue.is_delay_queue) {
            queues.push(Object::Queue { vhost: queue.vhost.to_string(), name: queue.name.to_string() });
        }
        reactor::yield_if_needed().await;
    }
    queues
}

/// Returns what the rights `granted` on `topic` allow on a queue that it reaches, if anything.
fn queue_right(user: &Examined<'_>, topic: &Object, granted: Rights, queue: &Object) -> Option<Right> {
    let is_allowed = |right: &&str| {
        *right != "manage" && user.verdicts(queue, right).first().is_some_and(|it| it.explanation.is_allowed)
    };
    let operations: Vec<_> = granted.names().filter(is_allowed).collect();
    let named = Reference::new(queue.kind(), queue.vhost(), queue.name());
    (!operations.is_empty()).then(|| right(named, &operations, &format!("grant on {topic}"), QUEUE_PROTOCOLS))
}

fn summary(user: &Examined<'_>) -> User {
    let (image, name) = (&user.topology.image, user.name);
    let mechanisms =
        image.users().credentials(name).map(|credential| credential.hash.name().to_owned()).collect();
    let is_administrator = user.allows(Action::Manage(Role::Administrator))
        || (image.acls().are_enforced()
            && user.allows(Action::Kafka(Access::Alter, Resource::Cluster, CLUSTER)));
    User {
        user: name.to_owned(),
        mechanisms,
        has_password: image.has_password(name),
        has_old_password: image.users().has_old_password(name),
        has_access_key: user.has_access_key,
        tags: to_strings(&tags(user)),
        administrator: is_administrator,
        disabled: image.is_disabled(name),
    }
}

fn tags<'a>(user: &'a Examined<'_>) -> Vec<&'a str> {
    let attributes = user.topology.image.messaging().user(user.name);
    attributes.into_iter().flat_map(|attributes| &attributes.tags).map(String::as_str).collect()
}

/// Returns a rule that allows `operations`.
fn right(object: Reference, operations: &[&str], source: &str, protocols: &[&str]) -> Right {
    Right {
        object,
        operations: to_strings(operations),
        effect: "allow".to_owned(),
        source: source.to_owned(),
        protocols: to_strings(protocols),
    }
}

/// Returns the rights that come from settings and tags.
fn general_rights(user: &Examined<'_>) -> Vec<Right> {
    const OPEN_BY_DEFAULT: &str = "allow.everyone.if.no.acl.found";
    let (image, everything, mut rights) =
        (&user.topology.image, Reference::new("any", None, WILDCARD), Vec::new());
    if user.is_superuser {
        rights.push(right(everything, ALL, "superuser", ALL));
    } else if !image.acls().are_enforced() {
        rights.push(right(everything, ALL, "no authorizer", user.topic_protocols));
    } else if image.settings().text(OPEN_BY_DEFAULT).is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        rights.push(right(
            Reference::new("any", None, "without an ACL"),
            ALL,
            OPEN_BY_DEFAULT,
            user.topic_protocols,
        ));
    }
    let tags = tags(user);
    rights.extend(
        (!tags.is_empty())
            .then(|| right(Reference::new("cluster", None, CLUSTER), &tags, "tags", MANAGEMENT)),
    );
    rights
}

/// Adds a row for each set of ACLs that differ only in their operation. Returns whether all ACLs were visited.
async fn add_acls(user: &Examined<'_>, sees_all: bool, rights: &mut Vec<Right>) -> bool {
    let (image, principal) = (&user.topology.image, format!("User:{}", user.name));
    if user.is_superuser || !image.acls().are_enforced() {
        return true;
    }
    let mut acls = image.acls().list(Some(&principal)).chain(image.acls().list(Some(EVERY_USER)));
    let mut sets = BTreeMap::<_, (&acl::Acl, Vec<String>)>::new();
    yielding::for_each(acls.by_ref().take(ACCESS_RULES_MAX), |acl| {
        // A DENY for all users can name the topics of any namespace.
        if sees_all || acl.permission == acl::Permission::Allow || acl.principal == principal {
            let key = (acl.permission, acl.resource, &acl.name, acl.pattern, &acl.principal, &acl.host);
            sets.entry(key).or_insert((&**acl, Vec::new())).1.push(kebab_case(acl.access));
        }
    })
    .await;
    yielding::for_each(sets.into_values(), |(acl, operations)| {
        let (is_deny, is_prefix) =
            (acl.permission == acl::Permission::Deny, acl.pattern == Pattern::Prefixed);
        let source = if acl.principal == EVERY_USER { "ACL for all users" } else { "ACL" };
        let source =
            if acl.host == WILDCARD { source.to_owned() } else { format!("{source} from {}", acl.host) };
        let is_wide = is_deny && matches!(acl.resource, Resource::Topic | Resource::Cluster);
        let name = [acl.name.as_str(), if is_prefix { WILDCARD } else { "" }].concat();
        rights.push(Right {
            object: Reference::new(&kebab_case(acl.resource), None, &name),
            operations,
            effect: kebab_case(acl.permission),
            source,
            protocols: to_strings(if is_wide { ALL } else { user.protocols_of(acl.resource) }),
        });
    })
    .await;
    acls.next().is_none()
}

/// Adds the user's patterns in a virtual host, and the MQTT topics that they open.
fn add_vhost_rights(user: &Examined<'_>, vhost: &Vhost, rights: &mut Vec<Right>) {
    let Some(permissions) = vhost.permissions.get(user.name).filter(|_| !user.is_superuser) else { return };
    let named = |kind, name: &str| Reference::new(kind, Some(&vhost.name), name);
    let image = &user.topology.image;
    if let Some(role) = image.namespace(&vhost.name).and_then(|it| image.role_of(&it.prefix, user.name)) {
        rights.push(right(Reference::new("namespace", None, &vhost.name), &[role.name()], "role", ALL));
    }
    let mut patterns = BTreeMap::<_, Vec<_>>::new();
    for (permission, name) in
        [(Permission::Configure, "configure"), (Permission::Write, "write"), (Permission::Read, "read")]
    {
        patterns.entry(permissions.pattern(permission)).or_default().push(name);
    }
    for (pattern, operations) in patterns.into_iter().filter(|(pattern, _)| !pattern.is_empty()) {
        rights.push(right(named("pattern", pattern), &operations, "vhost permission", QUEUE_PROTOCOLS));
    }
    let is_allowed = |object: &Object, operation| {
        user.verdicts(object, operation).first().is_some_and(|verdict| verdict.explanation.is_allowed)
    };
    // NUL stands for the names that no rule mentions.
    if is_allowed(&Object::Queue { vhost: vhost.name.to_string(), name: "\0".to_owned() }, "write") {
        rights.push(right(
            named("queue", WILDCARD),
            &["write"],
            "vhost permission on amq.default",
            QUEUE_PROTOCOLS,
        ));
    }
    let filters = vhost.topic_permissions.get(user.name).or_else(|| vhost.topic_permissions.get(OTHER_USERS));
    let all_topics = vec!["#".to_owned()];
    let (read, write, source) = filters
        .map_or((&all_topics, &all_topics, "vhost permission on amq.topic"), |filters| {
            (&filters.read, &filters.write, "MQTT permission")
        });
    for (operation, filters) in [("read", read), ("write", write)] {
        for filter in filters {
            if is_allowed(
                &Object::MqttTopic { vhost: vhost.name.to_string(), filter: filter.clone() },
                operation,
            ) {
                rights.push(right(named("mqtt-topic", filter), &[operation], source, VHOST_PROTOCOLS));
            }
        }
    }
}
