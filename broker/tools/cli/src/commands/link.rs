//! `corelane link`: manages the links that mirror topics from other clusters.

use std::time::{Duration, Instant};

use broker_client::error::CliError;
use broker_client::output::{self, note, pluralize};
use broker_operations::link::{
    Changed, Create, Delete, FailOver, Link, List, Mirrors, Pause, Promote, Promotion, Resume, State, Status,
};
use broker_operations::{Operation, to_json};

use crate::args::link::{CreateLinkArgs, LinkCommand, MirrorArgs};
use crate::operation;

/// The pause between two attempts at a promotion.
const PROMOTION_INTERVAL: Duration = Duration::from_millis(500);
/// The number of obstacles to a promotion that an error lists.
const BLOCKERS_SHOWN_MAX: usize = 20;

pub(crate) fn run(command: &LinkCommand) -> Result<(), CliError> {
    match command {
        LinkCommand::Create(args) => create(args),
        LinkCommand::List => {
            let links = operation::call(&List {}, "list links")?;
            let columns = ["link", "source", "state", "mirrors", "stopped", "skipped", "lag", "error"];
            output::list(links.iter().map(to_json).collect(), &columns)
        }
        LinkCommand::Status(mirrors) => print(&call("describe", mirrors, Status)?),
        LinkCommand::Pause(mirrors) => print_count("paused", &call("pause", mirrors, Pause)?),
        LinkCommand::Resume { mirrors, skip_gap } => {
            let resume = |Mirrors { name, topics }| Resume { name, topics, skip_gap: *skip_gap };
            print_count("resumed", &call("resume", mirrors, resume)?)
        }
        LinkCommand::Promote { mirrors, wait } => promote(mirrors, Duration::from_secs(*wait)),
        LinkCommand::Failover { mirrors, consent } => {
            let effect = || {
                let link = call("describe", mirrors, Status)?;
                let active = link
                    .topics
                    .iter()
                    .filter(|it| matches!(it.state, State::Active | State::Paused | State::Stopped));
                let lags: Vec<_> = active.filter_map(|topic| Some(topic.mirror.as_ref()?.lag)).collect();
                let lag = lags.iter().copied().sum::<Option<i64>>().map(i64::unsigned_abs);
                Ok(format!(
                    "stop copying {} for good, and give up {} that the source had at the last contact, and all later ones",
                    pluralize(lags.len(), "topic"),
                    output::pluralize_if_known(lag, "uncopied record")
                ))
            };
            if !output::confirm_effect(*consent, effect)? {
                return Ok(());
            }
            print(&call("fail over", mirrors, FailOver)?)
        }
        LinkCommand::Delete(mirrors) => {
            let reply = call("delete", mirrors, Delete)?;
            match mirrors.topics {
                Some(_) => print_count("detached", &reply),
                None => output::print_message(&format!("deleted link {}", mirrors.name)),
            }
        }
    }
}

fn create(args: &CreateLinkArgs) -> Result<(), CliError> {
    let CreateLinkArgs { name, from, config, topics, groups, prefix, rate, acls } = args;
    let request = Create {
        name: name.clone(),
        from: from.clone(),
        config: config.clone(),
        topics: Some(topics.clone()),
        groups: Some(groups.clone()),
        prefix: prefix.clone(),
        rate: rate.map(|rate| rate as u64),
        acls: *acls,
    };
    if operation::call(&request, &format!("create link '{name}'"))?.matching == 0 {
        note(
            "no topic of the source matches yet; check --topics (a regular expression such as 'a|b') and the ACLs",
        );
    }
    output::print_message(&format!("created link {name}"))
}

fn promote(mirrors: &MirrorArgs, wait: Duration) -> Result<(), CliError> {
    let (started, mut noted) = (Instant::now(), None);
    loop {
        let blockers = match call("promote", mirrors, Promote)? {
            Promotion::Done(link) => return print(&link),
            Promotion::Blocked { blockers } => blockers,
        };
        let shown: Vec<_> = blockers.iter().take(BLOCKERS_SHOWN_MAX).map(|it| output::sanitize(it)).collect();
        if started.elapsed() >= wait {
            return Err(CliError::Failed(format!(
                "cannot promote link '{}' yet: {}",
                mirrors.name,
                shown.join("; ")
            )));
        }
        if let Some(first) =
            shown.into_iter().next().filter(|first| noted.as_ref() != Some(first) && !output::is_json())
        {
            note(&format!("waiting: {first}"));
            noted = Some(first);
        }
        std::thread::sleep(PROMOTION_INTERVAL);
    }
}

/// Invokes the operation that `request` builds for the selected mirrors.
fn call<O: Operation>(
    verb: &str,
    args: &MirrorArgs,
    request: impl FnOnce(Mirrors) -> O,
) -> Result<O::Response, CliError> {
    let mirrors = Mirrors { name: args.name.clone(), topics: args.topics.clone() };
    operation::call(&request(mirrors), &format!("{verb} link '{}'", args.name))
}

fn print_count(verb: &str, changed: &Changed) -> Result<(), CliError> {
    output::print_message(&format!("{verb} {}", pluralize(changed.topics.len(), "topic")))
}

fn print(link: &Link) -> Result<(), CliError> {
    let json = to_json(link);
    let mut keys = vec![
        "link",
        "source",
        "state",
        "limit_byte_rate",
        "lag",
        "last_contact_ms",
        "offsets_age_ms",
        "error",
    ];
    keys.retain(|key| !json[*key].is_null());
    // The reasons follow the table, because it would truncate them.
    let of_topics = link.topics.iter().filter_map(|topic| {
        let reason = topic.reason.as_ref().or_else(|| topic.mirror.as_ref()?.note.as_ref())?;
        Some(format!("topic {}: {reason}", topic.topic))
    });
    let of_groups = link
        .groups
        .iter()
        .filter_map(|group| Some(format!("group {}: {}", group.group, group.reason.as_ref()?)));
    output::print(&json, |json| {
        output::sections([
            output::fields(json, &keys),
            output::table(&json["topics"], &["topic", "state", "partitions", "lag"]),
            output::table(&json["groups"], &["group", "state"]),
            of_topics.chain(of_groups).map(|line| output::sanitize(&line) + "\n").collect(),
        ])
    })
}
