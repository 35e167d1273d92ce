//! Topics that come to be on first use: those that clients name, and the broker's own.

use std::collections::BTreeSet;

use reactor::Pace;
use tracing::{info, warn};
use wire::kafka::{ErrorCode, Str};

use crate::control::ControlClient;
use crate::control::command::Mode;
use crate::control::commands::ensure_topic::EnsureTopic;
use crate::handlers::Context;
use crate::limits;
use crate::metadata::topic_name;
use crate::metadata::view::Operation;
use crate::session::Session;

/// The topics among `names` that do not exist and may be created, where `auto.create.topics.enable` allows it.
pub async fn missing<'a>(
    context: &Context,
    session: &Session,
    names: impl Iterator<Item = &'a Str>,
) -> Vec<Str> {
    if !context.config.log.auto_create_topics {
        return Vec::new();
    }
    let image = context.shard.image();
    let may_be_made = |name: &Str| {
        image.seen_by(session).may_make(name, Operation::CreateOnUse) && topic_name::check(name).is_ok()
    };
    let mut absent = BTreeSet::new();
    let mut pace = Pace::every(limits::PARTITIONS_STEP);
    for name in names {
        pace.step().await;
        if may_be_made(name) {
            absent.insert(name.detached());
        }
    }
    absent.into_iter().collect()
}

/// Creates topics, if nobody else has. What cannot be created is left to the caller to find missing.
pub async fn ensure(context: &Context, control: &ControlClient, names: Vec<Str>) {
    let commands = names.iter().cloned().map(EnsureTopic).collect();
    let Ok(outcomes) = control.propose(commands, Mode::Apply).await else { return };
    let lines = &context.shard.log_pace;
    let mut pace = Pace::every(limits::PARTITIONS_STEP);
    for (name, outcome) in names.iter().zip(outcomes) {
        pace.step().await;
        match outcome {
            Err(refusal) if refusal.code == ErrorCode::TopicAlreadyExists => {}
            _ if !lines.allows() => {}
            Ok(created) => {
                info!(topic = %name, partitions = created.partitions, "topic created on first use");
            }
            Err(refusal) => warn!(topic = %name, %refusal, "topic not created on first use"),
        }
    }
}
