//! The options of `corelane produce` that stand for [reserved headers](wire::kafka::reserved_headers).

use broker_client::cluster::Cluster;
use broker_client::error::CliError;
use broker_client::output::note;
use broker_client::position::{now_ms, parse_absolute_time};
use broker_client::suggestion;
use broker_client::{configs, units};
use broker_command_line::CommandLine;
use wire::kafka::ErrorCode;
use wire::kafka::reserved_headers::{DELAY, DELAY_LEVEL, DELIVER_AT, HALF, MESSAGE_ID, TAG};

use crate::args::ProduceArgs;

/// Returns the names and values of the headers that the options add to every record.
pub(super) fn from_options(args: &ProduceArgs) -> Result<Vec<(&'static str, String)>, CliError> {
    let headers = [
        (TAG, args.tag.clone()),
        (MESSAGE_ID, args.msg_id.clone()),
        (DELAY, args.delay.as_deref().map(parse_delay).transpose()?.map(|ms| ms.to_string())),
        (DELIVER_AT, args.at.as_deref().map(parse_due_time).transpose()?.map(|ms| ms.to_string())),
        (DELAY_LEVEL, args.delay_level.map(|level| level.to_string())),
        (HALF, args.half.clone()),
    ];
    Ok(headers.into_iter().filter_map(|(name, value)| Some((name, value?))).collect())
}

/// Fails unless the topic is known to have `delay.enable=true`. With `delay.headers.ignore=true`, or on another kind of
/// broker, a delayed record would otherwise be delivered at once.
pub(super) fn check_delay_enabled(cluster: &mut Cluster, args: &ProduceArgs) -> Result<(), CliError> {
    let name = &args.topic;
    let fail = |reason: String| Err(CliError::Failed(format!("no records were sent: {reason}")));
    let settings = match configs::describe(cluster, &configs::config_target(name)) {
        Err(CliError::Rejected { code, .. }) if code == ErrorCode::UnknownTopicOrPartition.code() => {
            let advice = format!(
                "run `{}`",
                CommandLine::new("corelane topic create").name(name).flags("--config delay.enable=true")
            );
            let advice = suggestion::or_advice(suggestion::for_topic(cluster.bootstrap(), name), &advice);
            return fail(format!("topic {name} does not exist{advice}"));
        }
        Err(CliError::Rejected { code, .. }) if code == ErrorCode::TopicAuthorizationFailed.code() => {
            // The broker itself rejects a half message.
            if args.half.is_some() {
                return Ok(());
            }
            return fail(format!(
                "cannot check that topic {name} has delay.enable=true, which requires describe-configs on it; get \
                 that permission, or set the header with --header"
            ));
        }
        settings => settings?,
    };
    match settings.iter().find(|setting| setting.name == "delay.enable") {
        Some(setting) if setting.value.as_deref().is_some_and(|value| value.eq_ignore_ascii_case("true")) => {
            Ok(())
        }
        Some(_) => fail(format!(
            "topic {name} does not accept delayed records or half messages; run `{}`",
            CommandLine::new("corelane topic alter").name(name).flags("--config delay.enable=true")
        )),
        None => fail("the broker does not support delayed records or half messages".to_owned()),
    }
}

fn parse_delay(text: &str) -> Result<u64, CliError> {
    units::parse_duration_ms(text).ok_or_else(|| {
        CliError::Usage(format!(
            "invalid value '{text}' for --delay: expected a duration with a unit, such as 500ms, 30s or 2h"
        ))
    })
}

fn parse_due_time(text: &str) -> Result<i64, CliError> {
    let due_ms = parse_absolute_time(text).ok_or_else(|| {
        CliError::Usage(format!(
            "invalid value '{text}' for --at: expected a time such as 2026-01-31T08:30 (UTC), \
             2026-01-31T16:30+08:00 or @1790000000000; for a duration, use --delay"
        ))
    })?;
    if due_ms < now_ms() {
        note(&format!("--at {text} is in the past, so the records are delivered at once"));
    }
    Ok(due_ms)
}
