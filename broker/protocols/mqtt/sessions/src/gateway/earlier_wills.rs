//! Keeps a client from overtaking the wills of its earlier connections that a destination has yet to store. An "offline"
//! status would otherwise follow its new "online" status there. Only publications with the topic of a will are affected.

use std::rc::Rc;

use reactor::Instant;
use wire::amqp::{Exception, ReplyCode};

use super::session::Connection;
use crate::limits::{RETRY_DELAY, WILL_CHECK_INTERVAL, WILL_ORDER_WAIT_MAX};
use crate::protocol::{Request, Response, WillTopic};
use crate::{Publication, Qos};

/// The waiting wills of a client, as its coordinator has last reported them.
pub(super) struct EarlierWills {
    topics: Vec<WillTopic>,
    is_checking: bool,
    /// When a check has last ended without success.
    checked_at: Option<Instant>,
}

impl EarlierWills {
    fn precede(&self, publication: &Publication) -> bool {
        self.topics
            .iter()
            .any(|will| will.topic == publication.topic && (publication.retain || will.is_for_queue))
    }
}

impl Connection {
    pub(super) fn set_earlier_wills(&self, topics: Vec<WillTopic>) {
        self.earlier_wills.replace(Some(Box::new(EarlierWills {
            topics,
            is_checking: false,
            checked_at: None,
        })));
    }

    /// Returns whether a publication must wait for a check of the earlier wills, and starts that check.
    pub(super) fn waits_for_will(self: &Rc<Self>, publication: &Publication) -> bool {
        let mut wills = self.earlier_wills.borrow_mut();
        let Some(wills) = wills.as_mut().filter(|wills| wills.precede(publication)) else { return false };
        if !wills.is_checking && wills.checked_at.is_none_or(|at| at.elapsed() >= WILL_CHECK_INTERVAL) {
            wills.is_checking = true;
            crate::spawn("mqtt-blocked", Rc::clone(self).check_wills());
        }
        wills.is_checking
    }

    /// Rejects a publication that has waited in vain, as the destination of the will would. At QoS 0 it must still reach
    /// its other destinations.
    pub(super) fn check_will_order(&self, publication: &Publication) -> Result<(), Exception> {
        let is_preceded =
            self.earlier_wills.borrow().as_ref().is_some_and(|wills| wills.precede(publication));
        if is_preceded && publication.qos > Qos::AtMostOnce {
            let reason =
                "a destination of this topic is full or unavailable, and lacks the client's last will";
            return Err(ReplyCode::PreconditionFailed.because(reason));
        }
        Ok(())
    }

    /// Asks the coordinator for the remaining wills. The first check of a connection also waits for them.
    async fn check_wills(self: Rc<Self>) {
        let (client, started, mut delay) = (self.current_stamp().client, reactor::now(), RETRY_DELAY);
        loop {
            let request = || Request::WaitingWills(client);
            let response = self.mqtt.call_coordinator(self.channel.partition, request).await;
            if let Some(wills) = self.earlier_wills.borrow_mut().as_mut() {
                if let Some(Response::WaitingWills(topics)) = response {
                    wills.topics = topics;
                }
                if wills.topics.is_empty()
                    || wills.checked_at.is_some()
                    || started.elapsed() >= WILL_ORDER_WAIT_MAX
                {
                    (wills.is_checking, wills.checked_at) = (false, Some(reactor::now()));
                    return;
                }
            }
            reactor::sleep(delay).await;
            delay = WILL_CHECK_INTERVAL.min(2 * delay);
        }
    }
}
