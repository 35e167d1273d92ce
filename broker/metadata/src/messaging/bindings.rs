//! Bindings, indexed for routing.

mod consistent_hash;
mod headers;
mod selection;
#[cfg(test)]
mod tests;
mod topic;

use std::sync::Arc;

use broker_filter::JmsSelector;
use rpds::RedBlackTreeMapSync;
use siphasher::sip::SipHasher13;
use wire::amqp::properties::Properties;
use wire::amqp::{Exception, ReplyCode, Table, Value};
use wire::kafka::Str;

pub use self::consistent_hash::HashInput;
use self::consistent_hash::Weighted;
use self::headers::HeaderMatch;
use self::selection::Selection;
use self::topic::PatternTrie;
use super::arguments::{NO_LOCAL, PLAIN, SELECTOR, precondition_failed};
use super::exchange::{ExchangeKind, SYSTEM_DELAYS};
use super::jms;

/// The length of the longest routing key of a binding. It also bounds the depth of the trie of patterns.
const ROUTING_KEY_BYTES_MAX: usize = 255;
/// The argument that holds the selector of a binding from an `x-jms-topic` exchange.
pub(super) const JMS_SELECTOR: &str = "rjms_erlang_selector";

/// The target of a binding, by name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Destination {
    /// A queue.
    Queue(Str),
    /// An exchange.
    Exchange(Str),
}

/// A binding. Neither the order of its arguments nor the width of their integers distinguishes it from another.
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

/// The bindings of one virtual host. Clones share their contents, and a change copies only what it touches.
#[derive(Debug, Clone, Default)]
pub struct Bindings {
    by_source: Map<Str, Source>,
    by_destination: Map<Destination, Set>,
    count: usize,
}

type Map<K, V> = RedBlackTreeMapSync<K, V>;
type Set = Map<Arc<Identity>, Arc<Entry>>;

/// The canonical form of a binding, by which bindings are compared and ordered.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Identity {
    destination: Destination,
    routing_key: Str,
    arguments: Vec<u8>,
    source: Str,
}

#[derive(Debug)]
struct Entry {
    binding: Arc<Binding>,
    rule: Rule,
    selection: Option<Box<Selection>>,
}

/// The messages that a binding matches.
#[derive(Debug)]
enum Rule {
    EqualKey,
    Pattern,
    Always,
    Never,
    Headers(HeaderMatch),
    Selector(JmsSelector),
    Weighted(Weighted),
}

/// The bindings of one exchange. Each is in `all`, and in the one index that suits its rule.
#[derive(Debug, Clone, Default)]
struct Source {
    all: Set,
    by_key: Map<Str, Set>,
    by_pattern: PatternTrie,
    /// The bindings that are tested one by one.
    scanned: Set,
    /// A further index, by key, of the bindings with the argument [`PLAIN`].
    plain: Map<Str, Set>,
}

impl Binding {
    /// Checks the arguments that an exchange of this kind interprets, such as `x-match`.
    pub fn validate(&self, kind: ExchangeKind) -> Result<(), Exception> {
        if self.source == SYSTEM_DELAYS
            || matches!(&self.destination, Destination::Exchange(name) if *name == SYSTEM_DELAYS)
        {
            return Err(
                ReplyCode::AccessRefused.because(format!("exchange '{SYSTEM_DELAYS}' cannot have bindings"))
            );
        }
        self.parse(kind).map(drop)
    }

    /// Returns whether the binding has the argument [`SELECTOR`] or [`NO_LOCAL`].
    pub fn is_selective(&self) -> bool {
        [SELECTOR, NO_LOCAL].iter().any(|key| self.arguments.get(key).is_some())
    }

    fn parse(&self, kind: ExchangeKind) -> Result<(Rule, Option<Box<Selection>>), Exception> {
        let selection = self.is_selective().then(|| Selection::parse(&self.arguments).map(Box::new));
        Ok((self.rule(kind)?, selection.transpose().map_err(precondition_failed)?))
    }

    fn rule(&self, kind: ExchangeKind) -> Result<Rule, Exception> {
        let rule = match kind {
            _ if self.routing_key.len() > ROUTING_KEY_BYTES_MAX => {
                Err(format!("a routing key can have at most {ROUTING_KEY_BYTES_MAX} bytes"))
            }
            ExchangeKind::Direct => Ok(Rule::EqualKey),
            ExchangeKind::Fanout => Ok(Rule::Always),
            ExchangeKind::Topic => Ok(Rule::Pattern),
            ExchangeKind::Headers => HeaderMatch::parse(&self.arguments).map(Rule::Headers),
            ExchangeKind::ConsistentHash if self.is_selective() => {
                Err("a consistent hash exchange does not support selectors".to_owned())
            }
            ExchangeKind::ConsistentHash => Weighted::parse(self).map(Rule::Weighted),
            ExchangeKind::JmsTopic => match self.arguments.get(JMS_SELECTOR).and_then(Value::as_str) {
                Some(selector) => JmsSelector::parse(selector)
                    .map(Rule::Selector)
                    .map_err(|error| format!("cannot parse selector {error}")),
                None => Ok(Rule::Never),
            },
        };
        rule.map_err(precondition_failed)
    }

    /// Returns the encoded arguments in a form that is the same for all equivalent bindings.
    pub fn canonical_arguments(&self) -> Vec<u8> {
        let mut arguments = self.arguments.clone();
        arguments.0.sort_by(|(left, _), (right, _)| left.cmp(right));
        for (_, value) in &mut arguments.0 {
            if let Some(integer) = value.as_integer() {
                *value = Value::Long(integer);
            }
        }
        arguments.to_bytes()
    }

    /// Returns the text by which AMQP 1.0 names bindings that differ only in their arguments. It is empty if there
    /// are none.
    pub fn arguments_hash(&self) -> String {
        if self.arguments.0.is_empty() {
            return String::new();
        }
        format!("{:016x}", SipHasher13::new().hash(&self.canonical_arguments()))
    }

    fn identity(&self) -> Identity {
        Identity {
            destination: self.destination.clone(),
            routing_key: self.routing_key.clone(),
            arguments: self.canonical_arguments(),
            source: self.source.clone(),
        }
    }
}

impl Bindings {
    /// Adds a binding whose source has this kind, unless it exists. An invalid one matches nothing.
    pub fn insert(&mut self, kind: ExchangeKind, binding: Arc<Binding>) {
        let identity = Arc::new(binding.identity());
        if self.entry(&identity).is_none() {
            let (rule, selection) = binding.parse(kind).unwrap_or((Rule::Never, None));
            let entry = Arc::new(Entry { binding, rule, selection });
            self.edit_sets(&entry, &|set| set.insert_mut(Arc::clone(&identity), Arc::clone(&entry)));
            self.count += 1;
        }
    }

    /// Removes a binding, if it exists.
    pub fn remove(&mut self, binding: &Binding) {
        let identity = binding.identity();
        if let Some(entry) = self.entry(&identity).cloned() {
            self.edit_sets(&entry, &|set| {
                assert!(set.remove_mut(&identity), "a binding is in all its indexes");
            });
            self.count -= 1;
        }
    }

    /// Returns whether the binding exists.
    pub fn contains(&self, binding: &Binding) -> bool {
        self.entry(&binding.identity()).is_some()
    }

    /// Returns the number of bindings.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns all bindings, ordered by source.
    pub fn all(&self) -> impl Iterator<Item = &Arc<Binding>> {
        self.by_source.values().flat_map(|source| members(&source.all))
    }

    /// Returns the bindings whose source is this exchange.
    pub fn with_source<'a>(&'a self, exchange: &str) -> impl Iterator<Item = &'a Arc<Binding>> + use<'a> {
        self.by_source.get(exchange).into_iter().flat_map(|source| members(&source.all))
    }

    /// Returns whether a binding of an exchange has exactly this key, and the argument [`PLAIN`].
    pub fn has_plain(&self, exchange: &str, key: &str) -> bool {
        self.by_source.get(exchange).is_some_and(|source| source.plain.contains_key(key))
    }

    /// Returns the bindings to a destination.
    pub fn with_destination<'a>(
        &'a self,
        destination: &Destination,
    ) -> impl Iterator<Item = &'a Arc<Binding>> + use<'a> {
        self.by_destination.get(destination).into_iter().flat_map(members)
    }

    /// Calls `found` for each binding of an exchange that matches a routing key and the properties of a message.
    ///
    /// Returns whether it has evaluated a [selective](Binding::is_selective) binding. Another message with the same
    /// key can then have other destinations.
    pub fn route<'a>(
        &'a self,
        exchange: &str,
        routing_key: &str,
        properties: &Properties<'_>,
        found: &mut dyn FnMut(&'a Destination),
    ) -> bool {
        let Some(source) = self.by_source.get(exchange) else { return false };
        let (headers, mut is_selective) = (properties.headers.unwrap_or_default(), false);
        let mut visit = |set: &'a Set| {
            // Creating an iterator allocates.
            if !set.is_empty() {
                for entry in set.values().filter(|entry| entry.rule.accepts(headers)) {
                    is_selective |= entry.selection.is_some();
                    if entry.selection.as_ref().is_none_or(|selection| selection.accepts(properties)) {
                        found(&entry.binding.destination);
                    }
                }
            }
        };
        if let Some(set) = source.by_key.get(routing_key) {
            visit(set);
        }
        if let Some(queue) = jms::temporary_topic_queue(exchange, routing_key) {
            source.by_pattern.find_with_prefix(queue, routing_key, &mut visit);
        } else {
            source.by_pattern.find(routing_key, &mut visit);
        }
        visit(&source.scanned);
        is_selective
    }

    /// Chooses the destination of a consistent hash exchange among several sets of bindings, for the result of
    /// [`HashInput::hash`]. This takes time in proportion to the bindings of the exchange.
    pub fn choose<'a>(
        sets: impl Iterator<Item = &'a Self>,
        exchange: &str,
        hash: u64,
    ) -> Option<&'a Destination> {
        let entries =
            sets.filter_map(|set| set.by_source.get(exchange)).flat_map(|source| source.scanned.values());
        let scored = entries.filter_map(|entry| match &entry.rule {
            Rule::Weighted(weighted) => Some((weighted.score(hash), &entry.binding.destination)),
            _ => None,
        });
        scored.max_by(|left, right| left.0.total_cmp(&right.0)).map(|(_, destination)| destination)
    }

    fn entry(&self, identity: &Identity) -> Option<&Arc<Entry>> {
        self.by_source.get(&identity.source)?.all.get(identity)
    }

    /// Applies `edit` to every set to which an entry belongs.
    fn edit_sets(&mut self, entry: &Entry, edit: &dyn Fn(&mut Set)) {
        let Binding { source, destination, routing_key, arguments } = &*entry.binding;
        edit_value(&mut self.by_destination, destination, Set::is_empty, edit);
        let edit_source = |source: &mut Source| {
            edit(&mut source.all);
            if arguments.get(PLAIN).is_some() {
                edit_value(&mut source.plain, routing_key, Set::is_empty, edit);
            }
            match entry.rule {
                Rule::EqualKey => edit_value(&mut source.by_key, routing_key, Set::is_empty, edit),
                Rule::Pattern => source.by_pattern.edit(routing_key, edit),
                Rule::Always | Rule::Never | Rule::Headers(_) | Rule::Selector(_) | Rule::Weighted(_) => {
                    edit(&mut source.scanned);
                }
            }
        };
        edit_value(&mut self.by_source, source, |source| source.all.is_empty(), edit_source);
    }
}

impl Rule {
    /// Returns whether a message that the index has selected by its routing key also has suitable headers.
    fn accepts(&self, headers: &[u8]) -> bool {
        match self {
            Self::EqualKey | Self::Pattern | Self::Always => true,
            Self::Never | Self::Weighted(_) => false,
            Self::Headers(rule) => rule.matches(headers),
            Self::Selector(selector) => selector.matches(headers),
        }
    }
}

fn members(set: &Set) -> impl Iterator<Item = &Arc<Binding>> {
    set.values().map(|entry| &entry.binding)
}

/// Edits a value of a map in which empty values are absent.
fn edit_value<K: Ord + Clone, V: Clone + Default>(
    map: &mut Map<K, V>,
    key: &K,
    is_empty: fn(&V) -> bool,
    edit: impl FnOnce(&mut V),
) {
    if !map.contains_key(key) {
        map.insert_mut(key.clone(), V::default());
    }
    if let Some(value) = map.get_mut(key) {
        edit(value);
        if is_empty(value) {
            map.remove_mut(key);
        }
    }
}
