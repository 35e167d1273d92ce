//! `corelane search`: the options that need the administration commands. `broker_transfer::search` finds the records.

mod trace;

use broker_client::error::CliError;
use broker_client::output;
use broker_client::record_id::RecordId;
use broker_client::router::Router;
use broker_command_line::CommandLine;
use broker_transfer::args::SearchArgs;
use broker_transfer::search::found::FoundRecord;
use broker_transfer::search::pager::RETRY_TIMEOUT;
use broker_transfer::search::{self, Summary};
use wire::kafka::ErrorCode;
use wire::kafka::record::Record;

use super::queue;

/// Runs `corelane search`.
pub(crate) fn run(args: &SearchArgs) -> Result<(), CliError> {
    let topic = match (&args.queue, &args.id) {
        (Some(name), _) => queue::topic_to_search(name, args.vhost.as_deref())?,
        (None, Some(id)) if !args.topic.is_empty() && id.topic != args.topic => {
            return Err(CliError::Usage(format!("--id {id} does not belong to topic {}", args.topic)));
        }
        (None, Some(id)) => id.topic.clone(),
        (None, None) => args.topic.clone(),
    };
    // A grant on a queue does not suffice, because its topic also has the messages that have left the queue.
    let grant = [CommandLine::new("corelane user grant USER read").option("--topic", &topic)];
    search_topic(&SearchArgs { topic, ..args.clone() })
        .map_err(|error| error.with_grant(ErrorCode::TopicAuthorizationFailed, &grant))
}

fn search_topic(args: &SearchArgs) -> Result<(), CliError> {
    if !args.trace {
        return search::run(args);
    }
    let mut router = Router::connect(RETRY_TIMEOUT)?;
    // A named record needs no search, and may be hidden.
    if let Some(id) = &args.id {
        trace::print(&mut router, id)?;
        return if output::is_json() { Summary::of_named_record().print(args) } else { Ok(()) };
    }
    let render = |found: &FoundRecord, _: &Record| Ok(found.id.to_string().into_bytes());
    let mut is_first = true;
    let summary = search::select(args, &render, &mut |text| {
        let id = String::from_utf8_lossy(text).parse::<RecordId>();
        if !std::mem::take(&mut is_first) && !output::is_json() {
            output::write(b"\n")?;
        }
        trace::print(&mut router, &id.map_err(|reason| CliError::Protocol(reason.to_owned()))?)?;
        Ok(text.len())
    })?;
    summary.print(args)
}
