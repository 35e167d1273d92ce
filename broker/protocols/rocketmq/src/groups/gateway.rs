//! Handles heartbeats and the requests for members, offsets and locks.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use broker_ledger::Charge;
use broker_metadata::view::{Access, Operation};
use broker_server::directory::{Directory, Listing};
use broker_server::join::join_all;
use reactor::Priority;
use reactor::resource::ClientKey;
use wire_rocketmq::body::{self, AssignmentQuery, Heartbeat, LockRequest};
use wire_rocketmq::{Fields, names, request_code, response_code};

use super::assignment;
use super::local_group::{self, LocalGroup, Registration};
use super::requesters::Requesters;
use super::resets::Resets;
use crate::calls::{
    self, Calls, Changed, Claim, Inspect, Lock, Member, Members, Offsets, OldestCommit, Queue, Seek, Selector,
};
use crate::client::Client;
use crate::limits::{CLIENT_ID_BYTES_MAX, GROUP_ENTRY_BYTES, HEARTBEAT_GROUPS_MAX, LOCK_QUEUES_MAX};
use crate::request::{Failure, Outcome, Request, Response};
use crate::{access, topics};

/// The bit in a pull's `sysFlag` that makes it commit `commitOffset`.
const FLAG_COMMIT_OFFSET: i32 = 1;

/// The members of a producer group, by connection ID.
type Producers = BTreeMap<u64, (Rc<Client>, Claim, Charge, Listing)>;

/// The groups of a gateway's connections. All methods take wire names.
pub(crate) struct Groups {
    calls: Rc<Calls>,
    /// The consumer groups by stored name.
    consumers: RefCell<BTreeMap<String, Rc<LocalGroup>>>,
    producers: RefCell<BTreeMap<String, Producers>>,
    pub(crate) requesters: Requesters,
    pub(crate) directory: Rc<Directory>,
}

impl Groups {
    pub(crate) fn new(calls: &Rc<Calls>, directory: Rc<Directory>) -> Rc<Self> {
        Rc::new(Self {
            calls: Rc::clone(calls),
            consumers: RefCell::default(),
            producers: RefCell::default(),
            requesters: Requesters::new(&directory),
            directory,
        })
    }

    /// Handles the request codes 14, 15, 34, 35, 38, 41, 42 and 400. A 15 must have passed [`Self::note_commit`].
    pub(crate) async fn handle(self: &Rc<Self>, request: &Request) -> Outcome<Response> {
        let (client, fields) = (&request.client, &request.command.fields);
        match request.command.code {
            request_code::HEART_BEAT => self.heartbeat(request).await,
            request_code::UNREGISTER_CLIENT => {
                self.unregister(client, fields).await;
                Ok(Response::default())
            }
            request_code::LOCK_BATCH_MQ | request_code::UNLOCK_BATCH_MQ => self.lock(request).await,
            request_code::QUERY_ASSIGNMENT => {
                let query = AssignmentQuery::decode(&request.command.body)?;
                assignment::query(&*self.open(client, &query.group)?, client, &query).await
            }
            code => {
                let group = self.open(client, fields.required_text("consumerGroup")?)?;
                let outcome = match code {
                    request_code::UPDATE_CONSUMER_OFFSET => {
                        return group.flush().await.map(|()| Response::default());
                    }
                    request_code::QUERY_CONSUMER_OFFSET => self.query_offset(&group, client, fields).await,
                    _ => group
                        .client_ids()
                        .await
                        .map(|ids| Response::with_body(body::encode_consumer_ids(&ids))),
                };
                if outcome.as_ref().is_err_and(|failure| failure.code == response_code::SYSTEM_ERROR) {
                    group.retry_rebalance(client);
                }
                outcome
            }
        }
    }

    /// Buffers the offset of a pull or a 15, and subscribes a pulling connection to the group's rebalances.
    ///
    /// The reader of a connection calls this, so that commits apply in the order of their arrival.
    pub(crate) fn note_commit(self: &Rc<Self>, request: &Request) -> Outcome<()> {
        let (client, fields) = (&request.client, &request.command.fields);
        let group = self.open(client, fields.required_text("consumerGroup")?)?;
        let is_pull = request.command.code != request_code::UPDATE_CONSUMER_OFFSET;
        if is_pull {
            group.watch(client)?;
        } else {
            // The consumer may be handing the queue over.
            group.flush_soon();
        }
        let commits = !is_pull || fields.optional::<i32>("sysFlag")?.unwrap_or(0) & FLAG_COMMIT_OFFSET != 0;
        if !commits && group.resets.is_empty() {
            return Ok(());
        }
        let queue = queue_of(client, fields)?;
        let commit = commits.then(|| fields.required::<i64>("commitOffset")).transpose()?;
        // A client sends a negative offset if it has none. Storing that would make the group skip its backlog.
        let commit = commit.filter(|offset| *offset >= 0);
        if is_pull && !group.resets.is_empty() {
            let offset = fields.required("queueOffset")?;
            if group.resets.on_pull(queue, offset, commit) {
                // This commit ends the reset, even if the consumer itself never commits.
                group.buffer_commit(client, queue, offset)?;
                group.flush_soon();
            }
        }
        match commit {
            Some(offset) if group.resets.on_commit(queue, offset) => {
                group.buffer_commit(client, queue, offset)
            }
            _ => Ok(()),
        }
    }

    /// Returns the resets that concern the pulls of a group.
    pub(crate) fn resets(&self, group: &str) -> Rc<Resets> {
        self.find(group).map(|group| Rc::clone(&group.resets)).unwrap_or_default()
    }

    /// Returns whether the connection's last heartbeat has made it a broadcasting member of a group.
    pub(crate) fn is_broadcast(&self, client: &Client, group: &str) -> bool {
        self.find(group).and_then(|group| group.with_member(client, |it| it.is_broadcast)) == Some(true)
    }

    /// Returns the version and the filter that the connection's last heartbeat gave for a topic.
    pub(crate) fn subscription(&self, client: &Client, group: &str, topic: &str) -> Option<(i64, Selector)> {
        self.find(group)?.subscription(client, topic)
    }

    /// Adds a connection to a producer group. This grants no permission.
    pub(crate) fn add_producer(&self, client: &Rc<Client>, group: &str, claim: Claim) -> Outcome<()> {
        let mut producers = self.producers.borrow_mut();
        if let Some((_, known, ..)) =
            producers.get_mut(group).and_then(|members| members.get_mut(&client.id()))
        {
            *known = claim.max(*known);
        } else {
            let charge = local_group::charge(client, 8 * GROUP_ENTRY_BYTES + group.len())?;
            producers
                .entry(group.to_owned())
                .or_default()
                .insert(client.id(), (Rc::clone(client), claim, charge, self.directory.list(group)));
        }
        Ok(())
    }

    /// Returns the open connections of a producer group.
    pub(crate) fn producers(&self, group: &str) -> Vec<(Claim, Rc<Client>)> {
        let producers = self.producers.borrow();
        let clients = producers
            .get(group)
            .into_iter()
            .flatten()
            .map(|(_, (client, claim, ..))| (*claim, Rc::clone(client)));
        clients.filter(|(_, client)| !client.peer().liveness.is_closed()).collect()
    }

    /// Fetches a group's new generation, which notifies its consumers.
    pub(crate) fn changed(&self, changed: &Changed) {
        if let Some(group) = self.consumers.borrow().get(&changed.0) {
            group.report_soon();
        }
    }

    /// Removes a closed connection from its groups. The client keeps its locks, because it may still be consuming.
    ///
    /// The members of a stopping node stay listed for a while, so that they can reconnect without a rebalance.
    pub(crate) async fn disconnect(&self, client: &Client, is_stopping: bool) {
        self.remove_producer(client, |_| true);
        self.requesters.remove(client);
        let is_affected =
            |group: &&Rc<LocalGroup>| group.has_consumer(client) || (is_stopping && group.has_commits());
        let groups: Vec<_> = self.consumers.borrow().values().filter(is_affected).cloned().collect();
        join_all(groups.iter().map(|group| group.leave(client, !is_stopping))).await;
    }

    /// Registers all groups of a client. A group that fails does not affect the others.
    async fn heartbeat(self: &Rc<Self>, request: &Request) -> Outcome<Response> {
        let (client, heartbeat) = (&request.client, Heartbeat::decode(&request.command.body)?);
        check_limit("the client ID's length", heartbeat.client_id.len(), CLIENT_ID_BYTES_MAX)?;
        let group_count = heartbeat.producer_groups.len() + heartbeat.consumers.len();
        check_limit("the number of groups", group_count, HEARTBEAT_GROUPS_MAX)?;
        client.peer().set_client_id(&heartbeat.client_id);
        self.requesters.register(client, &heartbeat.client_id);
        let added = heartbeat
            .producer_groups
            .iter()
            .try_for_each(|group| self.add_producer(client, group, Claim::Heartbeat));
        let joining =
            heartbeat.consumers.iter().map(|consumer| self.join(request, &heartbeat.client_id, consumer));
        join_all(joining).await.into_iter().collect::<Outcome<()>>().and(added).map(|()| Response::default())
    }

    async fn join(
        self: &Rc<Self>,
        request: &Request,
        client_id: &str,
        consumer: &body::Consumer,
    ) -> Outcome<()> {
        let (client, subscriptions) = (&request.client, &consumer.subscriptions);
        let group = self.open(client, &consumer.group)?;
        let filter =
            |each: &body::Subscription| (each.topic.clone(), Selector::new(&each.expression, each.is_sql));
        let member = Member {
            client_id: client_id.to_owned(),
            address: client.peer().address().to_string(),
            language: request.command.language,
            version: request.command.version,
            is_broadcast: consumer.is_broadcast,
            is_push: consumer.is_push,
            starts_from_time: consumer.starts_from_time,
            subscriptions: subscriptions.iter().map(filter).collect(),
        };
        let versions = subscriptions.iter().map(|each| each.version).collect();
        group.register(client, Registration { member, versions })?;
        if !consumer.is_broadcast {
            // The consumer works without the topic until it sends a message back, which reports the failure.
            let retry_topic = format!("{}{}", names::RETRY_PREFIX, consumer.group);
            let _ = Box::pin(topics::ensure_topic(client, &retry_topic, 1)).await;
        }
        match group.report().await {
            Err(failure) if failure.code != response_code::SYSTEM_ERROR => Err(failure),
            // The gateway repeats its report. The Java client uses SQL92 filters only after a successful heartbeat.
            _ => Ok(()),
        }
    }

    async fn unregister(&self, client: &Client, fields: &Fields) {
        if let Some(group) = fields.text("producerGroup") {
            self.remove_producer(client, |name| name == group);
        }
        if let Some(group) = fields.text("consumerGroup").and_then(|name| self.find(name)) {
            group.leave(client, true).await;
        }
    }

    /// Returns the offset at which a consumer starts. After `QUERY_NOT_FOUND`, it applies its `consumeFromWhere`.
    async fn query_offset(&self, group: &LocalGroup, client: &Client, fields: &Fields) -> Outcome<Response> {
        let queue = queue_of(client, fields)?;
        // After a failure, the consumer starts at an earlier commit.
        let _ = group.flush().await;
        let stored =
            group.call(Offsets { group: group.name.clone(), queue: Some(queue) }, calls::deadline()).await?;
        let is_retry = names::retry_group(fields.required_text("topic")?).is_some();
        let offset = if let Some(&(_, offset)) = stored.first() {
            Some(offset)
        } else if fields.text("setZeroIfNotFound") == Some("false") {
            None
        } else {
            self.first_offset(group, client, queue, is_retry).await?
        };
        let not_found =
            || Failure::new(response_code::QUERY_NOT_FOUND, "the group has no offset in this queue");
        Ok(Response::with_fields(Fields::default().with("offset", offset.ok_or_else(not_found)?)))
    }

    /// Returns the start of a queue without a committed offset, if the group should read all of it.
    async fn first_offset(
        &self,
        group: &LocalGroup,
        client: &Client,
        queue: Queue,
        is_retry: bool,
    ) -> Outcome<Option<i64>> {
        let inspect = Inspect { queue, seek: Seek::Start };
        let position = self.calls.leader(queue, client.key(), inspect, calls::deadline()).await?;
        let reads_all = is_retry
            || (position.is_young() && !starts_from_time(group, client).await?)
            || holds_only_backlog(&self.calls, &group.name, queue, client.key()).await?;
        Ok(reads_all.then_some(position.min))
    }

    async fn lock(self: &Rc<Self>, request: &Request) -> Outcome<Response> {
        let (client, wanted) = (&request.client, LockRequest::decode(&request.command.body)?);
        check_limit("the client ID's length", wanted.client_id.len(), CLIENT_ID_BYTES_MAX)?;
        check_limit("the number of queues", wanted.queues.len(), LOCK_QUEUES_MAX)?;
        let group = self.open(client, &wanted.group)?;
        // A deleted or forbidden topic must not cost the consumer its other locks.
        let (mut queues, mut failure) = (BTreeMap::new(), None);
        for named in wanted.queues {
            match access::queue(client, &named.topic, named.queue_id, Operation::Fetch) {
                Ok(queue) => drop(queues.insert(queue, named)),
                Err(error) => failure = Some(error),
            }
        }
        if let Some(failure) = failure.filter(|_| queues.is_empty()) {
            return Err(failure);
        }
        let is_release = request.command.code == request_code::UNLOCK_BATCH_MQ;
        let lock = Lock {
            group: group.name.clone(),
            client_id: wanted.client_id,
            queues: queues.keys().copied().collect(),
            is_release,
            key: client.key().to_bits(),
        };
        let held = group.lock(lock).await.inspect_err(|_| group.retry_rebalance(client))?;
        let held: Vec<_> = held.iter().filter_map(|queue| queues.remove(queue)).collect();
        Ok(if is_release { Response::default() } else { Response::with_body(body::encode_locked(&held)) })
    }

    /// Authorizes `client` to consume in a group, and returns the group's state.
    fn open(self: &Rc<Self>, client: &Client, wire_name: &str) -> Outcome<Rc<LocalGroup>> {
        let name = access::group(client, wire_name, Access::Read)?;
        if let Some(group) = self.consumers.borrow().get(&name) {
            return Ok(Rc::clone(group));
        }
        let group = Rc::new(LocalGroup::new(client, &self.calls, name.clone(), wire_name)?);
        self.consumers.borrow_mut().insert(name, Rc::clone(&group));
        let (groups, running) = (Rc::clone(self), Rc::clone(&group));
        let run = async move {
            // Any reference besides the map's and this task's belongs to a running request.
            running.run(|| Rc::strong_count(&running) == 2).await;
            groups.consumers.borrow_mut().remove(&running.name);
        };
        reactor::spawn(Priority::Latency, "rocketmq-local-group", run).detach();
        Ok(group)
    }

    fn find(&self, wire_name: &str) -> Option<Rc<LocalGroup>> {
        self.consumers.borrow().get(&*names::stored_group(wire_name).ok()?).cloned()
    }

    fn remove_producer(&self, client: &Client, is_left: impl Fn(&str) -> bool) {
        self.producers.borrow_mut().retain(|group, members| {
            if is_left(group) {
                members.remove(&client.id());
            }
            !members.is_empty()
        });
    }
}

/// Returns whether a queue was still empty or missing when the group with this stored name committed in its topic.
pub(crate) async fn holds_only_backlog(
    calls: &Calls,
    group: &str,
    queue: Queue,
    key: ClientKey,
) -> Outcome<bool> {
    let oldest = OldestCommit { group: group.to_owned(), topic: queue.topic };
    let Some(commit_ms) = calls.coordinator(group, key, oldest, calls::deadline()).await? else {
        return Ok(false);
    };
    let first = calls.leader(queue, key, Inspect { queue, seek: Seek::Time(0) }, calls::deadline()).await?;
    Ok(first.timestamp_ms > commit_ms)
}

async fn starts_from_time(group: &LocalGroup, client: &Client) -> Outcome<bool> {
    if let Some(starts_from_time) = group.with_member(client, |member| member.starts_from_time) {
        return Ok(starts_from_time);
    }
    // The Go client rotates between name servers, so another gateway may have received its heartbeat.
    let (members, _) = group.call(Members(group.name.clone()), calls::deadline()).await?;
    Ok(!members.is_empty() && members.iter().all(|member| member.starts_from_time))
}

fn queue_of(client: &Client, fields: &Fields) -> Outcome<Queue> {
    access::queue(client, fields.required_text("topic")?, fields.required("queueId")?, Operation::Fetch)
}

fn check_limit(what: &str, value: usize, limit: usize) -> Outcome<()> {
    if value <= limit {
        Ok(())
    } else {
        Err(Failure::system(format!("{what} is {value}, above the limit of {limit}")))
    }
}
