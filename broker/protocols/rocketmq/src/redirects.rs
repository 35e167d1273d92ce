//! Chooses the broker address for routes.
//!
//! A node names itself, unless it is stopping or being removed. It then names a *successor*: another node that has a
//! listener of the same name at a different address. It asks for each route, so it never names a node that is leaving.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use broker_server::context::Context;
use broker_server::rpc;
use reactor::Instant;

use crate::calls::{BrokerAddress, Redirect};
use crate::client::Client;
use crate::endpoint::Endpoint;
use crate::limits::REDIRECT_CALL_TIMEOUT;

/// The addresses that one shard advertises.
pub(crate) struct Redirects {
    context: Rc<Context>,
    /// The listeners that have started to accept connections.
    endpoints: RefCell<Vec<Rc<Endpoint>>>,
    /// When another node last sent a client to each listener. An idle client connects only for its next heartbeat.
    named_at: RefCell<BTreeMap<String, Instant>>,
    is_stopping: Cell<bool>,
}

impl Redirects {
    pub(crate) fn new(context: &Rc<Context>) -> Rc<Self> {
        Rc::new(Self {
            context: Rc::clone(context),
            endpoints: RefCell::default(),
            named_at: RefCell::default(),
            is_stopping: Cell::new(false),
        })
    }

    pub(crate) fn add_endpoint(&self, endpoint: &Rc<Endpoint>) {
        self.endpoints.borrow_mut().push(Rc::clone(endpoint));
    }

    pub(crate) fn begin_stop(&self) {
        self.is_stopping.set(true);
    }

    /// Returns the address that `client` should use for the broker.
    pub(crate) async fn broker_address(&self, client: &Client) -> BrokerAddress {
        if self.is_leaving()
            && !self.context.config.rocketmq.drain_interval().is_zero()
            && let Some(address) = self.find_successor(&client.endpoint, Some(client.id())).await
        {
            return address;
        }
        client.reliance.on_named(reactor::now());
        address_of(&client.endpoint)
    }

    /// Serves a [`Redirect`].
    pub(crate) fn serve(&self, request: Redirect) -> Option<BrokerAddress> {
        let is_isolated = self.context.replica_manager.as_ref().is_some_and(|manager| manager.is_isolated());
        let endpoints = self.endpoints.borrow();
        let endpoint = endpoints.iter().find(|endpoint| endpoint.listener == request.listener)?;
        if self.is_leaving() || is_isolated || endpoint.address == request.address {
            return None;
        }
        if !request.is_probe {
            self.named_at.borrow_mut().insert(request.listener, reactor::now());
        }
        Some(address_of(endpoint))
    }

    /// Returns the listeners that the current routes of other nodes' clients may name.
    pub(crate) fn named_listeners(&self) -> BTreeSet<String> {
        let (named_at, interval) = (self.named_at.borrow(), self.context.config.rocketmq.drain_interval());
        named_at.iter().filter(|(_, at)| at.elapsed() < interval).map(|(name, _)| name.clone()).collect()
    }

    /// Returns whether the clients of any of these listeners have a node to move to.
    pub(crate) async fn has_successor(&self, listeners: &BTreeSet<String>) -> bool {
        let endpoints = self.endpoints.borrow().clone();
        for endpoint in endpoints.iter().filter(|endpoint| listeners.contains(&endpoint.listener)) {
            if self.find_successor(endpoint, None).await.is_some() {
                return true;
            }
        }
        false
    }

    fn is_leaving(&self) -> bool {
        let (image, local) = (self.context.shard.image(), self.context.address().node);
        self.is_stopping.get() || image.nodes().any(|node| node.id == local && node.is_decommissioning())
    }

    /// Spreads connections over the other nodes, and gives all routes of one connection the same address.
    async fn find_successor(&self, endpoint: &Endpoint, connection: Option<u64>) -> Option<BrokerAddress> {
        let mut nodes = rpc::live_nodes(&self.context);
        nodes.retain(|other| other.node != self.context.address().node);
        let first = (connection.unwrap_or(0) as usize).checked_rem(nodes.len())?;
        nodes.rotate_left(first);
        let request = Redirect {
            listener: endpoint.listener.clone(),
            address: endpoint.address.clone(),
            is_probe: connection.is_none(),
        };
        for node in nodes {
            let call = rpc::call(&self.context, node, request.clone());
            if let Ok(Some(Ok(Some(address)))) = reactor::timeout(REDIRECT_CALL_TIMEOUT, call).await {
                return Some(address);
            }
        }
        None
    }
}

fn address_of(endpoint: &Endpoint) -> BrokerAddress {
    let Endpoint { address, store_host, .. } = endpoint;
    BrokerAddress { text: address.clone(), ip: store_host.ip().octets(), port: store_host.port() }
}
