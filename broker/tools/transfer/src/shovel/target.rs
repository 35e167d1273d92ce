//! Publishes deliveries to the target queue, so that it stores them without a gap.
//!
//! AMQP lets a broker nack one message and store the next. Corelane's shovel extension rules that out, so Corelane
//! gets a batch at a time. Any other broker gets one message at a time.

use wire::amqp::method::{BasicDeliver, BasicPublish, ConfirmSelect, Method};
use wire::amqp::properties::Properties;
use wire::amqp::{DecodeError, Table, table};
use wire_client::amqp::Incoming;

use super::connection::{Connection, Failure, content_bytes};
use super::endpoint::Endpoint;
use super::limits::{BATCH_BYTES_MAX, POLL_INTERVAL};
use super::report::Queue;

/// The header from which Corelane restores a message. It must be the first.
const ORIGIN: &str = "x-shovel-origin";
/// The headers that would route a message to further queues, or that describe its earlier deliveries or moves.
const REMOVED_HEADERS: [&str; 4] = ["CC", "BCC", "x-delivery-count", ORIGIN];

/// A channel in confirm mode to one queue.
pub(super) struct Target<'a> {
    pub(super) connection: Connection<'a>,
    method: BasicPublish,
    /// The numbers of messages that this channel has published, and that the broker has confirmed.
    published: u64,
    confirmed: u64,
}

/// The result for the oldest unconfirmed messages.
pub(super) enum Confirm {
    /// This many are stored.
    Stored(u64),
    /// All of them must be published again.
    Nacked,
}

/// Returns whether a broker has Corelane's shovel extension.
pub(super) fn has_extension(connection: &Connection<'_>) -> bool {
    connection.session.has_capability("corelane.shovel")
}

impl<'a> Target<'a> {
    /// Connects, and checks that the queue exists.
    pub(super) fn open(endpoint: &'a Endpoint, queue: &Queue) -> Result<Self, Failure> {
        let mut connection = Connection::open(endpoint, &queue.vhost)?;
        match connection.inspect(&queue.name) {
            Err(Failure::NoQueue(_)) => return Err(missing_queue()),
            other => other?,
        };
        connection.call(ConfirmSelect::default().into())?;
        let method =
            BasicPublish { routing_key: queue.name.as_str().into(), mandatory: true, ..Default::default() };
        Ok(Self { connection, method, published: 0, confirmed: 0 })
    }

    /// Publishes as many of the deliveries as fit into a batch, and at least the first.
    pub(super) fn publish<'m>(
        &mut self,
        deliveries: impl Iterator<Item = &'m Incoming>,
    ) -> Result<(), Failure> {
        // A queue that has nacked is probably still full, so a new channel starts with one message.
        let count_max = if has_extension(&self.connection) { self.confirmed as usize + 1 } else { 1 };
        let mut batch_bytes = 0;
        for delivery in deliveries.take(count_max) {
            batch_bytes += content_bytes(delivery);
            if batch_bytes > BATCH_BYTES_MAX && self.has_unconfirmed() {
                break;
            }
            let invalid =
                |cause: &str| Failure::Permanent(format!("the source sent an invalid message: {cause}"));
            let Method::BasicDeliver(deliver) = &delivery.method else {
                return Err(invalid(delivery.method.name()));
            };
            let properties = match with_origin(deliver, &delivery.properties) {
                Ok(properties) => properties,
                Err(_) if self.has_unconfirmed() => break,
                Err(error) => return Err(invalid(&error.to_string())),
            };
            self.connection.session.publish(self.method.clone(), &properties, &delivery.body);
            self.published += 1;
        }
        Ok(())
    }

    pub(super) fn has_unconfirmed(&self) -> bool {
        self.confirmed < self.published
    }

    /// Waits briefly for the next result.
    pub(super) fn next_confirm(&mut self) -> Result<Option<Confirm>, Failure> {
        let polled =
            if self.connection.inbox().is_empty() { self.connection.poll(POLL_INTERVAL) } else { Ok(true) };
        // The confirms that precede a failure are valid.
        let Some(incoming) = self.connection.pop() else { return polled.map(|_| None) };
        match incoming.method {
            Method::BasicAck(ack)
                if (self.confirmed + 1..=self.published).contains(&ack.delivery_tag)
                    && (ack.multiple || ack.delivery_tag == self.confirmed + 1) =>
            {
                let count = ack.delivery_tag - self.confirmed;
                self.confirmed = ack.delivery_tag;
                Ok(Some(Confirm::Stored(count)))
            }
            Method::BasicNack(_) => {
                self.connection.replace_channel()?;
                self.connection.call(ConfirmSelect::default().into())?;
                (self.published, self.confirmed) = (0, 0);
                Ok(Some(Confirm::Nacked))
            }
            // An unroutable message is confirmed too, but only after its return.
            Method::BasicReturn(_) => Err(missing_queue()),
            other => Err(self.connection.unexpected(&other)),
        }
    }
}

fn missing_queue() -> Failure {
    Failure::NoQueue("the target has no such queue; import the definitions, or declare it".to_owned())
}

/// Returns the encoded properties of a delivery with the header [`ORIGIN`], and without [`REMOVED_HEADERS`].
fn with_origin(deliver: &BasicDeliver, encoded: &[u8]) -> Result<Vec<u8>, DecodeError> {
    let properties = Properties::parse_and_validate(encoded)?;
    let mut origin =
        Table::default().with("exchange", &*deliver.exchange).with("routing-key", &*deliver.routing_key);
    if properties.headers.is_some_and(<[u8]>::is_empty) {
        origin.set("empty-headers", true);
    }
    let is_removed = |name: &[u8]| REMOVED_HEADERS.iter().any(|removed| removed.as_bytes() == name);
    let mut kept = properties.headers.unwrap_or_default().to_vec();
    if table::entries(&kept).any(|(name, _)| is_removed(name)) {
        let mut table = Table::decode(&kept)?;
        if let Some(keys) = table.remove("CC") {
            origin.set("CC", keys);
        }
        table.0.retain(|(name, _)| !is_removed(name.as_bytes()));
        kept = table.to_bytes();
    }
    let (mut headers, mut encoded) = (Table::default().with(ORIGIN, origin).to_bytes(), Vec::new());
    headers.extend(kept);
    Properties { headers: Some(&headers), ..properties }.encode(&mut encoded);
    Ok(encoded)
}
