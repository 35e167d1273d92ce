//! Serves `SEND`, and creates the queues of `/queue/` destinations.

use broker_messaging::publish::Routes;
use broker_messaging::stats::Event;
use broker_messaging::{Message, declare};
use broker_metrics::protocols::ClientProtocol;
use wire::amqp::method::QueueDeclare;
use wire::kafka::Str;

use super::Session;
use crate::destination::{Destination, TEMP_QUEUE};
use crate::failure::{Failure, Result};
use crate::frame::{Command, Frame};
use crate::{arguments, limits, message};

impl Session {
    pub(super) async fn send(&mut self, frame: &Frame, receipt: Option<&Str>) -> Result {
        let destination = Destination::of(frame)?;
        let reply_queue = match frame.short_header("reply-to")?.filter(|name| name.starts_with(TEMP_QUEUE)) {
            Some(name) => Some(Box::pin(self.temporary_queue(name)).await?),
            None => None,
        };
        let mut message = message::from_frame(frame, &destination, reply_queue.as_deref())?;
        if let Destination::Queue(name) = &destination {
            self.ensure_queue(name, frame).await?;
        }
        let routes = self.route(&mut message).await?;
        self.publisher.allow_early_confirms(true);
        match self.grow_transaction(frame, limits::CONTENT_OVERHEAD_BYTES + message.bytes())? {
            Some(transaction) => transaction.messages.push((message.detached(), receipt.map(Str::detached))),
            None => self.publish(&routes, &message, receipt),
        }
        Ok(())
    }

    /// Waits until the publisher accepts another message, and then authorizes and routes this one.
    pub(super) async fn route(&self, message: &mut Message) -> Result<Routes> {
        if !self.publisher.is_ready() {
            Box::pin(self.outlet.unless_failed(self.publisher.ready())).await?;
        }
        Ok(self.publisher.route(message)?)
    }

    pub(super) fn publish(&self, routes: &Routes, message: &Message, receipt: Option<&Str>) {
        self.outlet.record(Event::DropUnroutable, routes.is_empty().into());
        self.publisher.count_if_dropped(ClientProtocol::Stomp, routes, message);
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
