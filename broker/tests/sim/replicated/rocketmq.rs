//! Runs RocketMQ clients through random gateways, on one node and on three.
//!
//! Producers never repeat a send, so a duplicate can only come from a gateway's own retries. Every acknowledged
//! message must be pulled at its reported offset, and two clients must never hold the lock of the queue.
//! [`pop`] has the guarantees for POP consumers.
//!
//! * `ROCKETMQ_SEEDS=500 cargo test --profile sim -p broker --test sim rocketmq_runs_of_many` runs that many seeds.
//! * `SEED=7 cargo test --profile sim -p broker --test sim one_rocketmq_seed` runs one seed.

mod pop;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use broker_metadata::topic_name::{OFFSETS_TOPIC, SHARE_TOPIC};
use bytes::{Buf as _, Bytes};
use futures_util::FutureExt as _;
use reactor::Instant;
use reactor::injected_bugs::InjectedBug;
use reactor::sim::{Random, Simulation};
use wire_rocketmq::{Command, Encoding, Fields, decode_stored, request_code, response_code};

use super::clients::TOPIC;
use super::fault_injector::{FaultProfile, Faults};
use super::faults::{NodeOptions, rocketmq_address};
use super::harness::{self, RunPlan, Workload};
use super::test_cluster::{SECOND, spawn_all};
use crate::client::{Client, Disconnected};
use crate::history::Counts;
use crate::mover::Moves;
use crate::workload::pause;

#[derive(Debug)]
struct Plan {
    seed: u64,
    moves: Moves,
}

#[derive(Default)]
struct History {
    /// Bodies by offset, according to both acknowledgements and pulls.
    bodies: BTreeMap<i64, Bytes>,
    /// The times at which the messages were sent, by their bodies.
    sent_at: BTreeMap<Bytes, Instant>,
    lock_holder: Option<String>,
    pops: BTreeMap<&'static str, pop::GroupHistory>,
}

impl RunPlan for Plan {
    type History = History;

    fn seed(&self) -> u64 {
        self.seed
    }

    fn nodes(&self) -> usize {
        harness::node_count(self.seed)
    }

    fn moves(&self) -> Moves {
        self.moves
    }

    fn new_history(&self) -> History {
        History::default()
    }

    fn fault_profile(&self) -> FaultProfile {
        FaultProfile {
            name: "RocketMQ faults",
            topics: &[TOPIC, OFFSETS_TOPIC, SHARE_TOPIC],
            allows_unclean: false,
            special_fault: |faults, node| Box::pin(faults.delay_disk(node, SECOND)),
        }
    }

    fn describe_progress(history: &History) -> String {
        format!("the last message is {:?}", history.bodies.last_key_value())
    }
}

/// Runs one seed with random faults, and returns its event counters.
fn run(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(Plan { seed, moves: Moves::random(seed) }, injected, async |_, faults| {
        faults.inject_random().await;
    })
}

/// Runs one seed in which moves are the only disturbance.
pub(super) fn run_fault_free(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let plan = Plan { seed, moves: Moves::constant(seed) };
    run_plan(plan, injected, async |workload, _| workload.shared.run_without_faults().await)
}

fn run_plan(
    plan: Plan,
    injected: Option<InjectedBug>,
    script: impl AsyncFnOnce(&Rc<Workload<Plan>>, &mut Faults) + 'static,
) -> Counts {
    let prepare = |_: &Simulation, options: &mut NodeOptions| options.has_rocketmq = true;
    harness::run(plan, injected, prepare, async move |workload, faults| {
        let admin = workload.client(0, "admin");
        let create = admin.create_with_retry(TOPIC, 1, workload.plan.nodes() as i16, &[]);
        workload.within("the topic to be created", create).await;
        let client = |role: &str, index: u32| Application::new(workload, format!("{role}-{index}"));
        let producers = (0..4).map(|index| client("producer", index).produce().boxed_local());
        let rivals = (0..2).map(|index| client("rival", index).compete_for_lock().boxed_local());
        let poppers =
            (0..4).map(|index| client("popper", index).pop(pop::GROUPS[index as usize % 2]).boxed_local());
        let consumers = poppers.chain([client("consumer", 0).consume().boxed_local()]);
        let clients = spawn_all(producers.chain(rivals).chain(consumers));
        script(workload, faults).await;
        workload.start_draining(faults).await;
        workload.within("all clients to be served", clients).await;
        workload.within("the queue to be read again", client("consumer", 1).consume()).await;
        for group in pop::GROUPS {
            workload.within("the last messages to be popped", client(group, 0).pop(group)).await;
        }
    })
}

/// A client with one request in flight, which changes its node after a failure.
struct Application {
    workload: Rc<Workload<Plan>>,
    name: String,
    random: Random,
    connection: Client,
}

impl Application {
    fn new(workload: &Rc<Workload<Plan>>, name: String) -> Self {
        let mut connection = Client::new(rocketmq_address(0), &name);
        connection.response_timeout = 3 * SECOND;
        Self {
            workload: Rc::clone(workload),
            random: Random::new(workload.plan.seed, &name),
            name,
            connection,
        }
    }

    /// Sends until a send has succeeded after the last fault.
    async fn produce(mut self) {
        for number in 0..u32::MAX {
            let (body, is_last) = (format!("{} {number}", self.name), self.workload.is_draining());
            let fields =
                queue_fields().with("producerGroup", "producers").with("bornTimestamp", 0).with("flag", 0);
            let (fields, sent_at) = (fields.with("properties", pop::properties(&body)), reactor::now());
            self.workload.history.borrow_mut().sent_at.insert(body.clone().into(), sent_at);
            if let Some(sent) = self.call(request_code::SEND_MESSAGE, fields.with("sysFlag", 0), &body).await
            {
                self.observe(sent.fields.required("queueOffset").unwrap(), &Bytes::from(body));
                self.workload.shared.notice_delay("a send", sent_at);
                self.workload.count("acknowledged", 1);
                if is_last {
                    return;
                }
            }
            pause(&self.random, 100_000).await;
        }
    }

    /// Pulls from the start until the faults have ended and it has passed every known message.
    async fn consume(mut self) {
        const SUSPENDS_AND_HAS_SUBSCRIPTION: i32 = 2 | 4;
        let (mut offset, mut seen) = (0_i64, BTreeSet::new());
        while !self.workload.is_draining()
            || self.workload.history.borrow().bodies.range(offset..).next().is_some()
        {
            let fields = queue_fields()
                .with("consumerGroup", "consumers")
                .with("queueOffset", offset)
                .with("maxMsgNums", 32)
                .with("sysFlag", SUSPENDS_AND_HAS_SUBSCRIPTION)
                .with("suspendTimeoutMillis", 1_000)
                .with("subscription", "*");
            let Some(mut pulled) = self.call(request_code::PULL_MESSAGE, fields, "").await else { continue };
            while !pulled.body.is_empty() {
                let size = pulled.body.clone().get_u32() as usize;
                let body = decode_stored(pulled.body.split_to(size)).unwrap().body;
                self.observe(offset, &body);
                self.workload.shared.notice_delay("a pull", self.workload.history.borrow().sent_at[&body]);
                if let Some(body) = seen.replace(body) {
                    self.workload.fail(&format!("{body:?} is repeated at offset {offset}"));
                }
                offset += 1;
            }
            if pulled.fields.required::<i64>("nextBeginOffset").unwrap() != offset {
                self.workload
                    .fail(&format!("code {} moved a consumer away from offset {offset}", pulled.code));
            }
        }
    }

    /// Holds the lock for much less than its lease. Each turn has a new client ID, which a late release cannot affect.
    async fn compete_for_lock(mut self) {
        let mut turn = 0;
        while !self.workload.is_draining() {
            pause(&self.random, 500_000).await;
            let id = format!("{}-{turn}", self.name);
            let queue = serde_json::json!({"topic": TOPIC, "brokerName": "broker-a", "queueId": 0});
            let body =
                serde_json::json!({"consumerGroup": "orderly", "clientId": id, "mqSet": [queue]}).to_string();
            let response = self.call(request_code::LOCK_BATCH_MQ, Fields::default(), &body).await;
            if response.is_some_and(|locked| String::from_utf8_lossy(&locked.body).contains("queueId")) {
                if let Some(holder) = self.workload.history.borrow_mut().lock_holder.replace(id) {
                    self.workload.fail(&format!("{} was granted the lock of {holder}", self.name));
                }
                self.workload.count("locks granted", 1);
                pause(&self.random, 8_000_000).await;
                self.workload.history.borrow_mut().lock_holder = None;
                while self.call(request_code::UNLOCK_BATCH_MQ, Fields::default(), &body).await.is_none() {}
                turn += 1;
            }
        }
    }

    fn observe(&self, offset: i64, body: &Bytes) {
        let earlier = self.workload.history.borrow_mut().bodies.insert(offset, body.clone());
        if let Some(earlier) = earlier.filter(|earlier| earlier != body) {
            self.workload.fail(&format!("offset {offset} had {earlier:?}, but {} found {body:?}", self.name));
        }
    }

    /// Sends a request once. Returns `None` after an error response or the loss of the connection.
    async fn call(&mut self, code: i32, fields: Fields, body: &str) -> Option<Command> {
        if !self.connection.is_connected() {
            self.connection.address =
                rocketmq_address(self.random.below(self.workload.plan.nodes() as u64) as usize);
        }
        // The codes of POP do not fit in a binary header.
        let encoding = if i16::try_from(code).is_ok() { Encoding::Binary } else { Encoding::Json };
        let request = Command { fields, body: Bytes::from(body.to_owned()), ..Command::new(code, encoding) };
        if let Ok(response) = exchange(&mut self.connection, &request).await {
            let results = [
                response_code::SUCCESS,
                response_code::NO_MESSAGE,
                response_code::POLLING_FULL,
                response_code::POLLING_TIMEOUT,
            ];
            if results.contains(&response.code) || response.fields.text("nextBeginOffset").is_some() {
                return Some(response);
            }
            tracing::info!(client = self.name, code = response.code, remark = ?response.remark, "request failed");
            self.workload.count("error responses", 1);
        }
        self.workload.shared.notice(format_args!("request {code} of {} has failed", self.name));
        self.connection.close();
        pause(&self.random, 200_000).await;
        None
    }
}

/// Sends a request, and returns its response.
pub(super) async fn exchange(connection: &mut Client, request: &Command) -> Result<Command, Disconnected> {
    let mut frame = Vec::new();
    request.encode_head(&mut frame);
    frame.extend_from_slice(&request.body);
    connection.write_frame(frame.into()).await?;
    loop {
        let command = Command::decode(connection.read_frame().await?).unwrap();
        if command.is_response() {
            return Ok(command);
        }
    }
}

fn queue_fields() -> Fields {
    Fields::default().with("topic", TOPIC).with("queueId", 0)
}

#[test]
fn rocketmq_runs_of_many_seeds_keep_their_guarantees() {
    harness::sweep(
        "ROCKETMQ_SEEDS",
        run,
        &["acknowledged", "error responses", "locks granted", "long locks", "pops repeated"],
    );
}

#[test]
fn one_rocketmq_seed() {
    harness::replay(run);
}
