//! Passes the publishes of a connection to its session, or *parks* them if they must wait.
//!
//! A reader that simply paused would also hold up the client's pings, and the acknowledgements that free the space which
//! it waits for. Parked publishes keep their order, except that QoS 0 never waits for space.
//! They have not been acknowledged, so they end with their connection.
//!
//! When no more can be parked, a client with deliveries must still be read. MQTT 5 has its oldest publish rejected. In
//! MQTT 3 that would close the connection, and the client would repeat its publishes before any acknowledgement, forever.
//! Publishes are then *skipped*, and the connection is closed once there is room, so that the client repeats them.

use std::collections::VecDeque;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use broker_gateway::{Input, InputError};
use broker_mqtt_sessions::{Obstacle, ParkedCharge, Publication};
use bytes::Bytes;
use reactor::metrics::GaugeGuard;
use wire::amqp::ReplyCode;
use wire_mqtt::{Failure, Qos, ReasonCode};

use crate::connection::{Ending, MqttConnection, session_failure};
use crate::limits::{PARKED_POLL_INTERVAL_MAX, PARKED_POLL_INTERVAL_MIN};
use crate::rejection::Rejection;

/// The publishes of one connection on their way to its session.
pub(crate) struct Parking<'a> {
    connection: &'a Rc<MqttConnection>,
    /// The parked publishes with their packet identifiers, oldest first.
    parked: VecDeque<(Publication, u16, ParkedCharge)>,
    parked_bytes: usize,
    /// The first publish that was skipped, without its contents. All later ones are skipped too.
    skipped: Option<Box<Publication>>,
    /// The time until the next check. It doubles for as long as no publish passes.
    poll_interval: Duration,
    /// Counts the connection in the gauge of waiting publishers.
    waiting: Option<GaugeGuard<'a>>,
}

impl<'a> Parking<'a> {
    pub(crate) fn new(connection: &'a Rc<MqttConnection>) -> Self {
        Self {
            connection,
            parked: VecDeque::new(),
            parked_bytes: 0,
            skipped: None,
            poll_interval: Duration::ZERO,
            waiting: None,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.parked.is_empty() && self.skipped.is_none()
    }

    /// Publishes, parks or rejects a message.
    pub(crate) async fn publish(&mut self, publication: Publication, id: u16) -> Result<(), Ending> {
        if self.is_empty() && self.connection.session.is_ready() && self.obstacle(&publication, id).is_none()
        {
            Ok(self.pass(publication, id, None).await?)
        } else {
            Box::pin(self.park(publication, id)).await
        }
    }

    /// Drops the parked repetitions of a QoS 2 publish that the client has released. They would count as new messages.
    pub(crate) fn release(&mut self, id: u16) {
        self.parked.retain(|(publication, parked_id, charge)| {
            let is_released = *parked_id == id && self.connection.session.is_repetition(publication.qos, id);
            self.parked_bytes -= if is_released { charge.bytes() } else { 0 };
            !is_released
        });
        self.reset_if_empty();
    }

    /// Like [`Input::receive`], and meanwhile passes on the parked publishes that need not wait any longer.
    pub(crate) async fn receive(
        &mut self,
        input: &mut Input,
        packet_bytes: usize,
    ) -> Result<Result<usize, InputError>, Ending> {
        let mut receive = pin!(input.receive(packet_bytes));
        loop {
            self.connection.is_reader_busy.set(true);
            let obstacle = self.unpark().await?;
            self.connection.is_reader_busy.set(false);
            if obstacle.is_none() {
                return Ok(receive.await);
            }
            if let Ok(received) = reactor::timeout(self.next_poll_interval(), receive.as_mut()).await {
                return Ok(received);
            }
        }
    }

    /// Passes on the publishes of a client that has left, up to the first one that waits for space.
    pub(crate) async fn finish(&mut self) {
        self.connection.is_reader_busy.set(true);
        while let Ok(Some(Obstacle::Memory)) = self.unpark().await {
            reactor::sleep(self.next_poll_interval()).await;
        }
        self.connection.mqtt.counters.rejected.add(self.parked.len() as u64);
    }

    /// Adds a publish behind the parked ones. If there is no room for it, the reader pauses here.
    async fn park(&mut self, publication: Publication, id: u16) -> Result<(), Ending> {
        let (connection, session) = (self.connection, &self.connection.session);
        let mut hangup = pin!(connection.stream.connection().stream.socket().peer_closed());
        loop {
            let earlier = self.unpark().await?;
            if publication.qos == Qos::AtMostOnce && matches!(earlier, Some(Obstacle::Space(_))) {
                return Ok(self.overtake(publication).await?);
            }
            if self.skipped.is_some() && publication.qos > Qos::AtMostOnce {
                connection.mqtt.counters.rejected.add(1);
                return Ok(());
            }
            let own = if earlier.is_none() {
                self.ready_for(&publication, id).await?
            } else {
                self.obstacle(&publication, id)
            };
            if earlier.is_none() && own.is_none() {
                return Ok(self.pass(publication, id, None).await?);
            }
            self.waiting.get_or_insert_with(|| connection.mqtt.counters.waiting_publishers.enter());
            if let Some(charge) =
                session.charge_parked(&publication, self.parked_bytes, &connection.access.client.owner)
            {
                self.parked_bytes += charge.bytes();
                self.parked.push_back((publication, id, charge));
                return Ok(());
            }
            let obstacle = earlier.or(own);
            if matches!(obstacle, Some(Obstacle::Memory)) {
                reactor::sleep(self.next_poll_interval()).await;
            } else if session.awaits_acknowledgement() {
                // The space may depend on acknowledgements that follow this packet, so the reader must continue.
                if !connection.terms.encoder.is_v5() {
                    connection.mqtt.counters.rejected.add(1);
                    let head = Publication { payload: Bytes::new(), properties: Bytes::new(), ..publication };
                    self.skipped = Some(Box::new(head));
                    return Ok(());
                }
                let Some((oldest, id)) = self.remove(0) else {
                    return Ok(self.pass(publication, id, obstacle).await?);
                };
                self.pass(oldest, id, obstacle).await?;
            } else if reactor::timeout(PARKED_POLL_INTERVAL_MAX, hangup.as_mut()).await.is_ok() {
                return Err(Ending::Lost);
            }
        }
    }

    /// Passes on all publishes at QoS 0, in their order, ahead of the ones that wait for space. MQTT orders messages only
    /// within one QoS (section 4.6).
    async fn overtake(&mut self, last: Publication) -> Result<(), Failure> {
        let mut last = Some(last);
        loop {
            let index = self.parked.iter().position(|(parked, ..)| parked.qos == Qos::AtMostOnce);
            let parked = index.and_then(|index| self.remove(index)).map(|(publication, _)| publication);
            let Some(publication) = parked.or_else(|| last.take()) else { return Ok(()) };
            while self.ready_for(&publication, 0).await?.is_some() {
                reactor::sleep(self.next_poll_interval()).await;
            }
            self.pass(publication, 0, None).await?;
            reactor::yield_if_needed().await;
        }
    }

    /// Passes on parked publishes, and returns the obstacle of the first that remains.
    async fn unpark(&mut self) -> Result<Option<Obstacle>, Failure> {
        while let Some((publication, id, _)) = self.parked.front() {
            let obstacle = self.ready_for(publication, *id).await?;
            if obstacle.is_some() {
                return Ok(obstacle);
            }
            if let Some((publication, id)) = self.remove(0) {
                self.pass(publication, id, None).await?;
            }
            reactor::yield_if_needed().await;
        }
        let Some(skipped) = &self.skipped else { return Ok(None) };
        let failure = || {
            ReasonCode::QuotaExceeded
                .because("too many publishes have waited for space; the client must repeat them")
        };
        self.connection.session.obstacle(skipped).map(Some).ok_or_else(failure)
    }

    /// Waits until the session is ready for a publish, unless that has or gets an obstacle.
    async fn ready_for(&self, publication: &Publication, id: u16) -> Result<Option<Obstacle>, Failure> {
        let session = &self.connection.session;
        let mut ready = None;
        loop {
            if let Some(error) = session.close_reason() {
                return Err(session_failure(error));
            }
            let obstacle = self.obstacle(publication, id);
            if obstacle.is_some() || (ready.is_none() && session.is_ready()) {
                return Ok(obstacle);
            }
            // The wait is kept across checks, so that it keeps its place among those for a quota.
            let wait = ready.get_or_insert_with(|| Box::pin(session.ready()));
            if reactor::timeout(PARKED_POLL_INTERVAL_MAX, wait).await.is_ok() {
                ready = None;
            }
        }
    }

    fn obstacle(&self, publication: &Publication, id: u16) -> Option<Obstacle> {
        let session = &self.connection.session;
        session.obstacle(publication).filter(|_| !session.is_repetition(publication.qos, id))
    }

    /// Passes a publish to the session, or rejects it for a lack of permission or space.
    async fn pass(
        &mut self,
        publication: Publication,
        id: u16,
        obstacle: Option<Obstacle>,
    ) -> Result<(), Failure> {
        let qos = publication.qos;
        self.reset_if_empty();
        match self.try_publish(publication, id, obstacle) {
            Ok(()) => self.poll_interval = Duration::ZERO,
            Err(rejection) => Box::pin(self.connection.reject(qos, id, rejection)).await?,
        }
        Ok(())
    }

    fn try_publish(
        &self,
        publication: Publication,
        id: u16,
        obstacle: Option<Obstacle>,
    ) -> Result<(), Rejection> {
        let connection = self.connection;
        if !connection.session.is_repetition(publication.qos, id) {
            connection.authorize_publish(&publication.topic)?;
            if let Some(Obstacle::Space(reason)) = obstacle {
                return Err(ReasonCode::QuotaExceeded.because(reason.as_str()).into());
            }
        }
        let is_acknowledged = publication.qos != Qos::AtMostOnce;
        connection.session.publish(publication, id).map_err(|exception| match exception.code {
            ReplyCode::AccessRefused => ReasonCode::NotAuthorized.because(exception.reason),
            _ => ReasonCode::ImplementationSpecificError.because(exception.reason),
        })?;
        connection.unacknowledged.update(|count| count + u32::from(is_acknowledged));
        Ok(())
    }

    fn remove(&mut self, index: usize) -> Option<(Publication, u16)> {
        let (publication, id, charge) = self.parked.remove(index)?;
        self.parked_bytes -= charge.bytes();
        Some((publication, id))
    }

    fn reset_if_empty(&mut self) {
        if self.is_empty() && self.waiting.take().is_some() {
            self.parked = VecDeque::new();
        }
    }

    fn next_poll_interval(&mut self) -> Duration {
        self.poll_interval =
            (2 * self.poll_interval).clamp(PARKED_POLL_INTERVAL_MIN, PARKED_POLL_INTERVAL_MAX);
        self.poll_interval
    }
}
