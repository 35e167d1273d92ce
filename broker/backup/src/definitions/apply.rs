//! Serves `backup/apply`, which makes the changes that `corelane apply` has found.
//!
//! A dry run decides them with the same code as a real one, each against the image that the previous one would leave.
//! Both run on the control thread, one command per change, so that other requests are served in between.

use std::cmp::Reverse;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use broker_controller::command::{CommandContext, CommandError, Decision, Mode};
use broker_controller::{ControlClient, protection};
use broker_messaging::Messaging;
use broker_messaging::temporary::Snapshot;
use broker_messaging::topology::forwards::dead_end;
use broker_metadata::access::forwards::ForwardState;
use broker_metadata::image::MetadataImage;
use broker_metadata::records::Record;
use broker_metadata::records::access::ForwardId;
use broker_metadata::view::Access;
use broker_operations::backup::{Applied, Apply, ChangeOutcome, Losses};
use broker_server::operations::{Caller, Reply};
use reactor::resource::ClientKey;

use super::import::{decide_on, record_group_topics};
use super::{Definition, losses, prune, update};
use crate::error::{Result, failed};
use crate::limits::{CHANGE_WORK, EXAMPLES_MAX};
use crate::state::Decide;

/// One change of a request.
struct Step {
    /// The position in the request.
    index: usize,
    definition: Definition,
    is_deletion: bool,
    losses_max: usize,
    temporary: Arc<Snapshot>,
}

/// A step that can be taken.
struct Effect {
    records: Vec<Record>,
    after: MetadataImage,
    losses: Losses,
}

/// The image of a dry run. Only one thread uses it at a time.
type Scratch = Arc<Mutex<MetadataImage>>;

pub(crate) async fn serve(caller: Caller, request: Apply) -> Reply<Applied> {
    let (temporary, mut steps) = (Arc::new(Snapshot::of(&caller.context.node_wide)), Vec::new());
    for (index, change) in request.changes.into_iter().enumerate() {
        let definition = serde::Deserialize::deserialize(&change.definition)
            .map_err(|error| failed(format!("A definition is malformed: {error}.")))?;
        let (is_deletion, losses_max, temporary) = (change.delete, change.losses_max, Arc::clone(&temporary));
        steps.push(Arc::new(Step { index, definition, is_deletion, losses_max, temporary }));
        reactor::yield_if_needed().await;
    }
    record_group_topics(&caller, steps.iter().map(|step| &step.definition)).await?;
    let control =
        caller.context.control.on_behalf_of(caller.client_key.unwrap_or(ClientKey::UNKNOWN), &caller.session);
    if request.dry_run { rehearse(&caller, &control, steps).await } else { execute(&control, steps).await }
}

async fn execute(control: &ControlClient, steps: Vec<Arc<Step>>) -> Reply<Applied> {
    let has_failed = Arc::new(AtomicBool::new(false));
    let commands = steps.into_iter().map(|step| {
        let has_failed = Arc::clone(&has_failed);
        Decide::new(move |context| {
            if has_failed.load(Ordering::Relaxed) {
                return Ok(unrecorded(ChangeOutcome::Skipped));
            }
            Ok(match step.decide(context, step.losses_max, true) {
                Ok(Effect { records, losses, .. }) => {
                    Decision { records, response: ChangeOutcome::Changed(losses) }
                }
                Err(outcome) => {
                    has_failed.store(outcome != ChangeOutcome::Unchanged, Ordering::Relaxed);
                    unrecorded(outcome)
                }
            })
        })
    });
    let outcomes = control.propose(commands.collect(), Mode::Apply).await?.into_iter();
    let outcomes = outcomes.map(|it| it.unwrap_or_else(|error| ChangeOutcome::Unconfirmed(error.message)));
    Ok(Applied { steps: outcomes.enumerate().collect(), ..Applied::default() })
}

/// Decides the steps without committing them, and finds an order for them.
///
/// The steps that can delete messages come last, so that a limit which the file lifts elsewhere never holds in between.
/// A step that fails is tried again after the others, which may make room for it.
async fn rehearse(caller: &Caller, control: &ControlClient, mut pending: Vec<Arc<Step>>) -> Reply<Applied> {
    let initial = caller.propose(Decide::new(|context| Ok(unrecorded(context.image.clone())))).await;
    // The usual message would say that a change may still take effect.
    let initial = initial.map_err(|error| {
        CommandError::new(error.code, "The cluster accepts no changes at the moment. See `corelane status`.")
    })?;
    let (scratch, mut applied) = (Arc::new(Mutex::new(initial.clone())), Applied::default());
    for (allows_losses, is_last) in [(false, false), (true, false), (true, true)] {
        if pending.is_empty() {
            break;
        }
        let commands = pending
            .iter()
            .map(|step| simulate(Arc::clone(step), Arc::clone(&scratch), allows_losses, is_last));
        let outcomes = control.propose(commands.collect(), Mode::ValidateOnly).await?;
        for (step, outcome) in std::mem::take(&mut pending).into_iter().zip(outcomes) {
            match outcome? {
                ChangeOutcome::Rejected(_) if !is_last => pending.push(step),
                outcome => applied.steps.push((step.index, outcome)),
            }
        }
        // A setting that overrides another one must be in place before that one gets stricter.
        pending.sort_by_key(|step| match &step.definition {
            Definition::BrokerConfig { .. } => (2, Reverse(0)),
            Definition::Policy { priority, .. } if !step.is_deletion => (0, Reverse(*priority)),
            _ => (1, Reverse(0)),
        });
    }
    if !applied.steps.is_empty() {
        let after = scratch.lock().unwrap_or_else(PoisonError::into_inner).clone();
        applied.dead_ends = new_dead_ends(caller, initial.clone(), after).await;
        let find = move |context: &mut CommandContext<'_>| {
            let after = scratch.lock().unwrap_or_else(PoisonError::into_inner);
            let is_paused = |image: &MetadataImage, forward: &ForwardId| {
                matches!(
                    image.forward_state(&context.config.administrators, forward),
                    ForwardState::Paused(_)
                )
            };
            let forwards: Vec<_> = after.forwards().collect();
            let paused = forwards.iter().filter(|it| is_paused(&after, it) && !is_paused(&initial, it));
            Ok(unrecorded(paused.take(EXAMPLES_MAX).map(ToString::to_string).collect::<Vec<_>>()))
        };
        applied.paused = caller.propose(Decide::new(find)).await?;
    }
    Ok(applied)
}

/// Names the first few forwards whose route leads nowhere only after the changes, each with the cause.
async fn new_dead_ends(caller: &Caller, before: MetadataImage, after: MetadataImage) -> Vec<String> {
    let Some(messaging) = caller.context.services.get::<Messaging>() else { return Vec::new() };
    let ([before, after], mut found) = ([before, after].map(|it| messaging.topology_with(it)), Vec::new());
    for forward in after.image.scan_forwards() {
        if let Some(forward) = forward.filter(|_| found.len() < EXAMPLES_MAX)
            && let Some(cause) = dead_end(&after, &forward)
            && dead_end(&before, &forward).is_none()
        {
            found.push(format!("{forward} leads nowhere, because {cause}"));
        }
        reactor::yield_if_needed().await;
    }
    found
}

/// Returns whether a user has a password that is not the same after a change.
fn loses_password(before: &MetadataImage, after: &MetadataImage, user: &str) -> bool {
    let imported = |image: &MetadataImage| image.messaging().user(user)?.password_hash.clone();
    before.has_password(user)
        && (imported(before) != imported(after)
            || before.users().credentials(user).ne(after.users().credentials(user)))
}

fn simulate(step: Arc<Step>, scratch: Scratch, allows_losses: bool, is_last: bool) -> Decide<ChangeOutcome> {
    Decide::new(move |context| {
        let mut image = scratch.lock().unwrap_or_else(PoisonError::into_inner);
        let losses_max = if allows_losses { step.losses_max } else { 0 };
        let decided = decide_on(context, &image, |context| step.decide(context, losses_max, is_last));
        Ok(unrecorded(match decided {
            Ok(Effect { after, losses, .. }) => {
                *image = after;
                ChangeOutcome::Changed(losses)
            }
            Err(outcome) => outcome,
        }))
    })
}

fn unrecorded<T>(response: T) -> Decision<T> {
    Decision { records: Vec::new(), response }
}

impl Step {
    /// Returns the effect of the step, or else the reason why it has none. A refusal by protection is audited only in
    /// the last attempt.
    fn decide(
        &self,
        context: &mut CommandContext<'_>,
        losses_max: usize,
        is_last: bool,
    ) -> Result<Effect, ChangeOutcome> {
        let rejected = |error: &dyn std::fmt::Display| ChangeOutcome::Rejected(error.to_string());
        context.work += CHANGE_WORK;
        let records = if !self.is_deletion {
            update::records(context, self.definition.clone())
        } else if let Some(reason) = prune::reason_to_keep(context, &self.definition) {
            return Err(ChangeOutcome::Kept(reason.to_owned()));
        } else {
            prune::records(context, &self.definition)
        };
        let records = records.map_err(|error| rejected(&error))?;
        if records.is_empty() {
            return Err(ChangeOutcome::Unchanged);
        }
        if is_last {
            protection::check(context.image, context.config, context.session, &records, &mut context.work)
                .map_err(|error| rejected(&error))?;
        }
        let delta = broker_controller::preview(context, &records).map_err(|error| rejected(&error))?;
        let is_disabled = context.session.principal.user().is_some_and(|user| delta.image.is_disabled(user));
        if is_disabled
            || delta.image.view_for(context.session).unaudited().authorize_cluster(Access::Alter).is_err()
        {
            return Err(if self.is_deletion {
                ChangeOutcome::Kept(prune::OWN_ACCESS.to_owned())
            } else {
                rejected(&"this would lock you out")
            });
        }
        if context
            .session
            .principal
            .user()
            .is_some_and(|user| loses_password(context.image, &delta.image, user))
        {
            return Err(rejected(
                &"this would replace your own password and lock you out; use `corelane user password`",
            ));
        }
        let losses = losses::find(context, &delta.image, &records, &self.temporary);
        if losses.count > losses_max {
            return Err(rejected(
                &"the cluster has changed, so that this could delete more messages than shown",
            ));
        }
        Ok(Effect { records, after: delta.image, losses })
    }
}
