//! Moves partitions between the shards of a node, through the operations that the command line uses.
//!
//! Each function acts on the replica of the given node, which needs at least two shards per disk.

use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};
use wire::kafka::management::{ManagementRequest, OPERATION_METHOD};
use wire::kafka::metadata::MetadataRequest;

use crate::client::Client;
use crate::records::TIMEOUT;
use crate::{Broker, SetOnDrop, retry};

/// Returns the shard that the metadata names for a replica.
#[track_caller]
pub fn shard_of(broker: &Broker, topic: &str, partition: i32) -> u32 {
    Node::connect(broker).locate(topic, partition).0
}

/// Orders a move, and waits for it. Returns the reason if the replica did not move.
pub fn try_move(broker: &Broker, topic: &str, partition: i32, shard: u32) -> Result<(), String> {
    Node::connect(broker).try_move(topic, partition, shard)
}

/// Moves a replica to the next shard of its disk, and returns that shard. Retries while the move is refused.
#[track_caller]
pub fn move_to_next_shard(broker: &Broker, topic: &str, partition: i32) -> u32 {
    Node::connect(broker).move_to_next_shard(topic, partition)
}

/// Runs `work` while another thread moves the first `partitions` partitions of a topic in turn, each at least once.
pub fn while_moving<T>(broker: &Broker, topic: &str, partitions: i32, work: impl FnOnce() -> T) -> T {
    let (mut node, is_done) = (Node::connect(broker), &AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(move || {
            for count in (0..).take_while(|count| *count < partitions || !is_done.load(Ordering::SeqCst)) {
                node.move_to_next_shard(topic, count % partitions);
            }
        });
        let _done = SetOnDrop(is_done);
        work()
    })
}

/// A connection to a node.
struct Node {
    client: Client,
    id: i32,
}

impl Node {
    fn connect(broker: &Broker) -> Self {
        let mut client = Client::connect(broker.bootstrap());
        let metadata = client.call(12, &MetadataRequest { topics: Some(Vec::new()), ..Default::default() });
        let own = metadata.brokers.iter().find(|it| broker.bootstrap().ends_with(&format!(":{}", it.port)));
        Self { client, id: own.expect("the node should advertise its own port").node_id }
    }

    /// Returns the shard of a replica, and the node's number of shards.
    #[track_caller]
    fn locate(&mut self, topic: &str, partition: i32) -> (u32, u32) {
        let described = self.operate("shards/describe", &json!({ "topic": topic })).unwrap();
        let holds_it = |it: &&Value| {
            it["node"] == self.id && it["partitions"].as_array().unwrap().contains(&partition.into())
        };
        let found = described["shards"].as_array().unwrap().iter().find(holds_it);
        let found = found.unwrap_or_else(|| panic!("node {} has no replica of {topic}-{partition}", self.id));
        ["shard", "node_shards"].map(|name| found[name].as_u64().unwrap() as u32).into()
    }

    fn try_move(&mut self, topic: &str, partition: i32, shard: u32) -> Result<(), String> {
        let order = json!({ "topic": topic, "partition": partition, "node": self.id, "shard": shard });
        self.operate("shards/move", &order).map(drop)
    }

    #[track_caller]
    fn move_to_next_shard(&mut self, topic: &str, partition: i32) -> u32 {
        let (source, shards) = self.locate(topic, partition);
        // The node refuses the shards of other disks.
        let moved = retry(TIMEOUT, || {
            let mut outcome = Err("the node has one shard".to_owned());
            for target in (1..shards).map(|step| (source + step) % shards) {
                outcome = outcome.or_else(|_| self.try_move(topic, partition, target).map(|()| target));
            }
            outcome
        });
        moved.unwrap_or_else(|reason| panic!("{topic}-{partition} has not moved: {reason}"))
    }

    fn operate(&mut self, operation: &'static str, body: &Value) -> Result<Value, String> {
        let (method, body) = (OPERATION_METHOD.into(), body.to_string().into());
        let response = self.client.call(0, &ManagementRequest { method, path: operation.into(), body });
        let body: Value = serde_json::from_slice(&response.body).unwrap();
        if response.error_code == 0 { Ok(body) } else { Err(body["reason"].to_string()) }
    }
}
