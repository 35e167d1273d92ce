//! The methods of the `exchange` and `queue` classes.

use broker_messaging::declare;
use broker_metadata::messaging::bindings::{Binding, Destination};
use wire::amqp::method::{
    ExchangeBind, ExchangeBindOk, ExchangeDeclareOk, ExchangeDeleteOk, ExchangeUnbind, ExchangeUnbindOk,
    Method, QueueBind, QueueBindOk, QueueDeleteOk, QueuePurgeOk, QueueUnbind, QueueUnbindOk,
};
use wire::amqp::{Exception, ReplyCode, Table};
use wire::kafka::Str;

use super::open::OpenChannel;

impl OpenChannel {
    /// Serves a method of the `exchange` or `queue` class, and rejects any other.
    pub(super) async fn change_topology(&self, mut method: Method) -> Result<(), Exception> {
        strip_line_breaks(&mut method);
        let (messaging, client) = (&self.session.messaging, &*self.session.client);
        match method {
            Method::ExchangeDeclare(request) => {
                let no_wait = request.no_wait;
                declare::declare_exchange(messaging, client, request).await?;
                self.respond_unless(no_wait, ExchangeDeclareOk {});
            }
            Method::ExchangeDelete(request) => {
                let no_wait = request.no_wait;
                declare::delete_exchange(messaging, client, request).await?;
                self.respond_unless(no_wait, ExchangeDeleteOk {});
            }
            Method::ExchangeBind(request) => {
                let ExchangeBind { destination, source, routing_key, no_wait, arguments, .. } = request;
                declare::bind(messaging, client, to_exchange(source, destination, routing_key, arguments))
                    .await?;
                self.respond_unless(no_wait, ExchangeBindOk {});
            }
            Method::ExchangeUnbind(request) => {
                let ExchangeUnbind { destination, source, routing_key, no_wait, arguments, .. } = request;
                declare::unbind(messaging, client, to_exchange(source, destination, routing_key, arguments))
                    .await?;
                self.respond_unless(no_wait, ExchangeUnbindOk {});
            }
            Method::QueueDeclare(request) => {
                let no_wait = request.no_wait;
                self.synchronize().await;
                let declared = declare::declare_queue(messaging, client, request).await?;
                self.last_queue.replace(Some(declared.queue.detached()));
                self.respond_unless(no_wait, declared);
            }
            Method::QueueBind(QueueBind { queue, exchange, routing_key, no_wait, arguments, .. }) => {
                declare::bind(messaging, client, self.binding(exchange, queue, routing_key, arguments)?)
                    .await?;
                self.respond_unless(no_wait, QueueBindOk {});
            }
            Method::QueueUnbind(QueueUnbind { queue, exchange, routing_key, arguments, .. }) => {
                declare::unbind(messaging, client, self.binding(exchange, queue, routing_key, arguments)?)
                    .await?;
                self.respond(QueueUnbindOk {});
            }
            Method::QueuePurge(request) => {
                let queue = self.queue_name(request.queue)?;
                self.synchronize().await;
                let message_count = declare::purge_queue(messaging, client, &queue).await?;
                self.respond_unless(request.no_wait, QueuePurgeOk { message_count });
            }
            Method::QueueDelete(mut request) => {
                let no_wait = request.no_wait;
                request.queue = self.queue_name(request.queue)?;
                self.synchronize().await;
                // As in RabbitMQ, the response precedes the cancellation of this channel's consumers.
                let delete = async {
                    let message_count = declare::delete_queue(messaging, client, request).await?;
                    self.respond_unless(no_wait, QueueDeleteOk { message_count });
                    Ok::<_, Exception>(())
                };
                self.outlet.defer_cancels(delete).await?;
            }
            _ => return Err(ReplyCode::CommandInvalid.because("unimplemented method")),
        }
        Ok(())
    }

    /// Replaces an empty name by that of the queue that the channel declared last.
    pub(super) fn queue_name(&self, name: Str) -> Result<Str, Exception> {
        if !name.is_empty() {
            return Ok(name);
        }
        self.last_queue
            .borrow()
            .clone()
            .ok_or_else(|| ReplyCode::NotFound.because("no previously declared queue"))
    }

    /// Returns a binding to a queue. If its name and the routing key are both empty, both mean the last queue.
    fn binding(
        &self,
        source: Str,
        queue: Str,
        routing_key: Str,
        arguments: Table,
    ) -> Result<Binding, Exception> {
        let has_default_key = queue.is_empty() && routing_key.is_empty();
        let queue = self.queue_name(queue)?;
        let routing_key = if has_default_key { queue.clone() } else { routing_key };
        Ok(Binding { source, destination: Destination::Queue(queue), routing_key, arguments })
    }
}

/// Removes line breaks from the names in a declaration, deletion or binding, as RabbitMQ does. A name that was read from a
/// file often ends with one.
fn strip_line_breaks(method: &mut Method) {
    const LINE_BREAKS: [char; 2] = ['\r', '\n'];
    let strip = |name: &mut Str| {
        if name.contains(LINE_BREAKS) {
            *name = name.replace(LINE_BREAKS, "").into();
        }
    };
    match method {
        Method::ExchangeDeclare(request) => strip(&mut request.exchange),
        Method::ExchangeDelete(request) => strip(&mut request.exchange),
        Method::QueueDeclare(request) => strip(&mut request.queue),
        Method::QueueDelete(request) => strip(&mut request.queue),
        Method::ExchangeBind(ExchangeBind { source, destination, .. })
        | Method::ExchangeUnbind(ExchangeUnbind { source, destination, .. })
        | Method::QueueBind(QueueBind { exchange: source, queue: destination, .. })
        | Method::QueueUnbind(QueueUnbind { exchange: source, queue: destination, .. }) => {
            strip(source);
            strip(destination);
        }
        _ => {}
    }
}

fn to_exchange(source: Str, destination: Str, routing_key: Str, arguments: Table) -> Binding {
    Binding { source, destination: Destination::Exchange(destination), routing_key, arguments }
}
