//! Expresses the permissions of a user as RocketMQ's policies.
//!
//! This module interprets no rule. It takes only the *names* from ACLs, grants and topics, and asks the access decision
//! about each of them. All other names with the same longest known prefix have the same decision, so one question
//! covers them. An entry is written wherever the decision differs from that of the enclosing prefix.
//!
//! RocketMQ applies the most specific entry that has one of the requested actions, and prefers a denial among equals.
//! It reads the policy `Default` only if no entry of `Custom` matches.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use broker_config::authorizer::USER_PREFIX;
use broker_config::listener::ListenerId;
use broker_metadata::access::Object;
use broker_metadata::image::MetadataImage;
use broker_metadata::records::acl::Pattern;
use broker_metadata::session::{Principal, Session};
use broker_metadata::view::{Access, Operation, Resource, View};
use reactor::YieldBudget;
use serde_json::json;
use wire_rocketmq::names::{self, DLQ_PREFIX, RETRY_PREFIX};

use crate::limits::{POLICY_ENTRIES_MAX, STEPS_PER_YIELD};

/// A set of RocketMQ's actions.
type Actions = u8;
const PUB: Actions = 1;
const SUB: Actions = 2;

/// The entries of the two policies, as JSON objects.
#[derive(Default)]
struct Policies {
    /// Only the entries that allow a single name.
    custom: Vec<String>,
    default: Vec<String>,
}

/// The effect of the entries for one prefix on the names that have no more specific entry.
#[derive(Clone, Copy, Default)]
struct Region {
    allowed: Actions,
    /// Whether the prefix has a denial. A route request asks for both actions at once, so either denial refuses it.
    has_denial: bool,
}

/// Writes the entries for either topics or groups. All names are wire names.
struct Writer<'a> {
    view: View<'a>,
    resource: Resource,
    regions: BTreeMap<String, Region>,
    policies: &'a mut Policies,
}

/// Returns RocketMQ's `AclInfo` for a user, or `None` if it would exceed [`POLICY_ENTRIES_MAX`].
pub(super) async fn describe(image: &MetadataImage, user: &str) -> Option<String> {
    // A client can make the proxy believe any address, so the policies must hold for all of them. The proxy cannot
    // check where a dead letter came from, so unlike for a direct RocketMQ client, a group does not open its topics.
    let session = Session {
        principal: Principal::User(user.into()),
        ..Session::new(ListenerId::FIRST, SocketAddr::new(Session::UNKNOWN_HOST, 0))
    };
    let (view, mut policies) = (image.view_for(&session).unaudited(), Policies::default());
    for resource in [Resource::Topic, Resource::Group] {
        let writer = Writer { view, resource, regions: BTreeMap::new(), policies: &mut policies };
        writer.write(image, user).await?;
    }
    let policy = |kind: &str, entries: &[String]| {
        format!(r#"{{"policyType":"{kind}","entries":[{}]}}"#, entries.join(","))
    };
    let (custom, default) = (policy("Custom", &policies.custom), policy("Default", &policies.default));
    Some(format!(r#"{{"subject":{},"policies":[{custom},{default}]}}"#, json!([USER_PREFIX, user].concat())))
}

impl Writer<'_> {
    async fn write(mut self, image: &MetadataImage, user: &str) -> Option<()> {
        let mut budget = YieldBudget::every(STEPS_PER_YIELD);
        let (mut prefixes, mut literals) = (BTreeSet::from([String::new()]), BTreeSet::new());
        // The ACLs of other users matter too, because they end `allow.everyone.if.no.acl.found`.
        for acl in image.acls().list(None) {
            match acl.pattern {
                _ if acl.resource != self.resource => {}
                Pattern::Prefixed => prefixes.extend(wire_prefixes(&acl.name)),
                Pattern::Literal => literals.extend(self.wire_names(&acl.name)),
            }
            budget.step().await;
        }
        for (_, object, _) in image.grants(Some(user)) {
            if let (Object::Topic(name), Resource::Topic) | (Object::Group(name), Resource::Group) =
                (object, self.resource)
            {
                match object.prefix() {
                    Some(prefix) => prefixes.extend(wire_prefixes(prefix)),
                    None => literals.extend(self.wire_names(name)),
                }
            }
            budget.step().await;
        }
        if self.resource == Resource::Topic {
            prefixes.extend([RETRY_PREFIX, DLQ_PREFIX].map(str::to_owned));
        }

        // In this order, a prefix follows all prefixes that enclose it.
        for prefix in prefixes {
            self.write_prefix(prefix)?;
            budget.step().await;
        }
        for name in &literals {
            self.write_literal(name)?;
            budget.step().await;
        }
        // The decision on an existing topic can also depend on its group, its source or its queue.
        if self.resource == Resource::Topic {
            for topic in image.operator_view().iter_unordered().flatten() {
                for name in self.wire_names(&topic.name).iter().filter(|name| !literals.contains(*name)) {
                    self.write_literal(name)?;
                }
                budget.step().await;
            }
        }
        Some(())
    }

    fn write_prefix(&mut self, prefix: String) -> Option<()> {
        let is_of_group = names::retry_group(&prefix).or_else(|| names::dead_letter_group(&prefix)).is_some();
        let allowed = match names::stored_group(&prefix) {
            // These topics are stored with a suffix, so no stored prefix describes them.
            _ if is_of_group && self.resource == Resource::Topic => 0,
            // No rule names NUL, so it stands for the names that have no more specific rule.
            Ok(stored) => self.decide(&format!("{stored}\0")),
            Err(_) if prefix.is_empty() => self.decide("\0"),
            Err(_) => return Some(()),
        };
        let inherited = self.region_of(&prefix).allowed;
        if allowed != inherited {
            let (pattern, denied) = (format!("{prefix}*"), inherited & !allowed);
            self.policies.default.extend(self.entry(&pattern, allowed, "Allow"));
            self.policies.default.extend(self.entry(&pattern, denied, "Deny"));
            self.regions.insert(prefix, Region { allowed, has_denial: denied != 0 });
        }
        self.check_size()
    }

    fn write_literal(&mut self, name: &str) -> Option<()> {
        let is_topic = self.resource == Resource::Topic;
        let allowed = match if is_topic { names::stored_topic(name) } else { names::stored_group(name) } {
            // A send to a retry topic can end in another topic, and no gRPC client needs one.
            Ok(_) if is_topic && names::retry_group(name).is_some() => 0,
            Ok(stored) => self.decide(&stored),
            Err(_) => return Some(()),
        };
        let region = self.region_of(name);
        if allowed != region.allowed || (allowed != 0 && region.has_denial) {
            self.policies.custom.extend(self.entry(name, allowed, "Allow"));
            self.policies.default.extend(self.entry(name, region.allowed & !allowed, "Deny"));
        }
        self.check_size()
    }

    /// Returns the actions that the user may perform on a stored name.
    fn decide(&self, stored: &str) -> Actions {
        if self.resource == Resource::Group {
            return if self.view.authorize_group(stored, Access::Read).is_ok() { SUB } else { 0 };
        }
        let allows = |operation| self.view.authorize_topic(stored, operation).is_ok();
        // Each action also reveals the topic's route.
        if !allows(Operation::Describe) {
            return 0;
        }
        let granted = |operation, action| if allows(operation) { action } else { 0 };
        granted(Operation::Write, PUB) | granted(Operation::Fetch, SUB)
    }

    fn region_of(&self, name: &str) -> Region {
        let mut prefixes = (0..=name.len()).rev().filter_map(|end| name.get(..end));
        prefixes.find_map(|prefix| self.regions.get(prefix).copied()).unwrap_or_default()
    }

    /// Returns each wire name that can stand for a stored name. A superfluous one is harmless, because it is
    /// translated back before the decision.
    fn wire_names(&self, stored: &str) -> Vec<String> {
        let mut wire = vec![names::wire_group(stored)];
        if self.resource == Resource::Topic {
            wire.push(names::wire_topic(stored));
            wire.dedup();
        }
        wire
    }

    fn entry(&self, pattern: &str, actions: Actions, decision: &str) -> Option<String> {
        let actions: &[&str] = match actions {
            0 => return None,
            PUB => &["Pub"],
            SUB => &["Sub"],
            _ => &["Pub", "Sub"],
        };
        let kind = if self.resource == Resource::Topic { "Topic" } else { "Group" };
        Some(
            json!({"resource": format!("{kind}:{pattern}"), "actions": actions, "decision": decision})
                .to_string(),
        )
    }

    fn check_size(&self) -> Option<()> {
        (self.policies.custom.len() + self.policies.default.len() <= POLICY_ENTRIES_MAX).then_some(())
    }
}

/// Returns the prefixes of the wire names whose stored names start with `stored`, which can end within the `.-.` that
/// stands for `|`.
fn wire_prefixes(stored: &str) -> impl Iterator<Item = String> {
    let before_bar = stored.strip_suffix('.').or_else(|| stored.strip_suffix(".-"));
    before_bar.map(|start| names::wire_group(start) + "|").into_iter().chain([names::wire_group(stored)])
}

#[cfg(test)]
mod tests;
