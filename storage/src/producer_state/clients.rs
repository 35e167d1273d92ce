//! Carries the clients of a log's producers to another shard. A snapshot does not record them.

use reactor::resource::ClientKey;

use super::ProducerState;

/// The client of each committed producer in id order, and of each uncommitted batch in offset order.
pub(crate) struct ProducerClients {
    committed: Vec<ClientKey>,
    uncommitted: Vec<ClientKey>,
}

impl ProducerState {
    /// Returns the clients that the state is charged to.
    pub(crate) fn clients(&self) -> ProducerClients {
        let committed = self.producers.iter().flat_map(|producers| producers.iter_after(None));
        ProducerClients {
            committed: committed.map(|(_, producer)| producer.client).collect(),
            uncommitted: self.uncommitted.iter().flat_map(|above| above.clients()).collect(),
        }
    }

    /// Charges restored state to the clients that the original had when its snapshot was taken.
    pub(crate) fn restore_clients(&mut self, clients: ProducerClients) {
        let above = self.take_uncommitted();
        assert!(clients.committed.len() == self.len() && clients.uncommitted.len() == above.len());
        let mut committed = clients.committed.into_iter();
        self.change(|producers, budget| {
            producers.retain(|_, producer| {
                budget.release(producer.client);
                producer.client = committed.next().unwrap_or(ClientKey::UNKNOWN);
                budget.charge(producer.client, 1);
                true
            });
        });
        for ((mut batch, base_offset, last_seen), client) in above.into_iter().zip(clients.uncommitted) {
            batch.client = client;
            self.record_uncommitted(&batch, base_offset, last_seen);
        }
    }
}
