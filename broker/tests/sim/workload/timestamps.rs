//! A client that looks up offsets by timestamp while other clients write and delete.

use reactor::sim::Random;
use wire::kafka::Str;
use wire::kafka::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};

use super::{pause, pick_partition};
use crate::checkers::bytes::{Stamp, record_timestamp};
use crate::checkers::timestamps::{self, MAX_TIMESTAMP, OffsetAndTimestamp};
use crate::client::{Client, Disconnected};
use crate::history::Shared;

pub(crate) async fn run(shared: Shared) {
    let random = shared.random("times");
    let mut client = Client::new(shared.address, "times");
    while shared.is_busy() {
        pause(&random, 5_000).await;
        let Some(key) = pick_partition(&shared, &random) else { continue };
        if check_lookup(&shared, &random, &mut client, key).await.is_err() {
            pause(&random, 20_000).await;
        }
    }
}

/// Returns `MAX_TIMESTAMP` or the timestamp of a random writer's record.
pub(super) fn random_timestamp(shared: &Shared, random: &Random) -> i64 {
    let writer = random.below(u64::from(shared.history().writers) + 1) as u32;
    let time = record_timestamp(Stamp { writer, sequence: random.below(60) as u32 });
    if random.one_in(3) || time < 0 { MAX_TIMESTAMP } else { time }
}

async fn check_lookup(
    shared: &Shared,
    random: &Random,
    client: &mut Client,
    key: (usize, i32),
) -> Result<(), Disconnected> {
    let target = random_timestamp(shared, random);
    let (known, requested_start) = {
        let mut history = shared.history_mut();
        let partition = history.partition(key.0, key.1);
        (timestamps::lookup_acked(partition, target), partition.requested_start)
    };
    let Some(response) = lookup(shared, client, key, target).await? else { return Ok(()) };
    let mut history = shared.history_mut();
    history.counts.add("timestamp lookups", 1);
    let (label, has_retention) = (history.partition_label(key.0, key.1), history.topics[key.0].has_retention);
    let partition = history.partition(key.0, key.1);
    // The known record may have been deleted in the meantime.
    let known = known.filter(|_| !has_retention && partition.requested_start == requested_start);
    let verdict = timestamps::check_concurrent(partition, target, known, response);
    history.record_verdict(verdict.map_err(|reason| format!("{label}: {reason}")));
    Ok(())
}

/// Looks up `timestamp`. The outer `None` means that the partition is unavailable or deleted, and the inner
/// one that no record matches.
pub(super) async fn lookup(
    shared: &Shared,
    client: &mut Client,
    key: (usize, i32),
    timestamp: i64,
) -> Result<Option<Option<OffsetAndTimestamp>>, Disconnected> {
    let name = Str::from(shared.history().topics[key.0].name.clone());
    let partition = ListOffsetsPartition { partition_index: key.1, timestamp, ..Default::default() };
    let topic = ListOffsetsTopic { name, partitions: vec![partition] };
    let request = ListOffsetsRequest { replica_id: -1, topics: vec![topic], ..Default::default() };
    let response = client.call(7, &request).await?;
    let response = &response.topics[0].partitions[0];
    if response.error_code != 0 || !shared.history().is_live(key.0) {
        return Ok(None);
    }
    let found = OffsetAndTimestamp { offset: response.offset, timestamp: response.timestamp };
    Ok(Some((found.offset >= 0).then_some(found)))
}
