//! Creates topics on first use, both those that clients request and the broker's internal topics.

use std::collections::BTreeSet;

use broker_controller::ControlClient;
use broker_controller::command::Mode;
use broker_controller::commands::ensure_topic::EnsureTopic;
use broker_metadata::session::Session;
use broker_metadata::topic_name;
use broker_metadata::view::Operation;
use reactor::YieldBudget;
use tracing::{info, warn};
use wire::kafka::{ErrorCode, Str};

use crate::handlers::Context;
use crate::limits;

/// Returns the topics in `names` that do not exist and that the client may create. Returns none unless
/// `auto.create.topics.enable` is set.
pub async fn missing<'a>(
    context: &Context,
    session: &Session,
    names: impl Iterator<Item = &'a Str>,
) -> Vec<Str> {
    if !context.config.log.auto_create_topics {
        return Vec::new();
    }
    let image = context.shard.image();
    let may_create = |name: &Str| {
        image.view_for(session).can_create(name, Operation::AutoCreate) && topic_name::check(name).is_ok()
    };
    let mut absent = BTreeSet::new();
    let mut yield_budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    for name in names {
        yield_budget.step().await;
        if may_create(name) {
            absent.insert(name.detached());
        }
    }
    absent.into_iter().collect()
}

/// Creates the topics unless they already exist. Failures are only logged, and the caller then finds those
/// topics missing.
pub async fn ensure(context: &Context, control: &ControlClient, names: Vec<Str>) {
    let commands = names.iter().cloned().map(EnsureTopic).collect();
    let Ok(outcomes) = control.propose(commands, Mode::Apply).await else { return };
    let log_limiter = &context.shard.log_limiter;
    let mut yield_budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    for (name, outcome) in names.iter().zip(outcomes) {
        yield_budget.step().await;
        match outcome {
            Err(error) if error.code == ErrorCode::TopicAlreadyExists => {}
            _ if !log_limiter.allows() => {}
            Ok(created) => {
                info!(topic = %name, partitions = created.partitions, "auto-created topic");
            }
            Err(error) => warn!(topic = %name, %error, "failed to auto-create topic"),
        }
    }
}
