//! Keeps the messages of other protocols in order when their assigner changes.
//!
//! Such a message is in flight until the coordinators of the chosen members have committed it ([`Reply::Assigned`]).
//! All messages of a topic that a shard has in flight use one assigner. Messages for another one wait until they finish.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use broker_messaging::publish::fences::Stamp;

use super::channel::{Completion, Waiter};
use crate::protocol::{PartitionSet, Reply};
use crate::{Mqtt, Publication, SessionError};

/// The topics with messages in flight, by their hash. Publishers stay charged for these messages, which bounds them.
pub(super) struct Flows<T>(RefCell<BTreeMap<u64, Flow<T>>>);

struct Flow<T> {
    assigner: i32,
    in_flight: usize,
    waiting: Vec<T>,
}

/// A message of another protocol that an assigner has yet to receive.
#[derive(Clone)]
pub(super) struct Unassigned {
    pub(super) publication: Arc<Publication>,
    pub(super) stamp: Option<Arc<Stamp>>,
    pub(super) completion: Rc<Completion>,
}

impl<T: Clone> Flows<T> {
    pub(super) fn new() -> Self {
        Self(RefCell::default())
    }

    /// Returns whether a message may go to `assigner` now. Otherwise, [`Self::finish`] returns it later.
    fn start(&self, topic: u64, assigner: i32, message: &T) -> bool {
        let mut flows = self.0.borrow_mut();
        let flow = flows.entry(topic).or_insert(Flow { assigner, in_flight: 0, waiting: Vec::new() });
        let may_start = flow.assigner == assigner && flow.waiting.is_empty();
        if may_start {
            flow.in_flight += 1;
        } else {
            flow.waiting.push(message.clone());
        }
        may_start
    }

    /// Ends a message in flight. If it was the last of its topic, returns the waiting ones in order.
    fn finish(&self, topic: u64) -> Vec<T> {
        let mut flows = self.0.borrow_mut();
        let is_last = |_: &u64, flow: &mut Flow<T>| {
            flow.in_flight -= 1;
            flow.in_flight == 0
        };
        let finished = flows.extract_if(topic..=topic, is_last).next();
        finished.map(|(_, flow)| flow.waiting).unwrap_or_default()
    }
}

impl Mqtt {
    /// Like [`Self::dispatch`], but the copy for the `assigner` cannot overtake one for an earlier assigner.
    pub(super) fn dispatch_in_order(
        self: &Rc<Self>,
        message: Unassigned,
        targets: PartitionSet,
        assigner: i32,
    ) {
        let topic = message.publication.topic_hash();
        let may_start = self.gateway.flows.start(topic, assigner, &message);
        let Unassigned { publication, stamp, completion } = message;
        let others = if may_start { targets - PartitionSet::only(assigner) } else { targets };
        if !others.is_empty() {
            self.dispatch(&publication, stamp.as_ref(), others, None, &completion);
        }
        if may_start {
            let (mqtt, fence) = (Rc::clone(self), completion.fence.clone());
            let done = Box::new(move |is_stored: bool| {
                mqtt.finish_assignment(topic);
                let reply = if is_stored { Reply::Done } else { Reply::Failed(SessionError::Unavailable) };
                Waiter::Shared(completion).resolve(reply);
            });
            let assigned = Completion::new(fence, done);
            self.dispatch(&publication, stamp.as_ref(), targets - others, Some(assigner), &assigned);
        }
    }

    fn finish_assignment(self: &Rc<Self>, topic: u64) {
        for message in self.gateway.flows.finish(topic) {
            let targets = self.targets(&message.publication.origin.vhost, &message.publication.topic);
            match targets.assigner(None) {
                Some(assigner) => self.dispatch_in_order(message, PartitionSet::EMPTY, assigner),
                None => Waiter::Shared(message.completion).resolve(Reply::Done),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Flows;

    #[test]
    fn new_assigner_waits_for_all_earlier_messages_of_its_topic() {
        let flows = Flows::new();
        let started =
            [(2, 'a'), (2, 'b'), (1, 'c'), (2, 'd')].map(|(assigner, it)| flows.start(7, assigner, &it));
        assert_eq!(started, [true, true, false, false]);
        assert!(flows.start(8, 1, &'e'));
        assert_eq!([8, 7, 7].map(|topic| flows.finish(topic)), [vec![], vec![], vec!['c', 'd']]);
        assert!(flows.0.borrow().is_empty());
    }
}
