//! Creates and deletes exchanges, queues and bindings.

use broker_metadata::image::MetadataImage;
use broker_metadata::messaging::arguments::{Subject, check_table};
use broker_metadata::messaging::bindings::Binding;
use broker_metadata::messaging::declaration::{ExchangeDeclaration, QueueDeclaration};
use broker_metadata::messaging::exchange::{DELAYED_TYPE, Exchange, SYSTEM_DELAYS, is_reserved_name};
use broker_metadata::messaging::vhost::Vhost;
use broker_metadata::records::Record;
use broker_metadata::records::messaging::{ExchangeRecord, MessagingRecord, QueueRecord};
use wire::amqp::{ReplyCode, Table};
use wire::kafka::{ErrorCode, Uuid};

use super::{Effect, Planned, topics};
use crate::command::{CommandContext, CommandError};
use crate::random;

/// Returns the records that delete the queues that are not durable. A standalone node writes them at startup. A cluster
/// keeps running while a node restarts, so it keeps them.
///
/// As in RabbitMQ 4.2, exchanges stay even if they are not durable, because durable queues may be bound to them. Only
/// unused auto-delete ones are removed: their bindings to temporary queues ended with the process.
pub(crate) fn transient_removals(image: &MetadataImage) -> Vec<Record> {
    let mut records = Vec::new();
    for vhost in image.messaging().vhosts().filter(|_| image.registrations().is_none()) {
        let queues = vhost.queues.values().filter(|queue| !queue.is_durable && !image.keeps_queue(queue));
        records.extend(queues.flat_map(|queue| topics::removal_records(queue)));
        let exchanges = vhost.exchanges.values().filter(|exchange| {
            !exchange.is_durable
                && exchange.is_auto_delete
                && !exchange.delay_queue.as_ref().is_some_and(|queue| image.is_queue_protected(queue))
                && vhost.bindings.with_source(&exchange.name).next().is_none()
        });
        records.extend(exchanges.flat_map(|exchange| exchange_removal(vhost, exchange)));
    }
    records
}

pub(super) fn declare_exchange(
    context: &mut CommandContext<'_>,
    vhost: &Vhost,
    exchange: &ExchangeDeclaration,
) -> Planned {
    let name = &exchange.name;
    if is_reserved_name(name) && !vhost.exchanges.contains_key(name) {
        let reason = format!("exchange name '{name}' contains reserved prefix 'amq.*'");
        return Err(ReplyCode::AccessRefused.because(reason).into());
    }
    ensure_exchange(context, vhost, exchange)
}

pub(super) fn declare_system_delays(context: &mut CommandContext<'_>, vhost: &Vhost) -> Planned {
    let exchange = ExchangeDeclaration {
        name: SYSTEM_DELAYS.into(),
        type_name: DELAYED_TYPE.into(),
        is_durable: true,
        is_auto_delete: false,
        is_internal: true,
        arguments: Table(vec![("x-delayed-type".into(), "direct".into())]),
    };
    ensure_exchange(context, vhost, &exchange)
}

fn ensure_exchange(
    context: &mut CommandContext<'_>,
    vhost: &Vhost,
    exchange: &ExchangeDeclaration,
) -> Planned {
    let name = &exchange.name;
    if vhost.exchanges.contains_key(name) {
        return Ok((Vec::new(), Effect::Done));
    }
    let kind = exchange.validate(&vhost.name)?;
    let (mut records, mut delay_queue) = (Vec::new(), None);
    if exchange.is_delayed() {
        let id = new_queue_id()?;
        let created = topics::create_for_delays(context, vhost, id)?;
        (records, delay_queue) = (created.records, Some((id.0, created.response.id.0)));
    }
    let record = ExchangeRecord {
        vhost: vhost.name.to_string(),
        name: name.to_string(),
        kind: kind.name().to_owned(),
        is_durable: exchange.is_durable,
        is_auto_delete: exchange.is_auto_delete,
        is_internal: exchange.is_internal,
        arguments: exchange.arguments.to_bytes(),
        delay_queue,
    };
    records.push(MessagingRecord::Exchange(record).into());
    Ok((records, Effect::Created))
}

pub(super) fn delete_exchange(vhost: &Vhost, name: &str, if_unused: bool) -> Planned {
    let subject = Subject::exchange(&vhost.name, name);
    if is_reserved_name(name) {
        return Err(ReplyCode::AccessRefused
            .because(format!("deletion of system {subject} not allowed"))
            .into());
    }
    if if_unused && vhost.bindings.with_source(name).next().is_some() {
        return Err(subject.in_use().into());
    }
    let records = vhost.exchanges.get(name).map(|exchange| exchange_removal(vhost, exchange));
    Ok((records.unwrap_or_default(), Effect::Done))
}

pub(super) fn declare_queue(
    context: &mut CommandContext<'_>,
    vhost: &Vhost,
    queue: &QueueDeclaration,
) -> Planned {
    if vhost.queues.contains_key(&queue.name) {
        return Ok((Vec::new(), Effect::Done));
    }
    if crate::commands::namespaces::allows_only_temporary_queues(context, vhost) {
        let reason = "only the role admin can declare a stored queue; declare it as exclusive instead";
        return Err(ReplyCode::AccessRefused.because(reason).into());
    }
    let ((kind, settings), id) = (queue.validate(vhost)?, new_queue_id()?);
    let (mut records, topic) = if let Some(source) = queue.source() {
        (Vec::new(), topics::find_source(context, vhost, &queue.name, source)?)
    } else {
        let created = topics::create_for_queue(context, vhost, id, queue, kind, settings.retention)?;
        (created.records, created.response.id)
    };
    let record = QueueRecord {
        id: id.0,
        vhost: vhost.name.to_string(),
        name: queue.name.to_string(),
        kind: kind.name().to_owned(),
        is_durable: queue.is_durable,
        is_auto_delete: queue.is_auto_delete,
        arguments: queue.arguments.to_bytes(),
        topic: topic.0,
        owns_topic: queue.source().is_none(),
    };
    records.push(MessagingRecord::Queue(record).into());
    Ok((records, Effect::Created))
}

pub(super) fn bind(vhost: &Vhost, binding: &Binding) -> Planned {
    check_table(&binding.arguments)?;
    binding.validate(vhost.check_ends(binding)?)?;
    if vhost.bindings.contains(binding) {
        return Ok((Vec::new(), Effect::Done));
    }
    Ok((vec![MessagingRecord::Binding(binding.to_record(&vhost.name)).into()], Effect::Created))
}

fn exchange_removal(vhost: &Vhost, exchange: &Exchange) -> Vec<Record> {
    if let Some(queue) = &exchange.delay_queue {
        return topics::removal_records(queue).collect();
    }
    let (vhost, name) = (vhost.name.to_string(), exchange.name.to_string());
    vec![MessagingRecord::RemoveExchange { vhost, name }.into()]
}

pub(super) fn new_queue_id() -> Result<Uuid, CommandError> {
    random::uuid().map_err(|error| CommandError::new(ErrorCode::UnknownServerError, error.to_string()))
}
