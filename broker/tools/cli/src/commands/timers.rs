//! `corelane timers` and `corelane half list`: the hidden records of a topic that may still be delivered.

use std::time::{Duration, Instant};

use broker_client::cluster::IfMissing;
use broker_client::configs::{self, config_target};
use broker_client::error::CliError;
use broker_client::output::{self, note};
use broker_client::position::{format_time, now_ms, partitions};
use broker_client::router::Router;
use broker_transfer::search::found::FoundRecord;
use broker_transfer::search::pager::{Page, Pager, RETRY_TIMEOUT};
use broker_transfer::search::{Ranges, format_cursor, parse_cursor};
use serde_json::{Value, json};
use wire::kafka::query_records::{QueryRecordsRequest, QueryScope, TimerSummary};
use wire::kafka::reserved_headers::TIMER_CANCEL;

use super::decision;
use super::topic::{check_not_view, is_enabled};
use crate::args::timers::{PageArgs, PendingListArgs, TimersArgs, TimersCommand};

/// Runs `corelane timers`.
pub(crate) fn run(args: &TimersArgs) -> Result<(), CliError> {
    match &args.verb {
        None => list_timers(args.topic.as_deref().unwrap_or_default(), &args.page),
        Some(TimersCommand::Cancel { record }) => {
            decision::send(record, TIMER_CANCEL, "cancel")?;
            output::print_message(&format!("canceled {record}"))
        }
    }
}

fn list_timers(topic: &str, args: &PageArgs) -> Result<(), CliError> {
    let mut page = fetch(topic, QueryScope::Timers, args)?;
    page.records.sort_by_key(|found| found.record.due_ms);
    let row = |found: &FoundRecord| {
        let mut row = found.row();
        row["due"] = format_time(found.record.due_ms).into();
        row["due_in_ms"] = found.record.due_ms.saturating_sub(now_ms()).max(0).into();
        row
    };
    let summary_columns = ["topic", "pending", "next_due", "lag_ms", "pinned_bytes"];
    print(topic, &page, &summary_columns, row, &["id", "due", "due_in_ms", "state", "key", "value"])
}

/// Runs `corelane half list`.
pub(crate) fn list_undecided(args: &PendingListArgs) -> Result<(), CliError> {
    let page = fetch(&args.topic, QueryScope::Undecided, &args.page)?;
    let row = |found: &FoundRecord| {
        let mut row = found.row();
        row["age_ms"] = now_ms().saturating_sub(found.record.appended_ms).max(0).into();
        row["group"] = found.half_group().into();
        row
    };
    let summary_columns = ["topic", "undecided", "pinned_bytes"];
    print(&args.topic, &page, &summary_columns, row, &["id", "age_ms", "group", "key", "value"])
}

fn fetch(name: &str, scope: QueryScope, args: &PageArgs) -> Result<Page, CliError> {
    let mut router = Router::connect(RETRY_TIMEOUT)?;
    let topic = router.cluster.topic(name, IfMissing::Fail)?;
    check_not_view(&mut router.cluster, &topic)?;
    // A partition that the cursor does not name has no more records, but it still contributes to the counts.
    let end = if args.cursor.is_some() { 0 } else { i64::MAX };
    let mut ranges: Ranges =
        partitions(&topic, args.partition)?.into_iter().map(|index| (index, 0..end)).collect();
    if let Some(cursor) = &args.cursor {
        ranges.extend(parse_cursor(cursor, &topic)?);
    }
    let request = QueryRecordsRequest {
        topic: name.into(),
        scope: scope.code(),
        key: args.key.clone().map(Into::into),
        message_id: args.msg_id.clone().map(Into::into),
        ..Default::default()
    };
    let deadline = args.time_limit_ms.map(|limit| Instant::now() + Duration::from_millis(limit.into()));
    let page = Pager::new(request, ranges).with_limits(args.count as usize, deadline).run(&mut router)?;
    if page.records.is_empty()
        && configs::describe(&mut router.cluster, &config_target(name))
            .is_ok_and(|settings| !is_enabled(&settings, "delay.enable"))
    {
        note(&format!("topic {name} does not have delay.enable=true"));
    }
    Ok(page)
}

fn print(
    topic: &str,
    page: &Page,
    summary_columns: &[&str],
    row: impl Fn(&FoundRecord) -> Value,
    columns: &[&str],
) -> Result<(), CliError> {
    let mut summary = summarize(page.timers.values());
    summary["topic"] = topic.into();
    if output::is_json() {
        let partitions = page.timers.iter().map(|(index, timers)| {
            let mut partition = summarize([timers].into_iter());
            partition["partition"] = (*index).into();
            partition
        });
        summary["partitions"] = partitions.collect();
        summary["records"] = page.records.iter().map(FoundRecord::to_json).collect();
        summary["cursor"] = format_cursor(&page.remaining).into();
        return output::print(&summary, |_| String::new());
    }
    summary["next_due"] = summary["next_due_timestamp"].as_i64().and_then(format_time).into();
    let records = output::table(&page.records.iter().map(row).collect(), columns);
    output::write(output::sections([output::table(&json!([summary]), summary_columns), records]).as_bytes())?;
    if let Some(cursor) = format_cursor(&page.remaining) {
        note(&format!("for the next page, add --cursor {cursor}"));
    }
    Ok(())
}

fn summarize<'a>(partitions: impl Iterator<Item = &'a TimerSummary> + Clone) -> Value {
    let all = |field: fn(&TimerSummary) -> i64| partitions.clone().map(field);
    json!({
        "pending": all(|timers| timers.pending).sum::<i64>(),
        "undecided": all(|timers| timers.undecided).sum::<i64>(),
        "next_due_timestamp": all(|timers| timers.next_due_ms).filter(|due_ms| *due_ms >= 0).min(),
        "lag_ms": all(|timers| timers.lag_ms).max(),
        "pinned_bytes": all(|timers| timers.pinned_bytes).sum::<i64>(),
    })
}
