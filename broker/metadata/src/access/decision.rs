//! The entry points of the authorization decision.

use super::action::{Action, Actor, VhostAction};
use super::audit::{self, Event, Outcome};
use super::evaluator::Evaluator;
use super::reason::Refused;
use crate::image::MetadataImage;
use crate::records::acl::Resource;

/// A decision with the rule behind it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation {
    /// Whether the action is allowed.
    pub is_allowed: bool,
    /// The rule that decided, on one line.
    pub rule: String,
}

/// The reason for a denial. It can name objects of other namespaces, so it is only for the audit log and for
/// administrators.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("needs {missing} ({rule})")]
pub struct Denial {
    /// The missing permission, such as `read on queue 'jobs' in vhost '/'`.
    pub missing: String,
    /// The rule that decided, on one line.
    pub rule: String,
}

impl MetadataImage {
    /// Decides an action without writing to the audit log. Use it for listings and for repeated checks.
    pub fn allows(&self, actor: Actor<'_>, action: Action<'_>) -> bool {
        Evaluator::new(self, actor).decide(action).is_ok()
    }

    /// Like [`Self::allows`], as if the user were enabled. Use it only to decide what the broker keeps for the user.
    pub fn allows_when_enabled(&self, actor: Actor<'_>, action: Action<'_>) -> bool {
        Evaluator { assumes_enabled: true, ..Evaluator::new(self, actor) }.decide(action).is_ok()
    }

    /// Decides an action that a client has requested, and writes a denial to the audit log.
    pub fn authorize(&self, actor: Actor<'_>, action: Action<'_>) -> Result<(), Denial> {
        let Err(rule) = Evaluator::new(self, actor).decide(action) else { return Ok(()) };
        audit_denial(actor, action, rule);
        Err(Denial::new(action, rule))
    }

    /// Like [`Self::authorize`], but without the audit log.
    pub fn check(&self, actor: Actor<'_>, action: Action<'_>) -> Result<(), Denial> {
        Evaluator::new(self, actor).decide(action).map(drop).map_err(|rule| Denial::new(action, rule))
    }

    /// Like [`Self::authorize`], but formats nothing for a repeated denial, of which a request can cause a million.
    pub(crate) fn allows_audited(&self, actor: Actor<'_>, action: Action<'_>) -> bool {
        Evaluator::new(self, actor)
            .decide(action)
            .inspect_err(|rule| audit_denial(actor, action, *rule))
            .is_ok()
    }

    /// Returns the decision on an action with its rule, without writing to the audit log.
    pub fn explain(&self, actor: Actor<'_>, action: Action<'_>) -> Explanation {
        match Evaluator::new(self, actor).decide(action) {
            Ok(rule) => Explanation { is_allowed: true, rule: rule.to_string() },
            Err(rule) => Explanation { is_allowed: false, rule: rule.to_string() },
        }
    }
}

impl Denial {
    fn new(action: Action<'_>, rule: Refused<'_>) -> Self {
        Self { missing: missing(action, rule).to_string(), rule: rule.to_string() }
    }
}

/// Returns the action whose permission is missing. For a queue with `x-source`, that can be the one on its topic.
fn missing<'a>(action: Action<'a>, rule: Refused<'a>) -> Action<'a> {
    match (action, rule) {
        (Action::InVhost(..), Refused::NoAcl(access, topic)) => Action::Kafka(access, Resource::Topic, topic),
        _ => action,
    }
}

#[cold]
fn audit_denial(actor: Actor<'_>, action: Action<'_>, rule: Refused<'_>) {
    let action = missing(action, rule);
    let (access, subject, name) = action.target();
    let name = match action {
        Action::InVhost(vhost, action) if !matches!(action, VhostAction::Open) => {
            audit::qualified(vhost, name)
        }
        _ => name.into(),
    };
    let event = Event { outcome: Outcome::Denied, access: Some(access), subject };
    audit::log(actor.session, event, &name, Some(&action), Some(&rule));
}
