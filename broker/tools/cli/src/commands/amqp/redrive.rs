//! `corelane redrive --queue`: moves the messages of an AMQP queue, in steps that the broker runs.
//!
//! The JSON output is that of a redrive from a topic, except that it has `vhost`, `expired` and no `position_group`, that `targets`
//! have `queue` and `messages`, and that `failures` have `message_id` and `reason`. Skipped messages stay in the queue,
//! so `failed` and `unmatched` include the messages that earlier slices have skipped.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, note, pluralize, sanitize};
use broker_client::{client_settings, interrupt, progress};
use broker_operations::inventory::ListQueues;
use broker_transfer::args::RedriveArgs;
use serde_json::{Value, json};

use super::api::Api;
use super::kinds::QUEUE;
use super::{Result, queues, show};

/// The number of steps per second over which `--rate` is spread.
const STEPS_PER_SECOND: u64 = 10;

struct Redrive<'a> {
    args: &'a RedriveArgs,
    queue: &'a str,
    /// The queue whose dead letters are selected, unless all are.
    origin: Option<&'a str>,
    /// The number of moved messages in each target.
    targets: BTreeMap<String, u64>,
    /// The response to the latest step.
    latest: Value,
}

/// Runs `corelane redrive` for a topic or an AMQP queue.
pub(crate) fn run(args: &RedriveArgs) -> Result {
    let of_queue = with_queues_for_topics(args)?;
    let args = of_queue.as_ref().unwrap_or(args);
    let Some(queue) = &args.queue else { return broker_transfer::redrive::run(args) };
    interrupt::install()?;
    progress::start();
    let mut connection = Connection::open(client_settings::server())?;
    let api = &mut Api::new(&mut connection, args.vhost.as_deref())?;
    // An offset belongs to the queue that is named.
    let holder = if of_queue.is_some() || args.record.is_some() {
        None
    } else {
        queues::dead_letter_queue(api, queue)?
    };
    let (queue, origin) = (holder.as_deref().unwrap_or(queue), holder.is_some().then_some(queue.as_str()));
    if args.to.as_deref() == Some(queue) {
        return Err(CliError::Usage("the source and --to must be different queues".to_owned()));
    }
    let mut redrive = Redrive { args, queue, origin, targets: BTreeMap::new(), latest: Value::Null };
    let outcome = redrive.move_all(api);
    progress::stop();
    if !redrive.latest.is_null() {
        redrive.print_report(api.vhost())?;
    }
    outcome
}

/// Returns the equivalent options with `--queue`, if `--from` and `--to` are the topics of queues in one virtual host.
fn with_queues_for_topics(args: &RedriveArgs) -> Result<Option<RedriveArgs>> {
    let Some(from) = &args.from else { return Ok(None) };
    let mut connection = Connection::open(client_settings::server())?;
    let queues = broker_client::operation::amqp_queues(
        &mut connection,
        ListQueues { names_only: true, ..ListQueues::default() },
    )?;
    let queue_of = |topic: &str| {
        let queue = queues.iter().find(|queue| queue.topic.as_deref() == Some(topic) && queue.owns_topic)?;
        Some((queue.vhost.as_str(), queue.queue.as_str()))
    };
    let Some((vhost, queue)) = queue_of(from) else { return Ok(None) };
    if super::queue_definition(&mut connection, Some(vhost), queue)?["type"] == "stream" {
        return Ok(None);
    }
    let to = args.to.as_deref().and_then(queue_of).filter(|(other, _)| *other == vhost);
    let selects = args.record.is_some() || args.filter.is_some() || args.from_group.is_some() || args.trimmed;
    let needs_records = selects || args.keep_timestamps || args.keep_partitions;
    if needs_records || to.is_some() != args.to.is_some() {
        note(&format!(
            "copying the records of the AMQP queue '{}', which keeps its messages; to move them, use --queue",
            sanitize(queue)
        ));
        return Ok(None);
    }
    Ok(Some(RedriveArgs {
        queue: Some(queue.to_owned()),
        vhost: Some(vhost.to_owned()),
        to: to.map(|(_, name)| name.to_owned()),
        ..args.clone()
    }))
}

impl Redrive<'_> {
    fn move_all(&mut self, api: &mut Api<'_>) -> Result {
        let (args, started) = (self.args, Instant::now());
        let target =
            api.object(&QUEUE, self.queue)?.join(&["redrive"]).join(args.record.as_deref().as_slice());
        let depth = args.cursor.as_deref().map(str::parse::<u64>).transpose();
        let mut depth = depth.map_err(|_| CliError::Usage("--cursor is not that of a queue".to_owned()))?;
        let rate = args.rate.filter(|_| !args.dry_run);
        loop {
            let for_rate = rate.map(|rate| u64::from(rate).div_ceil(STEPS_PER_SECOND));
            let count = for_rate.into_iter().chain(args.max.map(|max| max - self.redriven())).min();
            let body = json!({
                "to": args.to, "message_id": args.msg_id, "count": count, "depth": depth,
                "skip_failed": args.skip_failed, "dry_run": args.dry_run, "include_expired": args.include_expired,
                "origin": self.origin,
            });
            let step_started = Instant::now();
            self.latest = match (api.post("redrive", &target, &body), &args.to) {
                (Err(error), Some(to)) if error.to_string().contains("the target queue") => {
                    let missing = api.object(&QUEUE, to)?;
                    return Err(CliError::NotFound(api.describe_missing(&missing, QUEUE.noun, to)));
                }
                (response, _) => response?,
            };
            depth = self.latest["depth"].as_u64();
            for (queue, messages) in self.latest["targets"].as_object().into_iter().flatten() {
                *self.targets.entry(queue.clone()).or_default() += messages.as_u64().unwrap_or(0);
            }
            let fatal =
                show::items(&self.latest["failures"]).first().filter(|_| !args.skip_failed && !args.dry_run);
            let reason = self.latest["error"].as_str().or_else(|| fatal?["reason"].as_str());
            if let Some(denial) = reason.and_then(|reason| super::api::missing_grant("redrive", reason)) {
                return Err(CliError::AccessDenied(sanitize(&format!("cannot redrive {target}: {denial}"))));
            }
            if let Some(error) = self.latest["error"].as_str() {
                return Err(CliError::Failed(format!("cannot redrive {target}: {}", sanitize(error))));
            }
            if let Some(failure) = self.failures().next().filter(|_| !args.skip_failed && !args.dry_run) {
                let advice =
                    if args.record.is_some() { "" } else { "; to continue without it, add --skip-failed" };
                return Err(CliError::Failed(format!("{failure}{advice}")));
            }
            if args.dry_run || self.number("remaining") == 0 || args.max == Some(self.redriven()) {
                break;
            }
            progress::set_status(self.summary());
            if let Some(rate) = rate {
                let due = Duration::from_secs(self.number("redriven")) / rate;
                std::thread::sleep(due.saturating_sub(step_started.elapsed()));
            }
            interrupt::check()?;
            if args.time_limit_ms.is_some_and(|limit| started.elapsed().as_millis() >= limit.into()) {
                break;
            }
        }
        let is_missing = self.redriven() + self.number("failed") + self.number("remaining") == 0;
        if let Some(name) = args.record.as_ref().or(args.msg_id.as_ref())
            && is_missing
            && args.cursor.is_none()
        {
            self.latest = Value::Null;
            return Err(CliError::NotFound(sanitize(&format!(
                "{target} has no ready message '{name}'; it may have been redriven or consumed"
            ))));
        }
        self.failures().for_each(|failure| note(&failure));
        Ok(())
    }

    fn redriven(&self) -> u64 {
        self.targets.values().sum()
    }

    fn number(&self, name: &str) -> u64 {
        self.latest[name].as_u64().unwrap_or(0)
    }

    fn failures(&self) -> impl Iterator<Item = String> {
        show::items(&self.latest["failures"]).iter().map(|failure| {
            let id = failure["message_id"].as_str();
            let subject = id.map_or_else(|| "a message".to_owned(), |id| format!("message {id}"));
            let reason = failure["reason"].as_str().unwrap_or_default();
            sanitize(&format!("cannot redrive {subject} of {}: {reason}", self.queue))
        })
    }

    fn summary(&self) -> String {
        let verb = if self.args.dry_run { "would redrive" } else { "redrove" };
        let moved = format!("{verb} {} from {}", pluralize(self.redriven() as usize, "message"), self.queue);
        let targets: Vec<_> = self.targets.keys().map(String::as_str).collect();
        let mut clauses =
            vec![if targets.is_empty() { moved } else { format!("{moved} to {}", targets.join(", ")) }];
        let rest = if self.args.dry_run { "not examined" } else { "left" };
        for (name, phrase) in [
            ("failed", "cannot be redriven"),
            ("unmatched", "did not match"),
            ("expired", "expired, which needs --include-expired"),
            ("remaining", rest),
        ] {
            clauses.extend(
                (self.number(name) > 0 && self.args.record.is_none())
                    .then(|| format!("{} {phrase}", self.number(name))),
            );
        }
        sanitize(&clauses.join("; "))
    }

    fn print_report(&self, vhost: &str) -> Result {
        let targets =
            self.targets.iter().map(|(queue, messages)| json!({ "queue": queue, "messages": messages }));
        let is_unfinished = self.number("remaining") > 0 && !self.args.dry_run;
        let report = json!({
            "from": self.queue,
            "vhost": vhost,
            "to": self.args.to,
            "dry_run": self.args.dry_run,
            "redriven": self.redriven(),
            "failed": self.number("failed"),
            "unmatched": self.number("unmatched"),
            "expired": self.number("expired"),
            "remaining": self.number("remaining"),
            "targets": targets.collect::<Value>(),
            "failures": self.latest["failures"],
            "cursor": is_unfinished.then(|| self.number("depth").to_string()),
        });
        output::print(&report, |_| self.summary() + "\n")
    }
}
