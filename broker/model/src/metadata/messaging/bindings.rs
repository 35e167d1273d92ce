//! Bindings, indexed for routing.

use std::sync::Arc;

use wire::amqp::{Exception, Table};
use wire::kafka::Str;

use super::exchange::ExchangeKind;

/// The target of a binding, by name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Destination {
    /// A queue.
    Queue(Str),
    /// An exchange.
    Exchange(Str),
}

/// A binding. The order of its arguments does not distinguish it from another.
#[derive(Debug, Clone, PartialEq)]
pub struct Binding {
    /// The name of the exchange whose messages it matches.
    pub source: Str,
    /// Where those messages go.
    pub destination: Destination,
    /// The routing key or pattern.
    pub routing_key: Str,
    /// The arguments.
    pub arguments: Table,
}

impl Binding {
    /// Checks the arguments that an exchange of this kind interprets, such as `x-match`.
    pub fn validate(&self, _kind: ExchangeKind) -> Result<(), Exception> {
        todo!()
    }
}

/// The bindings of one virtual host. Clones share their contents, and a change copies only what it touches.
#[derive(Debug, Clone, Default)]
pub struct Bindings {}

impl Bindings {
    /// Adds a binding whose source has this kind, unless it exists. An invalid one matches nothing.
    pub fn insert(&mut self, _kind: ExchangeKind, _binding: Arc<Binding>) {
        todo!()
    }

    /// Removes a binding, if it exists.
    pub fn remove(&mut self, _binding: &Binding) {
        todo!()
    }

    /// Returns whether the binding exists.
    pub fn contains(&self, _binding: &Binding) -> bool {
        todo!()
    }

    /// Returns the number of bindings.
    pub fn count(&self) -> usize {
        todo!()
    }

    /// Returns all bindings, ordered by source.
    pub fn all(&self) -> impl Iterator<Item = &Arc<Binding>> {
        std::iter::empty()
    }

    /// Returns the bindings whose source is this exchange.
    pub fn with_source(&self, _exchange: &str) -> impl Iterator<Item = &Arc<Binding>> {
        std::iter::empty()
    }

    /// Returns the bindings to a destination.
    pub fn with_destination(&self, _destination: &Destination) -> impl Iterator<Item = &Arc<Binding>> {
        std::iter::empty()
    }

    /// Calls `found` for each binding of an exchange that matches a routing key and an encoded table of headers.
    pub fn route<'a>(
        &'a self,
        _exchange: &str,
        _routing_key: &str,
        _headers: &[u8],
        _found: &mut dyn FnMut(&'a Destination),
    ) {
        todo!()
    }
}
