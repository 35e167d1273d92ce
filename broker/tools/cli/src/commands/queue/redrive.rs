//! Translates `corelane redrive --queue` into the redrive that suits the kind of queue.

use broker_client::cluster::Cluster;
use broker_client::dead_letter::HEADER_PREFIX;
use broker_client::error::CliError;
use broker_client::queue_settings;
use broker_transfer::args::RedriveArgs;

use super::pop_dead_letter_topic;
use super::resolve::{Queue, resolve};
use crate::args::queues::QueueScope;
use crate::commands::amqp;

/// Runs `corelane redrive` for any source.
pub(crate) fn run(args: &RedriveArgs) -> Result<(), CliError> {
    let Some(name) = &args.queue else { return amqp::redrive::run(args) };
    let cluster = &mut Cluster::connect_default()?;
    let scope = QueueScope { vhost: args.vhost.clone(), protocol: args.protocol.clone() };
    let (from, filter) = match resolve(cluster, name, &scope)? {
        Queue::Amqp(vhost) => return amqp::redrive::run(&RedriveArgs { vhost: Some(vhost), ..args.clone() }),
        Queue::Pop(_) => (Some(pop_dead_letter_topic(name)), None),
        // A group that has a dead-letter topic now may have given up records before.
        Queue::Share(_) if args.record.as_ref().is_some_and(|name| name.matches('/').count() == 2) => {
            (None, None)
        }
        Queue::Share(_) => {
            let settings = queue_settings::fetch(cluster, name)?;
            // Several groups can share a dead-letter topic.
            let filter = format!("\"{HEADER_PREFIX}group\" = '{}'", name.replace('\'', "''"));
            (
                queue_settings::dead_letter_topic(&settings).map(str::to_owned),
                args.record.is_none().then_some(filter),
            )
        }
    };
    if args.msg_id.is_some() || args.include_expired {
        return Err(CliError::Usage(format!(
            "--msg-id and --include-expired apply only to AMQP queues, and {name} is a group"
        )));
    }
    if from.is_none()
        && (args.to.is_some() || args.rate.is_some() || args.max.is_some() || args.cursor.is_some())
    {
        return Err(CliError::Usage(format!(
            "the records that group {name} gave up without a dead-letter topic are revived in place; omit --to, \
             --rate, --max and --cursor"
        )));
    }
    let (dead, group) = (from.is_none(), from.is_none().then(|| name.clone()));
    broker_transfer::redrive::run(&RedriveArgs { from, filter, group, dead, queue: None, ..args.clone() })
}
