//! Moves partitions between the shards of a node, through the operation that an operator uses.
//!
//! Three in four random runs have a mover. It draws from random streams of its own, so a run without one is not
//! affected by it. `MOVES=0` turns it off and `MOVES=1` on for all seeds, which a replay then needs too.

use std::cell::Cell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use broker_config::ids::ShardId;
use broker_metadata::image::MetadataImage;
use broker_node::start::simulated;
use futures_util::future::join_all;
use reactor::coverage;
use reactor::sim::Random;
use serde_json::{Value, json};
use wire::kafka::management::{ManagementRequest, OPERATION_METHOD};

use crate::client::Client;
use crate::env_number;
use crate::history::Counts;
use crate::workload::pause;

/// The event of a move whose operation has succeeded.
pub(crate) const COMPLETED: &str = "moves completed";
/// The event of a move that was committed to the metadata and then given up.
pub(crate) const ABANDONED: &str = "move abandoned";
/// The event of a crash or a stop just after one of the [`STEPS`].
pub(crate) const INTERRUPTED: &str = "moves interrupted";
/// The event of an operation that has failed or got no response.
const FAILED: &str = "moves failed";
/// The coverage marks of the handover, in their order.
const STEPS: [&str; 3] = ["move committed", "partition released", "partition adopted"];
/// The number of operations that can be in flight on each node.
const MOVERS_PER_NODE: usize = 2;
/// How long the random mover waits for a response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a scripted move may be refused.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

thread_local! {
    static IS_SUPPRESSED: Cell<bool> = const { Cell::new(false) };
}

/// Whether the partitions of a run move, and where they start.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Moves {
    seed: u64,
    /// The longest pause of each mover between two operations, or `None` if nothing moves.
    pause_us_max: Option<u64>,
    /// Whether new topics are packed. Otherwise they are spread.
    pub(crate) is_packed: bool,
}

/// A moment in a handover at which a run injects a fault.
pub(crate) struct Aim {
    step: &'static str,
    times_before: u64,
    /// The time between the step and the fault.
    pub(crate) delay: Duration,
}

impl Moves {
    /// Chooses the moves of a random run that lasts for many seconds.
    pub(crate) fn random(seed: u64) -> Self {
        Self::choose(seed, !Random::new(seed, "has moves").one_in(4), &[300_000, 1_000_000, 3_000_000])
    }

    /// Chooses the moves of a random run whose nodes live for a fraction of a second.
    pub(crate) fn frequent(seed: u64) -> Self {
        Self::choose(seed, !Random::new(seed, "has moves").one_in(4), &[2_000, 20_000, 60_000])
    }

    /// Chooses the moves of a run in which they are the only disturbance.
    pub(crate) fn constant(seed: u64) -> Self {
        Self::choose(seed, true, &[30_000, 150_000])
    }

    fn choose(seed: u64, by_default: bool, pauses_us_max: &[u64]) -> Self {
        let is_on = !IS_SUPPRESSED.get() && env_number("MOVES").map_or(by_default, |value| value > 0);
        let random = Random::new(seed, "moves");
        let pause_us_max = is_on.then(|| *random.pick(pauses_us_max));
        Self { seed, pause_us_max, is_packed: is_on && random.one_in(2) }
    }

    pub(crate) fn is_on(self) -> bool {
        self.pause_us_max.is_some()
    }

    /// Raises a shard count, if necessary, to one at which partitions can move.
    pub(crate) fn shards(self, shards: u32) -> u32 {
        if self.is_on() { shards.max(2) } else { shards }
    }

    /// Moves random replicas of `nodes` until `is_over` returns `true`. Nodes that are down are skipped.
    pub(crate) async fn run(self, nodes: Vec<SocketAddr>, is_over: impl Fn() -> bool) {
        let (Some(pause_us_max), is_over) = (self.pause_us_max, &is_over) else { return };
        let movers = nodes.iter().flat_map(|node| (0..MOVERS_PER_NODE).map(move |index| (*node, index)));
        join_all(movers.map(|(node, index)| async move {
            let random = Random::new(self.seed, &format!("mover {index} of {node}"));
            loop {
                pause(&random, pause_us_max).await;
                if is_over() {
                    return;
                }
                move_any(node, &random).await;
            }
        }))
        .await;
    }
}

impl Aim {
    /// Chooses a step that any move reaches from now on.
    pub(crate) fn new(random: &Random) -> Self {
        let step = *random.pick(&STEPS);
        let delay = Duration::from_micros(random.below(*random.pick(&[1, 200, 3_000])));
        Self { step, times_before: times_reached(step), delay }
    }

    pub(crate) fn is_reached(&self) -> bool {
        times_reached(self.step) > self.times_before
    }

    /// Counts the fault, if the step has been reached.
    pub(crate) fn count(&self) {
        if self.is_reached() {
            tracing::info!(step = self.step, at = ?reactor::now(), "interrupting a move");
            coverage::reached(INTERRUPTED);
        }
    }
}

/// Returns the setting that packs or spreads new topics.
pub(crate) fn placement_setting(is_packed: bool) -> (&'static str, &'static str) {
    ("auto.shard.balance.enable", if is_packed { "true" } else { "false" })
}

/// Calls `run` with the mover off and with spread topics, for seeds that were chosen for another purpose.
pub(crate) fn without_moves<T>(run: impl FnOnce() -> T) -> T {
    let before = IS_SUPPRESSED.replace(true);
    let result = run();
    IS_SUPPRESSED.set(before);
    result
}

/// Returns how often a coverage mark has been reached in this run.
pub(crate) fn times_reached(event: &str) -> u64 {
    coverage::counts().get(event).copied().unwrap_or(0)
}

/// Returns `counts` with the outcomes of this run's moves.
pub(crate) fn with_outcomes(mut counts: Counts) -> Counts {
    counts.0.extend([COMPLETED, FAILED, ABANDONED, INTERRUPTED].map(|event| (event, times_reached(event))));
    counts
}

/// Returns the events that a batch of runs must cover: `required`, and those of moves unless `MOVES=0`.
pub(crate) fn required_events<'a>(required: &[&'a str]) -> Vec<&'a str> {
    let of_moves: &[&str] = if env_number("MOVES") == Some(0) { &[] } else { &[COMPLETED, INTERRUPTED] };
    [required, of_moves].concat()
}

/// Returns the shard of a node's replica, according to that node's newest metadata.
pub(crate) fn shard_of(node: SocketAddr, topic: &str, partition: i32) -> Option<ShardId> {
    let image = image_of(node)?;
    Some(image.shard_of(image.topic(topic)?.partition(partition)?.replica_on(image.local_node())?))
}

/// Orders one move of a node's replica, and waits until it has completed or failed.
pub(crate) async fn try_move(
    node: SocketAddr,
    topic: &str,
    partition: i32,
    shard: ShardId,
) -> Result<(), String> {
    let id = image_of(node).ok_or("the node is down")?.local_node().0;
    let order = json!({ "topic": topic, "partition": partition, "node": id, "shard": shard.0 });
    let outcome = operate(node, "shards/move", &order).await.map(drop);
    tracing::info!(%node, topic, partition, %shard, ?outcome, at = ?reactor::now(), "a move has ended");
    coverage::reached(if outcome.is_ok() { COMPLETED } else { FAILED });
    outcome
}

/// Moves a node's replica to the next shard of its disk, and returns that shard. Retries while the move is refused.
pub(crate) async fn move_to_next_shard(node: SocketAddr, topic: &str, partition: i32) -> ShardId {
    let source = shard_of(node, topic, partition).expect("the node should have a replica");
    let (target, deadline) =
        (other_shards(&image_of(node).unwrap(), source)[0], reactor::now() + RETRY_TIMEOUT);
    while let Err(reason) = try_move(node, topic, partition, target).await {
        assert!(reactor::now() < deadline, "{topic}-{partition} has not moved on {node}: {reason}");
        reactor::sleep(Duration::from_millis(100)).await;
    }
    target
}

/// Tries to move a random replica of a node. Topics are equally likely, so that large idle ones get few moves.
pub(crate) async fn move_any(node: SocketAddr, random: &Random) -> Option<()> {
    let image = image_of(node)?;
    let topics: Vec<_> = image.topics().filter(|topic| !topic.internal).collect();
    let topic = topics.get(random.below(topics.len().max(1) as u64) as usize)?;
    let partition = random.below(topic.partitions.len().max(1) as u64) as i32;
    let (name, targets) =
        (topic.name.to_string(), other_shards(&image, shard_of(node, &topic.name, partition)?));
    let target = *targets.get(random.below(targets.len().max(1) as u64) as usize)?;
    reactor::timeout(REQUEST_TIMEOUT, try_move(node, &name, partition, target)).await.ok()?.ok()
}

/// Invokes an administrative operation on a new connection.
pub(crate) async fn operate(
    node: SocketAddr,
    operation: &'static str,
    body: &Value,
) -> Result<Value, String> {
    let request = ManagementRequest {
        method: OPERATION_METHOD.into(),
        path: operation.into(),
        body: body.to_string().into(),
    };
    let response = Client::new(node, "operator").call(0, &request).await.map_err(|_| "no response")?;
    let body: Value = serde_json::from_slice(&response.body).unwrap();
    if response.error_code == 0 { Ok(body) } else { Err(body["reason"].to_string()) }
}

fn image_of(node: SocketAddr) -> Option<Arc<MetadataImage>> {
    let contexts = simulated::contexts().into_iter().filter(|it| it.config.listeners[0].address == node);
    contexts.map(|context| context.shard.image()).max_by_key(|image| image.version())
}

/// Returns the other shards on the disk of `source`, starting with the next one.
fn other_shards(image: &MetadataImage, source: ShardId) -> Vec<ShardId> {
    let (shards, disks) = (image.shards(), image.disks_of(image.local_node()).count);
    (1..shards / disks).map(|step| ShardId((source.0 + step * disks) % shards)).collect()
}
