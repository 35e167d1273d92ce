//! `corelane redrive --dead`: revives the records that died while a share group had no dead-letter topic.
//!
//! Nothing is copied. The broker remembers the offsets of those records, and makes them available again.

use broker_client::cluster::Cluster;
use broker_client::error::CliError;
use broker_client::output::{self, note, pluralize};
use broker_client::queue_settings;
use broker_client::retry::with_retries;
use broker_client::share_group::{self, ShareGroup};
use broker_command_line::CommandLine;
use serde_json::json;

pub(super) fn run(id: &str, dry_run: bool) -> Result<(), CliError> {
    let mut cluster = Cluster::connect_default()?;
    let group = with_retries(|| {
        let group = ShareGroup::get(&mut cluster, id)?;
        group.start_offsets().map(|_| group)
    })?;
    let (mut partitions, mut total) = (Vec::new(), 0);
    for (topic, partition) in group.partitions() {
        let index = partition.partition_index;
        // Kafka would ignore the request's flag and reset the group, so this check must come first.
        let Some(queue) = &partition.queue else {
            return Err(CliError::Failed(
                "--dead requires a Corelane broker; Kafka forgets dead records".to_owned(),
            ));
        };
        let revived = match queue.revivable {
            0 => continue,
            revivable if dry_run => revivable,
            _ => with_retries(|| share_group::revive(&mut cluster, id, topic, index))?,
        };
        partitions.push(json!({ "topic": &**topic, "partition": index, "revived": revived }));
        total += revived;
    }
    if total == 0
        && let Ok(settings) = queue_settings::fetch(&mut cluster, id)
        && let Some(topic) = queue_settings::dead_letter_topic(&settings)
    {
        note(&format!(
            "group {id} has a dead-letter topic; to retry its records, run `{}`",
            CommandLine::new("corelane redrive").option("--from", topic)
        ));
    }
    let report = json!({ "group": id, "dry_run": dry_run, "revived": total, "partitions": partitions });
    let verb = if dry_run { "would revive" } else { "revived" };
    output::print(&report, |_| format!("{verb} {} of group {id}\n", pluralize(total as usize, "dead record")))
}
