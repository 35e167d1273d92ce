//! Creates and ends the subscriptions of a channel, moves them to new hosts, and replaces the ones that are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use broker_ledger::{Budget, Charge};
use broker_metadata::messaging::arguments::SINGLE_ACTIVE;
use broker_metadata::messaging::queue::{QueueDefinition, QueueStorage};
use broker_metadata::version::SINGLE_REDRIVES;
use broker_queue::RangeSet;
use broker_server::join::join_all;
use futures_util::future::select;
use tracing::warn;
use wire::amqp::{Exception, ReplyCode, Value};
use wire::kafka::Uuid;

use super::attachment::Attachment;
use super::channel::{Channel, Consumer, Subscription, ranges};
use super::protocol::{Command, Reply, Subscribe, SubscriptionId, Wanted};
use super::retry::{self, Backoff};
use super::session::{PendingReply, Route};
use super::{ConsumeOptions, ConsumerId, Delivery, Receipt, arguments, endpoint};
use crate::host::{self, ConsumerStatus};
use crate::limits::{CHANNEL_UNSETTLED_MAX, HOST_WAIT_MAX, SUBSCRIPTION_BYTES};
use crate::store::{Settlement, StoredMessage, parse_selector};
use crate::topology::QueuePart;

/// Keeps a subscription open while an operation waits for its host.
struct Pin<'a> {
    channel: &'a Channel,
    id: SubscriptionId,
    route: Route,
}

impl Drop for Pin<'_> {
    fn drop(&mut self) {
        let mut state = self.channel.state.borrow_mut();
        if let Some(subscription) = state.subscriptions.get_mut(&self.id) {
            subscription.pins -= 1;
            state.release_if_unused(self.id);
        }
    }
}

/// Removes a consumer if its registration fails or is abandoned.
struct Registration<'a>(&'a Rc<Channel>, Option<ConsumerId>);

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.1 {
            self.0.remove_consumer(id);
        }
    }
}

impl Channel {
    pub(super) async fn consume(
        self: &Rc<Self>,
        queue: Arc<QueueDefinition>,
        options: ConsumeOptions,
    ) -> Result<ConsumerId, Exception> {
        // An invalid selector fails at once, even if the queue has no host at the moment.
        let selector = parse_selector(&options.arguments)?.map(|(text, it)| (text.len(), it.memory_bytes()));
        let (id, parts) = (ConsumerId(self.messaging.consuming.next_id()), self.parts_of(&queue)?);
        let memory = self.reserve_consumer(&options, selector.unwrap_or_default(), parts.len())?;
        self.state.borrow_mut().prefetch.add_consumer(id, options.prefetch, options.no_ack);
        if options.uses_credit {
            self.state.borrow_mut().prefetch.set_link_credit(id, 0);
        }
        let consumer = Consumer {
            queue: Arc::clone(&queue),
            options: ConsumeOptions { tag: options.tag.detached(), ..options },
            is_started: false,
            authorized_at: self.client.access_version(&self.messaging).into(),
            parts: parts.len(),
            subscriptions: BTreeSet::new(),
            positions: BTreeMap::new(),
            returns: 0,
            next_progress: reactor::now().into(),
            source_watcher: None,
            _memory: memory,
        };
        self.state.borrow_mut().consumers.insert(id, consumer);
        let mut registration = Registration(self, Some(id));
        // One part at a time, so that the first decides between competing exclusive consumers.
        let subscribed = async {
            for part in parts {
                retry::until_available(&self.messaging, &queue, async || self.subscribe(id, part).await)
                    .await?;
            }
            Ok(())
        };
        reactor::timeout(HOST_WAIT_MAX, subscribed)
            .await
            .unwrap_or_else(|_| Err(retry::timed_out(&queue)))?;
        registration.1 = None;
        Ok(id)
    }

    pub(super) fn start(self: &Rc<Self>, id: ConsumerId) {
        let state = &mut *self.state.borrow_mut();
        let Some(consumer) = state.consumers.get_mut(&id).filter(|consumer| !consumer.is_started) else {
            return;
        };
        consumer.is_started = true;
        for subscription in &consumer.subscriptions {
            if state
                .subscriptions
                .get(subscription)
                .is_some_and(|it| it.is_consuming && !it.route.is_abandoned())
            {
                state.prefetch.open(*subscription, id);
            }
        }
        if let QueueStorage::Source(_) = consumer.queue.storage {
            let watcher = Rc::clone(self).watch_source(id, Arc::clone(&consumer.queue));
            consumer.source_watcher = Some(endpoint::spawn("consume-source", watcher));
        }
        self.schedule_flush();
    }

    pub(super) async fn cancel(self: &Rc<Self>, id: ConsumerId) {
        let (_pins, replies) = self.remove_consumer(id);
        join_all(replies).await;
    }

    pub(super) async fn take(
        self: &Rc<Self>,
        queue: &QueueDefinition,
        wanted: Wanted,
        no_ack: bool,
    ) -> Result<(Vec<Delivery>, u32), Exception> {
        arguments::check_get(queue)?;
        self.flush();
        if !no_ack && !self.state.borrow().prefetch.may_get() {
            let reason = format!(
                "the channel has reached its limit of {CHANNEL_UNSETTLED_MAX} unacknowledged messages"
            );
            return Err(ReplyCode::PreconditionFailed.because(reason));
        }
        let mut parts = self.parts_of(queue)?;
        let mut total_ready: Option<u64> = None;
        if parts.len() > 1 {
            // This also counts as a use of the parts that are not asked for a message.
            total_ready = Some(host::status(&self.messaging, queue, true).await?.depth.ready);
            let first = reactor::random_u64() as usize % parts.len();
            parts.rotate_left(first);
        }
        let found = async {
            for part in parts {
                let attempt = async || self.take_from(part, wanted, no_ack).await;
                let (deliveries, ready) = retry::until_available(&self.messaging, queue, attempt).await?;
                if !deliveries.is_empty() {
                    let ready =
                        total_ready.map_or(ready, |total| total.saturating_sub(deliveries.len() as u64));
                    return Ok((deliveries, u32::try_from(ready).unwrap_or(u32::MAX)));
                }
            }
            Ok((Vec::new(), 0))
        };
        reactor::timeout(HOST_WAIT_MAX, found).await.unwrap_or_else(|_| Err(retry::timed_out(queue)))
    }

    /// Takes back the credit of a subscription whose route was abandoned. If the session has timed out, the host may
    /// still be running, and the lease of a sole consumer is about to expire there.
    pub(super) fn suspend(self: &Rc<Self>, id: SubscriptionId, has_timed_out: bool) {
        if has_timed_out {
            self.cancel_if_sole(id);
        }
        let mut state = self.state.borrow_mut();
        state.prefetch.close(id);
        if state.subscriptions.get(&id).is_some_and(|subscription| !subscription.is_confirmed) {
            state.end_subscription(id);
        }
        self.schedule_flush();
    }

    /// Moves a suspended subscription to a new host. Returns its parameters and the offsets that it holds.
    pub(super) fn resume(
        self: &Rc<Self>,
        id: SubscriptionId,
        route: &Route,
    ) -> Option<(Subscribe, Vec<Range<i64>>)> {
        let state = &mut *self.state.borrow_mut();
        let subscription = state.subscriptions.get_mut(&id)?;
        std::mem::replace(&mut subscription.route, route.clone()).unregister(id);
        route.register(id, self);
        let consumer = subscription.consumer.and_then(|consumer| state.consumers.get_key_value(&consumer));
        if let Some((consumer, Consumer { is_started: true, .. })) = consumer {
            state.prefetch.open(id, *consumer);
            self.schedule_flush();
        }
        let parameters = self.parameters(id, subscription.attachment.part, consumer.map(|(_, it)| it));
        Some((parameters, ranges(&subscription.held).collect()))
    }

    pub(super) fn on_revoked(self: &Rc<Self>, id: SubscriptionId) {
        if let Some(subscription) = self.state.borrow().subscriptions.get(&id) {
            subscription.attachment.mark_lost();
        }
        self.forfeit(id);
    }

    /// Replaces a subscription that no host has any more.
    pub(super) fn forfeit(self: &Rc<Self>, id: SubscriptionId) {
        self.cancel_if_sole(id);
        let mut state = self.state.borrow_mut();
        let Some(subscription) = state.subscriptions.get(&id) else { return };
        if let Some(consumer) = subscription.consumer.filter(|_| subscription.is_consuming) {
            endpoint::spawn(
                "consume-resume",
                Rc::clone(self).resubscribe(consumer, subscription.attachment.part),
            )
            .detach();
        }
        state.end_subscription(id);
        state.release_if_unused(id);
        self.schedule_flush();
    }

    /// Fails the channel of a subscription that has kept a delivery for longer than the consumer timeout.
    pub(super) fn on_timed_out(self: &Rc<Self>, id: SubscriptionId) {
        let state = self.state.borrow();
        let Some(subscription) = state.subscriptions.get(&id) else { return };
        let consumer = subscription.consumer.and_then(|id| state.consumers.get_key_value(&id));
        let (consumer, tag) = consumer.map(|(id, consumer)| (*id, consumer.options.tag.clone())).unzip();
        let topology = self.messaging.topology();
        let queue = topology.queue_by_id(&Uuid(subscription.attachment.part.queue));
        drop(state);
        let (queue, tag) = (queue.map_or("", |queue| queue.name.as_str()), tag.unwrap_or_default());
        let (vhost, user, channel) = (&self.client.vhost, &self.client.user, self.number);
        if self.messaging.context.shard.log_limiter.allows() {
            let (peer, user) = (user.session.address, &user.name);
            warn!(?vhost, queue, consumer = ?tag, ?user, %peer, channel, "consumer did not acknowledge a delivery in time");
        }
        let reason = format!(
            "consumer timeout: consumer '{tag}' on channel {channel} did not acknowledge a delivery from queue \
             '{queue}' in vhost '{vhost}' in time"
        );
        let exception = ReplyCode::PreconditionFailed.because(reason);
        match consumer {
            Some(consumer) => self.fail_consumer(consumer, exception),
            None => self.sink.failed(None, exception),
        }
        self.forfeit(id);
    }

    /// Cancels the consumer of a subscription if its user may no longer read the queue.
    pub(super) fn cancel_if_unauthorized(self: &Rc<Self>, id: SubscriptionId) {
        let state = self.state.borrow();
        let Some(consumer) = state.subscriptions.get(&id).and_then(|it| it.consumer) else { return };
        let Some(Consumer { queue, authorized_at, is_started: true, .. }) = state.consumers.get(&consumer)
        else {
            return;
        };
        let version = self.client.access_version(&self.messaging);
        if authorized_at.replace(version) != version
            && let Err(denial) = self.client.authorize_reading(&self.messaging, &queue.name)
        {
            drop(state);
            self.fail_consumer(consumer, denial);
        }
    }

    /// Cancels the consumer of a subscription if it is exclusive or single active, because another may take its place.
    /// A standby has no work to stop, and stays: many clients do not consume again after a cancellation.
    fn cancel_if_sole(self: &Rc<Self>, id: SubscriptionId) {
        let state = self.state.borrow();
        let Some(&Subscription { consumer: Some(id), has_delivered, .. }) = state.subscriptions.get(&id)
        else {
            return;
        };
        let Some(Consumer { queue, options, is_started: true, .. }) = state.consumers.get(&id) else {
            return;
        };
        let is_single_active = options.arguments.get(SINGLE_ACTIVE) == Some(&Value::Boolean(true));
        if (has_delivered || options.is_exclusive)
            && arguments::is_sole(queue, options.is_exclusive, is_single_active)
        {
            let reason =
                format!("the consumer of {} has lost contact with the queue", retry::describe(queue));
            drop(state);
            self.fail_consumer(id, ReplyCode::ConnectionForced.because(reason));
        }
    }

    /// Reserves the memory that a consumer needs here and at its hosts. `selector` has the sizes of the selector's
    /// text and of its parsed form.
    fn reserve_consumer(
        &self,
        options: &ConsumeOptions,
        selector: (usize, usize),
        parts: usize,
    ) -> Result<Charge, Exception> {
        let (text_bytes, parsed_bytes) = selector;
        let encoded_bytes = options.arguments.to_bytes().len();
        // At worst, each byte outside the selector is a value of its own.
        let decoded_bytes = text_bytes + (encoded_bytes - text_bytes) * size_of::<Value>();
        let bytes = decoded_bytes + parts * (SUBSCRIPTION_BYTES + encoded_bytes + parsed_bytes);
        self.messaging.pool(Budget::MessagingConsumers).try_charge(&self.client.owner, bytes).ok_or_else(
            || {
                ReplyCode::PreconditionFailed
                    .because("reached the memory limit for consumers; cancel unused ones")
            },
        )
    }

    fn parts_of(&self, queue: &QueueDefinition) -> Result<Vec<QueuePart>, Exception> {
        let parts: Vec<_> = self.messaging.topology().parts_of(queue).collect();
        if parts.is_empty() {
            let reason = format!("the source topic of {} does not exist", retry::describe(queue));
            return Err(ReplyCode::NotFound.because(reason));
        }
        Ok(parts)
    }

    /// Makes one attempt to subscribe a consumer to a part. Returns `Ok(None)` if the host is unavailable.
    async fn subscribe(self: &Rc<Self>, id: ConsumerId, part: QueuePart) -> Result<Option<()>, Exception> {
        let Some((pin, position)) = self.open_subscription(part, Some(id)).await? else { return Ok(None) };
        let state = &mut *self.state.borrow_mut();
        if let (Some(consumer), Some(subscription)) =
            (state.consumers.get_mut(&id), state.subscriptions.get_mut(&pin.id))
        {
            subscription.is_consuming = true;
            consumer.positions.extend(position.map(|position| (part.partition, position)));
            if consumer.is_started {
                state.prefetch.open(pin.id, id);
                self.schedule_flush();
            }
        }
        Ok(Some(()))
    }

    /// Creates a subscription at the current host of a part. Also returns the position of a stream consumer.
    async fn open_subscription(
        self: &Rc<Self>,
        part: QueuePart,
        consumer: Option<ConsumerId>,
    ) -> Result<Option<(Pin<'_>, Option<i64>)>, Exception> {
        let Some((attachment, route)) = Attachment::open(&self.messaging, part) else { return Ok(None) };
        let id = SubscriptionId::new(self.messaging.consuming.process(), self.messaging.consuming.next_id());
        let subscribe = {
            let mut state = self.state.borrow_mut();
            if let Some(consumer) = consumer {
                let Some(consumer) = state.consumers.get_mut(&consumer) else { return Ok(None) };
                consumer.subscriptions.insert(id);
            }
            let subscription = Subscription {
                attachment: Rc::clone(&attachment),
                route: route.clone(),
                consumer,
                unsettled: 0,
                held: RangeSet::default(),
                is_confirmed: false,
                has_delivered: false,
                pins: 1,
                is_consuming: false,
                is_lost: false,
            };
            state.subscriptions.insert(id, subscription);
            Box::new(self.parameters(id, part, consumer.and_then(|consumer| state.consumers.get(&consumer))))
        };
        attachment.add(id, self);
        route.register(id, self);
        let pin = Pin { channel: self, id, route };
        let reply = check(pin.route.request(|request| Command::Subscribe(request, subscribe)).await)?;
        let Reply::Subscribed { instance, position } = reply else { return Ok(None) };
        match self.state.borrow_mut().subscriptions.get_mut(&id) {
            Some(subscription) if !subscription.is_lost && !pin.route.is_abandoned() => {
                subscription.is_confirmed = true;
            }
            _ => return Ok(None),
        }
        attachment.set_instance(instance);
        Ok(Some((pin, position)))
    }

    fn parameters(
        &self,
        subscription: SubscriptionId,
        part: QueuePart,
        consumer: Option<&Consumer>,
    ) -> Subscribe {
        let identify = || self.messaging.stats.identify(&self.client, &self.messaging.context.shard.image());
        Subscribe {
            subscription,
            part,
            consumer: consumer.map(|consumer| self.describe(consumer, part)),
            is_resumed: consumer.is_some_and(|consumer| consumer.is_started),
            client: self.client.user.key.to_bits(),
            identity: self.identity.get_or_init(identify).clone(),
        }
    }

    fn describe(&self, consumer: &Consumer, part: QueuePart) -> ConsumerStatus {
        let mut arguments = consumer.options.arguments.clone();
        if let Some(position) = consumer.positions.get(&part.partition) {
            arguments.set("x-stream-offset", Value::Long(*position));
        }
        ConsumerStatus {
            gateway: self.messaging.context.address(),
            connection: self.client.connection.unwrap_or_default(),
            channel: self.number,
            tag: consumer.options.tag.to_string(),
            no_ack: consumer.options.no_ack,
            is_exclusive: consumer.options.is_exclusive,
            is_active: true,
            prefetch: consumer.options.prefetch,
            arguments: arguments.to_bytes(),
            unacknowledged: 0,
            since_acknowledgement_ms: None,
        }
    }

    /// Subscribes a consumer to a part for as long as it takes. Ends it if the queue is gone or rejects it.
    async fn resubscribe(self: Rc<Self>, id: ConsumerId, part: QueuePart) {
        let mut backoff = Backoff::default();
        loop {
            let host = self.messaging.topology().host_of(part);
            let result = self.subscribe(id, part).await;
            let consumer =
                self.state.borrow().consumers.get(&id).map(|it| (Arc::clone(&it.queue), it.is_started));
            let Some((queue, is_started)) = consumer else { return };
            let has_queue = self.messaging.topology().queue_by_id(&queue.id).is_some();
            match result {
                Ok(Some(())) => return,
                Ok(None) if has_queue => {}
                Err(rejection) if is_started && has_queue && rejection.code != ReplyCode::NotFound => {
                    return self.fail_consumer(id, rejection);
                }
                // The sink does not know the consumer before it is started.
                _ if is_started => return self.cancel_and_notify(id),
                _ => {}
            }
            // A new host is tried at once. Stream consumers take this path in every move between shards.
            if self.messaging.topology().host_of(part) == host {
                select(pin!(backoff.wait()), pin!(self.messaging.topology_changed())).await;
            }
        }
    }

    /// Subscribes to partitions that are added to the topic of `x-source`. Cancels the consumer if the topic is
    /// deleted.
    async fn watch_source(self: Rc<Self>, id: ConsumerId, queue: Arc<QueueDefinition>) {
        let shard = &self.messaging.context.shard;
        loop {
            let parts = self.messaging.topology().parts_of(&queue);
            if parts.len() == 0 {
                return self.cancel_and_notify(id);
            }
            let known = self
                .state
                .borrow_mut()
                .consumers
                .get_mut(&id)
                .map(|it| std::mem::replace(&mut it.parts, parts.len()));
            let Some(known) = known else { return };
            for part in parts.skip(known) {
                endpoint::spawn("consume-resume", Rc::clone(&self).resubscribe(id, part)).detach();
            }
            shard.wait_for_image(shard.image_version() + 1).await;
        }
    }

    fn cancel_and_notify(self: &Rc<Self>, id: ConsumerId) {
        if self.state.borrow().consumers.contains_key(&id) {
            self.remove_consumer(id);
            self.sink.canceled(id);
        }
    }

    fn fail_consumer(self: &Rc<Self>, id: ConsumerId, exception: Exception) {
        self.remove_consumer(id);
        self.sink.failed(Some(id), exception);
    }

    /// Cancels a consumer at its hosts. While the pins are held, messages that were on their way are returned as
    /// undelivered instead of being requeued.
    fn remove_consumer(self: &Rc<Self>, id: ConsumerId) -> (Vec<Pin<'_>>, Vec<PendingReply>) {
        self.flush();
        let (mut pins, mut replies) = (Vec::new(), Vec::new());
        let state = &mut *self.state.borrow_mut();
        let Some(consumer) = state.consumers.remove(&id) else { return (pins, replies) };
        state.prefetch.remove_consumer(id);
        if let Some(watcher) = consumer.source_watcher {
            watcher.cancel();
        }
        for id in consumer.subscriptions {
            let Some(subscription) = state.subscriptions.get_mut(&id) else { continue };
            subscription.is_consuming = false;
            subscription.pins += 1;
            pins.push(Pin { channel: self, id, route: subscription.route.clone() });
            replies.push(subscription.route.request(|request| Command::Cancel(request, id)));
        }
        self.schedule_flush();
        (pins, replies)
    }

    /// Makes one attempt to take messages from a part. Returns `Ok(None)` if the host is unavailable.
    async fn take_from(
        self: &Rc<Self>,
        part: QueuePart,
        wanted: Wanted,
        no_ack: bool,
    ) -> Result<Option<(Vec<Delivery>, u64)>, Exception> {
        let pin = if let Some(pin) = self.pin_getter(part) {
            pin
        } else {
            let Some((pin, _)) = self.open_subscription(part, None).await? else { return Ok(None) };
            self.state.borrow_mut().getters.insert(part, pin.id);
            pin
        };
        let is_get = wanted == Wanted::Next(1)
            || !self.messaging.context.shard.with_image(|image| SINGLE_REDRIVES.is_open(image));
        let command = |request| {
            if is_get { Command::Get(request, pin.id) } else { Command::Take(request, pin.id, wanted) }
        };
        let (messages, ready) = match check(pin.route.request(command).await)? {
            Reply::Got(message, ready) => (message.into_iter().map(|it| *it).collect(), ready),
            Reply::Taken(messages, ready) => (messages, ready),
            _ => return Ok(None),
        };
        if messages.is_empty() {
            return Ok(Some((Vec::new(), ready)));
        }
        let state = &mut *self.state.borrow_mut();
        // The next host may already have been told that the subscription does not hold these messages.
        let subscription = state.subscriptions.get_mut(&pin.id).filter(|_| !pin.route.is_abandoned());
        let Some(subscription) = subscription else { return Ok(None) };
        subscription.attachment.delivery_epoch.set(pin.route.epoch());
        let offsets = messages.iter().map(|stored| stored.offset..stored.offset + 1);
        if no_ack {
            offsets.for_each(|offsets| self.send_settlement(state, pin.id, offsets, Settlement::Acknowledge));
        } else {
            for offsets in offsets {
                subscription.unsettled += 1;
                subscription.held.insert(offsets, ());
                state.prefetch.got();
            }
        }
        let deliveries = messages.into_iter().map(|StoredMessage { offset, is_redelivered, message }| {
            let receipt = (!no_ack).then_some(Receipt { subscription: pin.id, offset });
            Delivery { message, is_redelivered, receipt }
        });
        Ok(Some((deliveries.collect(), ready)))
    }

    fn pin_getter(&self, part: QueuePart) -> Option<Pin<'_>> {
        let mut state = self.state.borrow_mut();
        let id = *state.getters.get(&part)?;
        let subscription =
            state.subscriptions.get_mut(&id).filter(|it| it.route.is_current(&self.messaging))?;
        subscription.pins += 1;
        Some(Pin { channel: self, id, route: subscription.route.clone() })
    }
}

/// Turns a rejection into its exception.
fn check(reply: Reply) -> Result<Reply, Exception> {
    match reply {
        Reply::Rejected(code, reason) => {
            Err(ReplyCode::from_code(code).unwrap_or(ReplyCode::InternalError).because(reason))
        }
        reply => Ok(reply),
    }
}
