//! Lists the access that ends at cluster version [`UNIFIED_ACCESS`], by running the
//! evaluator with the rules before and after it. The result is the same at either version.

use std::collections::BTreeSet;
use std::iter::once;

use broker_config::authorizer::USER_PREFIX;
use tracing::warn;

use super::action::{Action, Actor, QueueOperation, Role, SERVER_NAMED_QUEUES, VhostAction};
use super::evaluator::Evaluator;
use super::kafka::MQTT_STORES;
use super::reason::Refused;
use crate::image::MetadataImage;
use crate::limits::UPGRADE_SUMMARY_CHECKS_MAX;
use crate::messaging::topic_permissions::MQTT_EXCHANGE;
use crate::messaging::vhost::{Permission, Vhost};
use crate::records::access::Authority;
use crate::records::acl::{self, Access, Acl, CLUSTER, Resource, WILDCARD};
use crate::session::Session;
use crate::version::UNIFIED_ACCESS;

const QUEUE_OPERATIONS: [(&str, QueueOperation); 6] = [
    ("create", QueueOperation::Create),
    ("redeclare", QueueOperation::Redeclare),
    ("bind", QueueOperation::Bind),
    ("read", QueueOperation::Consume),
    ("purge", QueueOperation::Purge),
    ("delete", QueueOperation::Delete),
];
const ADMINISTRATION: [(&str, Access); 3] =
    [("describe", Access::Describe), ("set-policy", Access::AlterConfigs), ("delete-vhost", Access::Delete)];

/// An operation that earlier versions allowed, and that is now refused.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Loss {
    /// The user name, or `*` for the users that only `User:*` matches.
    pub user: String,
    /// One of `topic`, `view`, `queue`, `exchange`, `mqtt-topic`, `rule` and `cluster`.
    pub kind: &'static str,
    /// The virtual host of the object, if it has one.
    pub vhost: Option<String>,
    /// The name of the object.
    pub name: String,
    /// The operation, such as `read`, or the tag that loses its effect.
    pub operation: String,
    /// The rule that refuses it, which is usually a DENY.
    pub rule: String,
}

/// An operation to compare.
struct Probe<'a> {
    kind: &'static str,
    name: &'a str,
    operation: String,
    action: Action<'a>,
}

impl MetadataImage {
    /// Returns the operations that each user loses, in order of user name.
    ///
    /// Yields `None` for each comparison without a loss. There can be millions, and the caller must be able to yield
    /// between them.
    pub fn upgrade_losses(&self) -> impl Iterator<Item = Option<Loss>> {
        let mut users = BTreeSet::new();
        if self.acls.has_enforced_denials() || self.acls.are_enforced() && self.mqtt_stores().next().is_some()
        {
            users.extend(self.acls.list(None).filter_map(|acl| acl.principal.strip_prefix(USER_PREFIX)));
            users.extend(self.messaging.users().map(|(name, _)| name.as_str()));
            for vhost in self.messaging.vhosts() {
                users.extend(vhost.permissions.keys().map(wire::kafka::Str::as_str));
            }
        }
        users.into_iter().flat_map(move |user| once(None).chain(self.losses_of(user)))
    }

    /// Logs a summary of [`Self::upgrade_losses`] if the cluster has reached the version since it was at `previous`.
    pub fn warn_of_upgrade_losses(&self, previous: u8) {
        if previous >= UNIFIED_ACCESS || self.cluster_version() < UNIFIED_ACCESS {
            return;
        }
        let mut checks = self.upgrade_losses();
        let users: BTreeSet<String> =
            checks.by_ref().take(UPGRADE_SUMMARY_CHECKS_MAX).flatten().map(|loss| loss.user).collect();
        let complete = checks.next().is_none();
        if !users.is_empty() || !complete {
            let first = users.first().map(String::as_str);
            warn!(
                users = users.len(),
                first, complete, "DENY ACLs now cover all protocols; see corelane user upgrade-report"
            );
        }
    }

    fn mqtt_stores(&self) -> impl Iterator<Item = &'static str> {
        MQTT_STORES.into_iter().filter(move |name| self.has_topic(name))
    }

    fn losses_of<'a>(&'a self, user: &'a str) -> impl Iterator<Item = Option<Loss>> + 'a {
        let denials: Vec<&Acl> =
            self.acls.of_user(user).filter(|acl| acl.permission == acl::Permission::Deny).collect();
        let has_denials = !denials.is_empty();
        // One address of each host or subnet reaches every ACL.
        let hosts: BTreeSet<&str> =
            self.acls.of_user(user).filter_map(|acl| acl.host.split('/').next()).collect();
        let session = |host: &str| {
            Authority { user: user.to_owned(), host: host.to_owned(), ..Authority::default() }.session()
        };
        let sessions: Vec<Session> = hosts.into_iter().map(session).collect();
        let tags = Role::TAGGED.map(|role| Probe::new("cluster", CLUSTER, role.tag(), Action::Manage(role)));
        let views = self.views.names().flat_map(|name| {
            Resource::Topic.operations().iter().map(move |access| {
                Probe::new(
                    "view",
                    name,
                    &format!("{access:?}"),
                    Action::Kafka(*access, Resource::Topic, name),
                )
            })
        });
        let is_operator = sessions.iter().any(|session| {
            self.alters_cluster(session) || self.allows_before(session, Action::Manage(Role::Administrator))
        });
        let vhosts =
            self.messaging.vhosts().filter(move |vhost| is_operator || vhost.permissions.contains_key(user));
        let probes = tags
            .into_iter()
            .chain(views)
            .chain(vhosts.flat_map(move |vhost| self.probes_in(vhost, &denials)));
        let stores = self.mqtt_stores().map(|name| {
            Probe::new("topic", name, "read", Action::Kafka(Access::Read, Resource::Topic, name))
        });
        stores
            .chain(Box::new(probes).take_while(move |_| has_denials))
            .map(move |probe| sessions.iter().find_map(|session| self.compare(session, &probe)))
    }

    fn probes_in<'a>(
        &'a self,
        vhost: &'a Vhost,
        denials: &[&'a Acl],
    ) -> impl Iterator<Item = Probe<'a>> + use<'a> {
        let probe = move |kind: &'static str, name: &'a str, operation: &str, action: VhostAction<'a>| {
            Probe::new(kind, name, operation, Action::InVhost(&vhost.name, action))
        };
        // Temporary queues are not in the image, so the names that the ACLs cover stand for them.
        let covered =
            denials.iter().copied().filter(|acl| acl.resource == Resource::Topic && acl.name != WILDCARD);
        let unstored: BTreeSet<&str> = covered
            .filter_map(|acl| acl.name.strip_prefix(vhost.prefix.as_str()))
            .filter(|name| !name.is_empty() && !name.starts_with("__") && !vhost.queues.contains_key(*name))
            .chain([SERVER_NAMED_QUEUES])
            .collect();
        let queues =
            vhost.queues.values().map(|queue| queue.name.as_str()).chain(unstored).flat_map(move |name| {
                let uses =
                    QUEUE_OPERATIONS.map(|(text, operation)| (text, VhostAction::Queue(operation, name)));
                let others =
                    ADMINISTRATION.map(|(text, access)| (text, VhostAction::Administer(access, name)));
                uses.into_iter().chain(others).map(move |(text, action)| probe("queue", name, text, action))
            });
        let targets =
            vhost.queues.values().chain(self.messaging.rule_queues(vhost)).filter_map(move |queue| {
                let action = VhostAction::Enqueue { exchange: MQTT_EXCHANGE, queue };
                match &queue.rule {
                    Some(rule) => rule.is_to_kafka().then(|| probe("rule", &rule.name, "write", action)),
                    None => Some(probe("queue", &queue.name, "write", action)),
                }
            });
        let exchanges = vhost.exchanges.values().flat_map(move |exchange| {
            let name = exchange.name.as_str();
            [
                ("create", VhostAction::Exchange(Permission::Configure, name)),
                ("redeclare", VhostAction::RedeclareExchange(name)),
                ("write", VhostAction::Exchange(Permission::Write, name)),
                ("read", VhostAction::Exchange(Permission::Read, name)),
                ("delete", VhostAction::DeleteExchange(name)),
            ]
            .map(|(text, action)| probe("exchange", action.target().2, text, action))
        });
        let topics = [
            probe("mqtt-topic", "#", "write", VhostAction::Exchange(Permission::Write, MQTT_EXCHANGE)),
            probe("mqtt-topic", "#", "read", VhostAction::Exchange(Permission::Read, MQTT_EXCHANGE)),
        ];
        // Each enclosing `flat_map` would double the size of this large iterator.
        Box::new(queues.chain(targets).chain(exchanges).chain(topics))
    }

    fn compare(&self, session: &Session, probe: &Probe<'_>) -> Option<Loss> {
        let actor = Actor { is_superuser: self.alters_cluster(session), ..Actor::of(session) };
        let [before, after] =
            [false, true].map(|is_unified| Evaluator { is_unified, ..Evaluator::new(self, actor) });
        let Err(rule @ (Refused::Acl(_) | Refused::NoAcl(..))) = after.decide(probe.action) else {
            return None;
        };
        before.decide(probe.action).ok()?;
        let vhost = if let Action::InVhost(vhost, _) = probe.action { Some(vhost) } else { None };
        if let Action::InVhost(name, VhostAction::Enqueue { .. }) = probe.action {
            // A user who cannot publish to any exchange reaches no queue.
            let mut exchanges = self.messaging.vhost(name)?.exchanges.keys();
            exchanges.find_map(|exchange| {
                before.decide(Action::InVhost(name, VhostAction::Exchange(Permission::Write, exchange))).ok()
            })?;
        }
        Some(Loss {
            user: after.user.to_owned(),
            kind: probe.kind,
            vhost: vhost.map(str::to_owned),
            name: probe.name.to_owned(),
            operation: probe.operation.clone(),
            rule: rule.to_string(),
        })
    }

    fn allows_before(&self, session: &Session, action: Action<'_>) -> bool {
        Evaluator { is_unified: false, ..Evaluator::new(self, Actor::of(session)) }.decide(action).is_ok()
    }

    /// Returns whether the client is a superuser in every virtual host when it uses the CLI.
    fn alters_cluster(&self, session: &Session) -> bool {
        self.allows(Actor::of(session), Action::Kafka(Access::Alter, Resource::Cluster, CLUSTER))
    }
}

impl<'a> Probe<'a> {
    fn new(kind: &'static str, name: &'a str, operation: &str, action: Action<'a>) -> Self {
        Self { kind, name, operation: operation.to_lowercase(), action }
    }
}
