//! `corelane search --trace`: shows a record, its state, and what became of it in every group and queue.
//!
//! Groups never receive a hidden record. The command therefore follows a duplicate to its original, and a delivered
//! record to its copy, and reports the groups for the visible record at the end of that chain.
//!
//! The leader knows the record and its state in the share groups. The committed offsets of consumer groups come from
//! their coordinators, through Kafka's own APIs.

use std::time::{Duration, Instant};

use broker_client::cluster::IfMissing;
use broker_client::dead_letter::{self, HEADER_PREFIX};
use broker_client::error::CliError;
use broker_client::output;
use broker_client::partition_reader::{describe, is_out_of_range};
use broker_client::position::{Position, format_time, partition_of};
use broker_client::record_id::RecordId;
use broker_client::router::Router;
use broker_command_line::CommandLine;
use broker_operations::inventory::DescribeRecord;
use broker_operations::to_json;
use broker_transfer::args::SearchArgs;
use broker_transfer::search::found::{COLUMNS, FoundRecord};
use broker_transfer::search::pager::Pager;
use broker_transfer::search::{self, Ranges};
use serde_json::{Value, json};
use wire::kafka::describe_record::{DeliveryState, DescribedDelivery, DescribedView};
use wire::kafka::query_records::{QueryRecordsRequest, QueryScope, RecordState};
use wire::kafka::record::Record;

use crate::commands::acl;
use crate::commands::group::{self, GroupPosition};
use crate::commands::topic::source_of_view;
use crate::operation;

/// How long the command searches for a delivered copy, and again for dead letters.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of offsets in which a delivered copy is searched first. Each further range is four times as long.
const FIRST_SEARCH_OFFSETS: i64 = 1_024;

/// Prints a record and its trace. In JSON, the trace is a further member of the record.
pub(super) fn print(router: &mut Router, named: &RecordId) -> Result<(), CliError> {
    let topic = router.cluster.topic(&named.topic, IfMissing::Fail)?;
    partition_of(&topic, named)?;
    let (mut chain, mut notes, mut groups, mut outcome) = (Vec::new(), Vec::new(), Vec::new(), Ok(()));
    let mut first = named.clone();
    if let Some(source) = source_of_view(&mut router.cluster, &topic)? {
        notes.push(format!("{} is a view of {source}, and has the same offsets.", first.topic));
        first.topic = source;
    }
    let mut next = Some(first);
    while let Some(id) = next.take() {
        let described = match describe(router, &id) {
            Err(error) if is_out_of_range(&error) && !chain.is_empty() => {
                notes.push(format!("{id} was deleted."));
                break;
            }
            described => described?,
        };
        let record = described.record.ok_or_else(|| {
            CliError::Failed(format!(
                "{id}: there is no record at this offset; compaction may have removed it"
            ))
        })?;
        let found = FoundRecord::new(&id.topic, id.partition, record)?;
        if found.is_visible() {
            let (positions, listed) = group::positions_in(&mut router.cluster, id.partition, |topic| {
                topic == id.topic || described.views.iter().any(|view| view.name == topic)
            })?;
            groups
                .extend(positions.iter().map(|position| consumer_group_row(&id, position, &described.views)));
            let deadline = Instant::now() + SEARCH_TIMEOUT;
            for delivery in &described.share_groups {
                groups.push(share_group_row(&id, delivery, deadline)?);
            }
            groups.extend(amqp_rows(router, &id)?);
            if groups.is_empty() && listed.is_ok() {
                // The brokers omit the groups that the user may not describe without saying so.
                let limit =
                    if acl::is_disabled(router.cluster.bootstrap()) { "" } else { " that you may describe" };
                notes.push(format!("No group or queue{limit} reads this partition."));
            }
            outcome = listed;
        } else if found.state == RecordState::Delivered {
            next = find_copy(router, &found)?;
            let hint =
                "Its copy was not found in time. With index.keys=true on the topic, that search is fast.";
            notes.extend(next.is_none().then(|| hint.to_owned()));
        } else if found.state == RecordState::Duplicate && found.record.related_offset < id.offset {
            next = Some(id.at(found.record.related_offset));
        }
        chain.push(found);
    }
    groups.sort_by(|a, b| a["group"].as_str().cmp(&b["group"].as_str()));
    let records: Value = chain.iter().map(FoundRecord::to_json).collect();
    let mut report = records[0].clone();
    report["trace"] = json!({ "records": records, "notes": notes, "groups": groups });
    let printed = output::print(&report, |report| {
        let sentences = chain.iter().map(FoundRecord::description).chain(notes);
        let mut columns = vec!["group", "type", "vhost", "topic", "state", "deliveries", "detail"];
        columns.retain(|column| *column != "vhost" || groups.iter().any(|row| row["vhost"].is_string()));
        output::sections([
            output::table(&chain.iter().map(FoundRecord::row).collect(), &COLUMNS),
            sentences.map(|sentence| sentence + "\n").collect(),
            output::table(&report["trace"]["groups"], &columns),
        ])
    });
    printed.and(outcome)
}

/// Returns the state of a record in the AMQP queues and MQTT rules that read its topic.
fn amqp_rows(router: &mut Router, id: &RecordId) -> Result<Vec<Value>, CliError> {
    let request = DescribeRecord { topic: id.topic.clone(), partition: id.partition, offset: id.offset };
    let purpose = format!("find {id} in the AMQP queues");
    let states = operation::call_on(router.cluster.bootstrap(), &request, &purpose)?;
    Ok(states.iter().map(to_json).collect())
}

/// Finds the copy of a delivered record. It is usually one of the first records after the due time, so the search starts
/// there and widens. A leader searches backward, which without an index would pass all newer records first.
fn find_copy(router: &mut Router, original: &FoundRecord) -> Result<Option<RecordId>, CliError> {
    let (id, deadline) = (&original.id, Instant::now() + SEARCH_TIMEOUT);
    let mut resolve = |position: Position| {
        router.retry(|router| {
            let topic = router.topic(&id.topic)?;
            Ok(position.resolve(&mut router.cluster, &topic, &[id.partition])?[&id.partition])
        })
    };
    let (mut start, end) = (original.record.offset + 1, resolve(Position::End)?);
    let due = if original.record.due_ms >= 0 {
        resolve(Position::Time(original.record.due_ms))?.max(start)
    } else {
        start
    };
    // The copy precedes the due time only if the leader's clock was set back while it was written.
    let (mut ranges, mut length, before_due) = (Vec::new(), FIRST_SEARCH_OFFSETS, start..due);
    start = due;
    while start < end {
        ranges.push(start..end.min(start.saturating_add(length)));
        (start, length) = (start.saturating_add(length), length.saturating_mul(4));
    }
    for range in ranges.into_iter().chain([before_due]).take_while(|_| Instant::now() < deadline) {
        let request = QueryRecordsRequest {
            topic: id.topic.as_str().into(),
            scope: QueryScope::Visible.code(),
            origin_offset: id.offset,
            ..Default::default()
        };
        let mut page = Pager::new(request, Ranges::from([(id.partition, range)]))
            .with_limits(1, Some(deadline))
            .run(router)?;
        if let Some(copy) = page.records.pop() {
            return Ok(Some(copy.id));
        }
    }
    Ok(None)
}

fn consumer_group_row(id: &RecordId, position: &GroupPosition, views: &[DescribedView]) -> Value {
    let is_filtered_out = views.iter().any(|view| view.name == position.topic && !view.matches);
    let (state, detail) = match position.committed {
        _ if is_filtered_out => ("filtered-out", "does not match the filter of the view".to_owned()),
        Some(committed) if committed > id.offset => ("consumed", format!("committed offset {committed}")),
        Some(committed) => ("not-consumed", format!("committed offset {committed}")),
        None => ("unknown", "no committed offset".to_owned()),
    };
    json!({
        "group": &*position.group,
        "type": "consumer",
        "topic": &*position.topic,
        "state": state,
        "detail": detail,
        "position": position.committed,
    })
}

fn share_group_row(
    id: &RecordId,
    delivery: &DescribedDelivery,
    deadline: Instant,
) -> Result<Value, CliError> {
    let state = DeliveryState::from_code(delivery.state)
        .ok_or_else(|| CliError::Protocol(format!("unknown delivery state {}", delivery.state)))?;
    let (group, member) = (&*delivery.group_id, delivery.member_id.as_deref());
    let (until, target) =
        (format_time(delivery.until_ms).unwrap_or_default(), delivery.dead_letter_topic.as_deref());
    let mut row = json!({
        "group": group,
        "type": "share",
        "topic": id.topic,
        "deliveries": (delivery.delivery_count >= 0).then_some(delivery.delivery_count),
        "member": member,
        "until_timestamp": (delivery.until_ms >= 0).then_some(delivery.until_ms),
    });
    let (name, detail) = match state {
        DeliveryState::Ready => ("ready", "waits for a consumer".to_owned()),
        DeliveryState::InFlight => {
            ("in-flight", format!("held by {} until {until}", member.unwrap_or_default()))
        }
        DeliveryState::InBackoff => ("in-backoff", format!("delivered again after {until}")),
        DeliveryState::Blocked => ("blocked", "waits for an earlier record with its key".to_owned()),
        DeliveryState::DeadLetterWaiting => (
            "dead-letter-waiting",
            format!("waits to be written to {}", target.unwrap_or("a dead-letter topic")),
        ),
        DeliveryState::Dead => ("dead", {
            let record = format!("{}/{}/{}", id.topic, id.partition, id.offset);
            let command =
                CommandLine::new("corelane redrive").option("--queue", group).option("--record", &record);
            format!("given up; `{command}` revives it")
        }),
        DeliveryState::FilteredOut => ("filtered-out", "does not match share.filter".to_owned()),
        DeliveryState::Finished => match target.map(|topic| find_dead_letter(id, group, topic, deadline)) {
            None | Some(Ok(DeadLetter::Absent)) => {
                ("finished", "accepted, or skipped by the group".to_owned())
            }
            Some(Ok(DeadLetter::Unknown) | Err(_)) => {
                ("finished", format!("accepted, skipped, or dead-lettered to {}", target.unwrap_or_default()))
            }
            Some(Ok(DeadLetter::Found(letter))) => {
                (row["dead_letter"], row["deliveries"]) =
                    (letter["id"].clone(), letter["deliveries"].clone());
                ("dead-lettered", format!("as {}", letter["id"].as_str().unwrap_or_default()))
            }
        },
    };
    (row["state"], row["detail"]) = (name.into(), detail.into());
    Ok(row)
}

/// The result of a search for the dead letter of a record.
enum DeadLetter {
    /// The dead letter's ID and the record's delivery count.
    Found(Value),
    Absent,
    /// The time did not suffice to search the whole partition.
    Unknown,
}

/// Searches a dead-letter topic, because a queue does not remember how it has finished a record. This fails if the user
/// may not read that topic.
fn find_dead_letter(
    id: &RecordId,
    group: &str,
    topic: &str,
    deadline: Instant,
) -> Result<DeadLetter, CliError> {
    let Some(time_left) = deadline.checked_duration_since(Instant::now()) else {
        return Ok(DeadLetter::Unknown);
    };
    let conditions = [
        format!("topic={}", id.topic),
        format!("partition={}", id.partition),
        format!("offset={}", id.offset),
        format!("group={group}"),
    ];
    let query = SearchArgs {
        topic: topic.to_owned(),
        headers: conditions.iter().map(|condition| format!("{HEADER_PREFIX}{condition}")).collect(),
        from: "beginning".to_owned(),
        until: "end".to_owned(),
        newest_first: true,
        count: 1,
        time_limit_ms: Some(time_left.as_millis() as u32),
        ..SearchArgs::default()
    };
    let render = |partition, letter: &Record, _: Option<&str>| {
        let id = RecordId { topic: topic.to_owned(), partition, offset: letter.offset };
        let deliveries =
            dead_letter::header(letter, "delivery.count").and_then(|count| count.parse::<i64>().ok());
        Ok(json!({ "id": id.to_string(), "deliveries": deliveries }).to_string().into_bytes())
    };
    let mut found = None;
    let summary = search::find(&query, &render, &mut |rendered| {
        found = serde_json::from_slice(rendered).ok();
        Ok(rendered.len())
    })?;
    Ok(found.map_or(
        if summary.cursor.is_some() { DeadLetter::Unknown } else { DeadLetter::Absent },
        DeadLetter::Found,
    ))
}
