//! Serves `SEND`, and creates the queues of `/queue/` destinations.

use broker_messaging::publish::Routes;
use broker_messaging::stats::Event;
use broker_messaging::{Message, declare};
use broker_metrics::protocols::ClientProtocol;
use wire::amqp::method::QueueDeclare;
use wire::kafka::Str;

use super::Session;
use super::transactions::Pending;
use crate::destination::{Destination, TEMP_QUEUE};
use crate::failure::{Failure, Result};
use crate::frame::{Command, Frame};
use crate::{activemq, arguments, limits, message};

impl Session {
    pub(super) async fn send(&mut self, frame: &Frame, receipt: Option<&Str>) -> Result {
        let destination = Destination::of(frame)?;
        let reply_queue = match frame.short_header("reply-to")?.filter(|name| name.starts_with(TEMP_QUEUE)) {
            Some(name) => Some(Box::pin(self.temporary_queue(name)).await?),
            None => None,
        };
        let due_ms = activemq::delivery_time_ms(frame)?;
        let mut message = message::from_frame(frame, &destination, reply_queue.as_deref(), due_ms)?;
        if let Destination::Queue(name) = &destination {
            self.ensure_queue(name, frame).await?;
        }
        // The commit routes the message again, and only then delays it.
        let delay_now = due_ms.filter(|_| frame.header("transaction").is_none());
        let routes = self.route(&mut message, delay_now).await?;
        self.publisher.allow_early_confirms(true);
        match self.grow_transaction(frame, limits::CONTENT_OVERHEAD_BYTES + message.bytes())? {
            Some(transaction) => {
                let receipt = receipt.map(Str::detached);
                transaction.messages.push(Pending { message: message.detached(), routes, receipt, due_ms });
            }
            None => self.publish(&routes, &message, receipt),
        }
        Ok(())
    }

    /// Waits until the publisher accepts another message, and then authorizes and routes this one. With `due_ms`, the
    /// routes hold it back until that time.
    pub(super) async fn route(&self, message: &mut Message, due_ms: Option<i64>) -> Result<Routes> {
        if !self.publisher.is_ready() {
            Box::pin(self.outlet.unless_failed(self.publisher.ready())).await?;
        }
        let routes = self.publisher.route(message)?;
        let Some(at_ms) = due_ms else { return Ok(routes) };
        let (messaging, vhost) = (&self.outlet.messaging, &self.outlet.client.vhost);
        let queue = Box::pin(declare::system_delay_queue(messaging, vhost)).await?;
        Ok(self.publisher.delay(&routes, message, &queue, at_ms)?)
    }

    pub(super) fn count_if_unroutable(&self, routes: &Routes, message: &Message) {
        self.outlet.record(Event::DropUnroutable, routes.is_empty().into());
        self.publisher.count_if_dropped(ClientProtocol::Stomp, routes, message);
    }

    fn publish(&self, routes: &Routes, message: &Message, receipt: Option<&Str>) {
        self.count_if_unroutable(routes, message);
        self.outlet.count_publish(message.bytes());
        self.publisher.wait_for_queues(receipt.is_none());
        // A failure closes the connection, which only the queue that a frame names may cause.
        self.publisher.ignore_temporary_queues(!message.exchange.is_empty());
        self.publisher.send(routes, message);
        if let Some(receipt) = receipt {
            self.outlet.put_receipt(receipt);
        }
    }

    /// Waits until every message so far is stored.
    pub(super) async fn flush(&self) -> Result {
        self.publisher.flush().await;
        self.outlet.is_all_stored().then_some(()).ok_or_else(Failure::not_stored)
    }

    /// Creates a queue if it does not exist. If it exists, any queue flags and arguments in the frame must match it.
    pub(super) async fn ensure_queue(&mut self, name: &Str, frame: &Frame) -> Result {
        let (messaging, client) = (&self.outlet.messaging, &self.outlet.client);
        let exists = messaging.topology().queue(&client.vhost, name).is_some();
        if exists && frame.command == Command::Send && self.declared_queues.contains(name) {
            return Ok(());
        }
        let flags @ [durable, exclusive, auto_delete] =
            [frame.flag("durable")?, frame.flag("exclusive")?, frame.flag("auto-delete")?];
        let arguments = arguments::of_queue(frame)?;
        if exists && flags == [None; 3] && arguments.0.is_empty() {
            return Ok(());
        }
        let request = QueueDeclare {
            queue: name.clone(),
            durable: durable.unwrap_or(true),
            exclusive: exclusive.unwrap_or(false),
            auto_delete: auto_delete.unwrap_or(false),
            no_wait: true,
            arguments,
            ..QueueDeclare::default()
        };
        Box::pin(declare::declare_queue(messaging, client, request)).await?;
        if self.declared_queues.len() >= limits::DECLARED_QUEUES_MAX {
            self.declared_queues.clear();
        }
        self.declared_queues.insert(name.clone());
        Ok(())
    }
}
