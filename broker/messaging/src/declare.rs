//! Declares, binds and deletes queues and exchanges on behalf of a client.
//!
//! Each function checks the client's permissions, and returns once the change is visible on every live node. A
//! request that changes nothing is served from this shard's metadata. As in RabbitMQ 4.2, passive declarations need
//! no permission.

pub(crate) mod dead_letter_queue;

use std::rc::Rc;
use std::sync::Arc;

use broker_controller::commands::messaging::{ChangeDefinitions, Effect, VhostChange, find_vhost};
use broker_controller::protection;
use broker_metadata::access::{Authority, ForwardId, QueueOperation, VhostAction, audit};
use broker_metadata::messaging::arguments::{
    ALTERNATE_EXCHANGE, DEAD_LETTER_EXCHANGE, PLAIN, SUBSCRIPTION, Subject, check_table, precondition_failed,
};
use broker_metadata::messaging::bindings::{Binding, Destination};
use broker_metadata::messaging::declaration::{ExchangeDeclaration, QueueDeclaration};
use broker_metadata::messaging::exchange::SYSTEM_DELAYS;
use broker_metadata::messaging::jms;
use broker_metadata::messaging::queue::{QueueDefinition, QueueStorage, QueueType};
use broker_metadata::messaging::vhost::Permission;
use broker_metadata::view::Access;
use tracing::warn;
use wire::amqp::method::{ExchangeDeclare, ExchangeDelete, QueueDeclare, QueueDeclareOk, QueueDelete};
use wire::amqp::{Exception, ReplyCode, Value};
use wire::kafka::{Str, Uuid};

use crate::auth::{Client, SERVER_NAMED, User};
use crate::limits::{CHANGE_RETRY_DELAY, DECLARE_ATTEMPTS_MAX};
use crate::temporary::reply;
use crate::{Messaging, Topology, changes, host, temporary};

type Result<T = ()> = std::result::Result<T, Exception>;

/// Serves `exchange.declare`.
pub async fn declare_exchange(
    messaging: &Rc<Messaging>,
    client: &Client,
    request: ExchangeDeclare,
) -> Result {
    let (vhost, name) = (&client.vhost, request.exchange.detached());
    check_not_default(&name)?;
    let find = || messaging.topology().exchange(vhost, &name).cloned();
    if request.passive {
        return find().map(drop).ok_or_else(|| Subject::exchange(vhost, &name).not_found());
    }
    let declaration = ExchangeDeclaration {
        name: name.clone(),
        type_name: request.kind.detached(),
        is_durable: request.durable,
        is_auto_delete: request.auto_delete,
        is_internal: request.internal,
        arguments: request.arguments,
    };
    for _ in 0..DECLARE_ATTEMPTS_MAX {
        if let Some(current) = find() {
            client.authorize(messaging, VhostAction::RedeclareExchange(&name))?;
            declaration.check_equivalent(vhost, &current)?;
            changes::barrier(messaging).await;
            return Ok(());
        }
        client.authorize(messaging, VhostAction::Exchange(Permission::Configure, &name))?;
        let alternate = declaration.arguments.get(ALTERNATE_EXCHANGE);
        authorize_forwarding(messaging, client, VhostAction::Exchange(Permission::Read, &name), alternate)?;
        let change = VhostChange::DeclareExchange(declaration.clone());
        if commit(messaging, Some(&client.user), vhost, change).await? == Effect::Created {
            return Ok(());
        }
    }
    Err(contended(Subject::exchange(vhost, &name)))
}

/// Serves `exchange.delete`.
pub async fn delete_exchange(messaging: &Rc<Messaging>, client: &Client, request: ExchangeDelete) -> Result {
    let (vhost, name) = (&client.vhost, request.exchange.detached());
    check_not_default(&name)?;
    client.authorize(messaging, VhostAction::DeleteExchange(&name))?;
    let sources = remove_exchange(messaging, Some(&client.user), vhost, name, request.if_unused).await?;
    delete_unused_exchanges(messaging, vhost, sources).await;
    Ok(())
}

/// Serves `queue.declare`. An empty name makes the broker choose one. The JMS queue of a virtual topic is also bound.
pub async fn declare_queue(
    messaging: &Rc<Messaging>,
    client: &Client,
    request: QueueDeclare,
) -> Result<QueueDeclareOk> {
    let (vhost, name) = (&client.vhost, request.queue.detached());
    if name.strip_prefix(reply::PSEUDO_QUEUE).is_some_and(|rest| rest.is_empty() || rest.starts_with('.')) {
        if name == reply::PSEUDO_QUEUE || reply::exists(messaging, vhost, &name).await {
            return Ok(QueueDeclareOk { queue: name, message_count: 0, consumer_count: 1 });
        }
        return Err(Subject::queue(vhost, &name).not_found());
    }
    if request.passive {
        let found = client.find_queue(messaging, &name);
        let is_own = found
            .as_ref()
            .is_ok_and(|it| matches!(it.storage, QueueStorage::Temporary { owner: Some(_), .. }));
        if !is_own {
            client.authorize(messaging, VhostAction::Administer(Access::Describe, &name))?;
        }
        let queue = found?;
        return report_use(messaging, &queue, request.no_wait).await;
    }
    if let Some(source) = jms::source_of(&name) {
        return Box::pin(dead_letter_queue::declare(messaging, client, source, &request)).await;
    }
    if name.starts_with("amq.") {
        let reason = format!("queue name '{name}' contains reserved prefix 'amq.*'");
        return Err(ReplyCode::AccessRefused.because(reason));
    }
    let mut declaration = QueueDeclaration {
        is_server_named: name.is_empty(),
        name: if name.is_empty() { format!("{SERVER_NAMED}{}", random_id()?).into() } else { name },
        is_durable: request.durable && !request.exclusive,
        is_exclusive: request.exclusive,
        is_auto_delete: request.auto_delete,
        arguments: request.arguments,
        // A connection that creates many queues is setting them up for others, so only its first one is kept local.
        preferred_shard: (client.connection.is_some() && !client.has_created_queue.get())
            .then(|| messaging.context.address()),
    };
    // The binding is authorized first, so that a denial leaves no queue behind.
    let binding =
        declaration.implied_binding().map(|it| authorize_binding(messaging, client, it)).transpose()?;
    if binding.is_some() {
        declaration.arguments.set(SUBSCRIPTION, true);
    }
    let declared = create_or_redeclare(messaging, client, &declaration, request.no_wait).await?;
    if let Some(binding) = binding {
        Box::pin(bind(messaging, client, binding)).await?;
    }
    Ok(declared)
}

/// Creates a queue, or checks that the existing one is equivalent.
async fn create_or_redeclare(
    messaging: &Rc<Messaging>,
    client: &Client,
    declaration: &QueueDeclaration,
    no_wait: bool,
) -> Result<QueueDeclareOk> {
    let (vhost, name) = (&client.vhost, &declaration.name);
    for _ in 0..DECLARE_ATTEMPTS_MAX {
        let action = if messaging.topology().queue(vhost, name).is_some() {
            VhostAction::Queue(QueueOperation::Redeclare, name)
        } else if declaration.is_server_named && declaration.is_exclusive {
            VhostAction::Subscription(QueueOperation::Create, name)
        } else {
            VhostAction::Queue(QueueOperation::Create, name)
        };
        client.authorize(messaging, action)?;
        if let Some(current) = find_optional_queue(messaging, client, name)? {
            check_redeclaration(messaging, declaration, &current)?;
            changes::barrier(messaging).await;
            match report_use(messaging, &current, no_wait).await {
                // The queue was deleted meanwhile.
                Err(error) if error.code == ReplyCode::NotFound => wait_until_gone(messaging, &current).await,
                report => return report,
            }
        } else if create_queue(messaging, client, declaration).await? {
            return Ok(QueueDeclareOk { queue: name.clone(), message_count: 0, consumer_count: 0 });
        }
    }
    Err(contended(Subject::queue(vhost, name)))
}

/// Like a passive `queue.declare`, but also finds the exclusive queues of other connections. A responder uses this to
/// check that a requester still exists.
pub async fn inspect_queue(messaging: &Rc<Messaging>, client: &Client, name: &Str) -> Result<QueueDeclareOk> {
    let request = QueueDeclare { queue: name.clone(), passive: true, ..QueueDeclare::default() };
    match declare_queue(messaging, client, request).await {
        // The permission is checked before the lock.
        Err(error) if error.code == ReplyCode::ResourceLocked => {
            let queue = messaging.topology().queue(&client.vhost, name).cloned().ok_or(error)?;
            report_use(messaging, &queue, false).await
        }
        result => result,
    }
}

/// Serves `queue.delete`, and returns the number of ready messages that the queue had.
pub async fn delete_queue(messaging: &Rc<Messaging>, client: &Client, request: QueueDelete) -> Result<u32> {
    client.authorize_queue(messaging, QueueOperation::Delete, &request.queue)?;
    let Some(queue) = find_optional_queue(messaging, client, &request.queue)? else { return Ok(0) };
    let status = match host::status(messaging, &queue, false).await {
        Ok(status) => status,
        Err(error) if error.code != ReplyCode::NotFound && (request.if_unused || request.if_empty) => {
            return Err(error);
        }
        // It must be possible to delete a queue that is unavailable.
        Err(_) => host::QueueStatus::default(),
    };
    let subject = Subject::queue(&queue.vhost, &queue.name);
    if request.if_empty && status.depth.ready > 0 {
        return Err(precondition_failed(format!("{subject} not empty")));
    }
    if request.if_unused && !status.consumers.is_empty() {
        return Err(subject.in_use());
    }
    remove_queue(messaging, Some(&client.user), &queue).await?;
    // The controller audits stored queues, and an exclusive queue concerns no other client.
    if matches!(queue.storage, QueueStorage::Temporary { owner: None, .. }) {
        audit_queue(client, "deleted", &queue);
    }
    Ok(to_count(status.depth.ready))
}

/// Serves `queue.purge`, and returns the number of messages that were removed.
pub async fn purge_queue(messaging: &Rc<Messaging>, client: &Client, name: &str) -> Result<u32> {
    client.authorize_queue(messaging, QueueOperation::Purge, name)?;
    let queue = client.find_queue(messaging, name)?;
    if queue.kind == QueueType::Stream {
        let reason =
            format!("queue.purge not supported by stream queues {}", Subject::queue(&queue.vhost, name));
        return Err(ReplyCode::NotImplemented.because(reason));
    }
    protection::check_queue(&messaging.context.shard.image(), &client.user.session, &queue, "be purged")
        .map_err(|error| precondition_failed(error.message))?;
    let count = host::purge(messaging, &queue).await?;
    audit_queue(client, "purged", &queue);
    Ok(to_count(count))
}

/// Sets whether a queue is protected against deletion. This needs the permission to delete it.
pub async fn protect_queue(
    messaging: &Rc<Messaging>,
    client: &Client,
    name: &str,
    is_protected: bool,
) -> Result {
    client.authorize_queue(messaging, QueueOperation::Delete, name)?;
    let queue = client.find_queue(messaging, name)?;
    if is_protected && queue.topic().is_none() {
        let subject = Subject::queue(&queue.vhost, name);
        return Err(precondition_failed(format!("{subject} is temporary, so it cannot be protected")));
    }
    commit(messaging, Some(&client.user), &queue.vhost, VhostChange::Protect(queue.id, is_protected)).await?;
    audit_queue(client, if is_protected { "protected" } else { "unprotected" }, &queue);
    Ok(())
}

/// Serves `queue.bind` and `exchange.bind`.
pub async fn bind(messaging: &Rc<Messaging>, client: &Client, binding: Binding) -> Result {
    let (vhost, binding) = (&client.vhost, authorize_binding(messaging, client, binding)?);
    if binding.arguments.get(PLAIN).is_some() {
        // The binding attracts the messages that would enter this queue.
        client.authorize(messaging, VhostAction::Queue(QueueOperation::Consume, &binding.routing_key))?;
    }
    if let Some(queue) = jms::temporary_topic_queue(&binding.source, &binding.routing_key) {
        // The queue must exist too, or late replies would reach whoever binds its name afterwards.
        client.find_queue(messaging, queue)?;
    }
    let source = messaging.topology().exchange(vhost, &binding.source).map(|source| source.kind);
    let kind = source.ok_or_else(|| Subject::exchange(vhost, &binding.source).not_found())?;
    if let Destination::Queue(name) = &binding.destination {
        let queue = client.find_queue(messaging, name)?;
        if queue.topic().is_none() {
            check_table(&binding.arguments)?;
            binding.validate(kind)?;
            temporary::bind(messaging, &queue, binding.clone()).await?;
            // After a revocation in the meantime, the queue's consumers were checked without this binding.
            let decision = client.authorize_binding_key(messaging, &binding.source, &binding.routing_key);
            if decision.is_err() {
                temporary::unbind(messaging, &queue, binding).await?;
            }
            return decision;
        }
    }
    if is_stored(messaging, vhost, &binding) {
        changes::barrier(messaging).await;
        return Ok(());
    }
    commit(messaging, Some(&client.user), vhost, VhostChange::Bind(binding)).await.map(drop)
}

/// Serves `queue.unbind` and `exchange.unbind`.
pub async fn unbind(messaging: &Rc<Messaging>, client: &Client, binding: Binding) -> Result {
    let (vhost, binding) = (&client.vhost, authorize_binding(messaging, client, binding)?);
    let queue = match &binding.destination {
        Destination::Queue(name) => find_optional_queue(messaging, client, name)?,
        Destination::Exchange(_) => None,
    };
    let is_bound = {
        let topology = messaging.topology();
        let vhost = find_vhost(&topology.image, vhost)?;
        topology.bindings(vhost).any(|bindings| bindings.contains(&binding))
    };
    if !is_bound {
        changes::barrier(messaging).await;
        return Ok(());
    }
    let source = binding.source.clone();
    match queue.filter(|queue| queue.topic().is_none()) {
        Some(queue) => temporary::unbind(messaging, &queue, binding).await?,
        None => _ = commit(messaging, Some(&client.user), vhost, VhostChange::Unbind(binding)).await?,
    }
    delete_unused_exchanges(messaging, vhost, vec![source]).await;
    Ok(())
}

/// Returns the delay queue of [`SYSTEM_DELAYS`], which the first call creates on the broker's own authority.
pub async fn system_delay_queue(messaging: &Rc<Messaging>, vhost: &str) -> Result<Arc<QueueDefinition>> {
    let find = || messaging.topology().exchange(vhost, SYSTEM_DELAYS)?.delay_queue.clone();
    if let Some(queue) = find() {
        return Ok(queue);
    }
    Box::pin(commit(messaging, None, vhost, VhostChange::DeclareSystemDelays)).await?;
    find().ok_or_else(|| Subject::exchange(vhost, SYSTEM_DELAYS).not_found())
}

/// Deletes a stored or temporary queue on the broker's own authority, because it is auto-delete or has expired.
pub(crate) async fn delete_unused_queue(messaging: &Rc<Messaging>, queue: &QueueDefinition) -> Result {
    remove_queue(messaging, None, queue).await
}

/// Deletes each of `exchanges` that is auto-delete and has no bindings left. Call it with the sources of bindings
/// that were just removed.
pub(crate) async fn delete_unused_exchanges(messaging: &Rc<Messaging>, vhost: &str, mut exchanges: Vec<Str>) {
    while let Some(name) = exchanges.pop() {
        let is_auto_delete =
            messaging.topology().exchange(vhost, &name).is_some_and(|found| found.is_auto_delete);
        if is_auto_delete {
            // This fails if the exchange is still in use. Its deletion can leave other exchanges unused.
            exchanges.extend(remove_exchange(messaging, None, vhost, name, true).await.unwrap_or_default());
        }
        reactor::yield_if_needed().await;
    }
}

/// Creates a queue. Returns `false` if a concurrent declaration has taken its name.
async fn create_queue(
    messaging: &Rc<Messaging>,
    client: &Client,
    declaration: &QueueDeclaration,
) -> Result<bool> {
    let (vhost, name) = (&client.vhost, &declaration.name);
    let (kind, settings) = declaration.validate(find_vhost(&messaging.topology().image, vhost)?)?;
    let dead_letter_exchange = declaration.arguments.get(DEAD_LETTER_EXCHANGE);
    authorize_forwarding(
        messaging,
        client,
        VhostAction::Queue(QueueOperation::Consume, name),
        dead_letter_exchange,
    )?;
    let declarer = ForwardId::of_arguments(vhost, name, &declaration.arguments).map(|_| {
        Arc::new(Authority::of(
            &messaging.topology().image,
            &messaging.context.config,
            &client.user.session,
            None,
        ))
    });
    // Under a policy, the routing key alone can choose any queue, and an unowned forward is not checked for that.
    if dead_letter_exchange.is_none() && declarer.as_ref().is_some_and(|it| it.is_unowned) {
        client.authorize(messaging, VhostAction::Exchange(Permission::Write, ""))?;
    }
    if !declaration.is_temporary() {
        let change = VhostChange::DeclareQueue(declaration.clone());
        let is_created = commit(messaging, Some(&client.user), vhost, change).await? == Effect::Created;
        client.has_created_queue.update(|earlier| earlier || is_created);
        let topology = messaging.topology();
        if let Some(topic) = topology.queue(vhost, name).and_then(|queue| topology.unrelated_topic(queue))
            && is_created
            && messaging.context.shard.log_limiter.allows()
        {
            let (queue, topic) = (name.as_str(), topic.name.as_str());
            warn!(
                ?vhost,
                queue, topic, "a new queue does not read the topic with its name; that needs x-source"
            );
        }
        return Ok(is_created);
    }
    if declaration.is_exclusive && client.connection.is_none() {
        return Err(precondition_failed("only a connection can declare an exclusive queue"));
    }
    let id = random_id()?;
    let queue = QueueDefinition {
        id,
        vhost: vhost.clone(),
        name: name.clone(),
        kind,
        is_durable: false,
        is_auto_delete: declaration.is_auto_delete,
        is_delay_queue: false,
        rule: None,
        declarer,
        arguments: declaration.arguments.clone(),
        storage: QueueStorage::Temporary {
            node: messaging.context.address().node,
            shard: messaging.context.shard.index,
            owner: client.connection.filter(|_| declaration.is_exclusive),
        },
        settings,
    };
    let _declaring =
        messaging.temporary.declarers.borrow_mut().insert(&messaging.topology(), id, &client.owner);
    Ok(temporary::create(messaging, queue).await?.id == id)
}

fn check_redeclaration(
    messaging: &Messaging,
    declaration: &QueueDeclaration,
    current: &QueueDefinition,
) -> Result {
    if declaration.is_exclusive != matches!(current.storage, QueueStorage::Temporary { owner: Some(_), .. }) {
        return Err(Subject::queue(&current.vhost, &current.name).locked());
    }
    declaration.check_equivalent(find_vhost(&messaging.topology().image, &current.vhost)?, current)
}

/// Returns the counts of an existing queue, and restarts the time of its `x-expires`.
async fn report_use(
    messaging: &Rc<Messaging>,
    queue: &QueueDefinition,
    no_wait: bool,
) -> Result<QueueDeclareOk> {
    let status = if no_wait && queue.settings.expires_ms.is_none() {
        host::QueueStatus::default()
    } else {
        host::status(messaging, queue, true).await?
    };
    Ok(QueueDeclareOk {
        queue: queue.name.clone(),
        message_count: to_count(status.depth.ready),
        consumer_count: to_count(status.consumers.len() as u64),
    })
}

async fn remove_queue(messaging: &Rc<Messaging>, user: Option<&User>, queue: &QueueDefinition) -> Result {
    if queue.topic().is_none() {
        return temporary::delete(messaging, queue).await;
    }
    let sources = sources_of(&messaging.topology(), &queue.vhost, &Destination::Queue(queue.name.clone()));
    commit(messaging, user, &queue.vhost, VhostChange::DeleteQueue(queue.id)).await?;
    delete_unused_exchanges(messaging, &queue.vhost, sources).await;
    Box::pin(dead_letter_queue::delete_if_unused(messaging, queue)).await;
    Ok(())
}

/// Deletes an exchange if it exists, and returns the exchanges that were bound to it.
async fn remove_exchange(
    messaging: &Rc<Messaging>,
    user: Option<&User>,
    vhost: &str,
    name: Str,
    if_unused: bool,
) -> Result<Vec<Str>> {
    let sources = {
        let topology = messaging.topology();
        // The controller checks the stored bindings again, but does not know the temporary ones.
        let mut all = topology.bindings(find_vhost(&topology.image, vhost)?);
        if if_unused && all.any(|bindings| bindings.with_source(&name).next().is_some()) {
            return Err(Subject::exchange(vhost, &name).in_use());
        }
        sources_of(&topology, vhost, &Destination::Exchange(name.clone()))
    };
    commit(messaging, user, vhost, VhostChange::DeleteExchange { name, if_unused }).await?;
    Ok(sources)
}

/// Returns the exchanges that have a stored binding to a destination.
fn sources_of(topology: &Topology, vhost: &str, destination: &Destination) -> Vec<Str> {
    let bindings =
        topology.vhost(vhost).into_iter().flat_map(|vhost| vhost.bindings.with_destination(destination));
    let mut sources: Vec<_> = bindings.map(|binding| binding.source.clone()).collect();
    sources.sort_unstable();
    sources.dedup();
    sources
}

fn is_stored(messaging: &Messaging, vhost: &str, binding: &Binding) -> bool {
    messaging.topology().vhost(vhost).is_some_and(|vhost| vhost.bindings.contains(binding))
}

/// Checks that a client may add or remove a binding. Returns it without references to the client's frame.
fn authorize_binding(messaging: &Messaging, client: &Client, binding: Binding) -> Result<Binding> {
    let destination = match &binding.destination {
        Destination::Queue(name) => {
            client.authorize_queue(messaging, QueueOperation::Bind, name)?;
            Destination::Queue(name.detached())
        }
        Destination::Exchange(name) => {
            check_not_default(name)?;
            client.authorize_routing_key(messaging, name, "#")?;
            Destination::Exchange(name.detached())
        }
    };
    check_not_default(&binding.source)?;
    client.authorize_binding_key(messaging, &binding.source, &binding.routing_key)?;
    let (source, routing_key) = (binding.source.detached(), binding.routing_key.detached());
    Ok(Binding { source, destination, routing_key, ..binding })
}

/// Checks that a client may make a new queue or exchange forward messages to the exchange that an argument names.
fn authorize_forwarding(
    messaging: &Messaging,
    client: &Client,
    reading: VhostAction<'_>,
    argument: Option<&Value>,
) -> Result {
    let Some(target) = argument.and_then(Value::as_str) else { return Ok(()) };
    client.authorize(messaging, reading)?;
    client.authorize_routing_key(messaging, target, "#")
}

fn audit_queue(client: &Client, description: &'static str, queue: &QueueDefinition) {
    let name = audit::qualified(&queue.vhost, &queue.name);
    audit::done(&client.user.session, description, audit::Subject::Queue, &name);
}

fn find_optional_queue(
    messaging: &Messaging,
    client: &Client,
    name: &str,
) -> Result<Option<Arc<QueueDefinition>>> {
    match client.find_queue(messaging, name) {
        Err(error) if error.code == ReplyCode::NotFound => Ok(None),
        found => found.map(Some),
    }
}

fn check_not_default(exchange: &str) -> Result {
    if exchange.is_empty() {
        return Err(ReplyCode::AccessRefused.because("operation not permitted on the default exchange"));
    }
    Ok(())
}

async fn commit(
    messaging: &Rc<Messaging>,
    user: Option<&User>,
    vhost: &str,
    change: VhostChange,
) -> Result<Effect> {
    changes::commit(messaging, user, ChangeDefinitions::InVhost(vhost.into(), change)).await
}

/// Waits briefly until this shard knows that a queue was deleted.
async fn wait_until_gone(messaging: &Messaging, queue: &QueueDefinition) {
    let gone = async {
        while messaging.topology().queue_by_id(&queue.id).is_some() {
            messaging.topology_changed().await;
        }
    };
    let _ = reactor::timeout(CHANGE_RETRY_DELAY, gone).await;
}

fn contended(subject: Subject<'_>) -> Exception {
    ReplyCode::ResourceLocked.because(format!("{subject} is being declared and deleted by other clients"))
}

fn random_id() -> Result<Uuid> {
    reactor::blocking::random_bytes()
        .map(Uuid)
        .map_err(|error| ReplyCode::InternalError.because(error.to_string()))
}

fn to_count(count: u64) -> u32 {
    count.try_into().unwrap_or(u32::MAX)
}
