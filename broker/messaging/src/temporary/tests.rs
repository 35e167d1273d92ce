//! Runs the tables of three nodes over a network that loses, repeats and delays calls.

use std::collections::BTreeSet;

use broker_config::ids::{NodeId, ShardId};
use broker_metadata::messaging::bindings::{Binding, Destination};
use broker_metadata::messaging::exchange::ExchangeKind;
use broker_metadata::messaging::queue::QueueDefinition;
use broker_metadata::messaging::vhost::Definitions;
use fastrand::Rng;
use wire::amqp::Table;
use wire::kafka::Uuid;

use super::item::Item;
use super::merge::Merged;
use super::table::{Acknowledgement, Call, FullTable, Process, Tables, Update};
use crate::limits::TEMPORARY_UPDATE_BYTES_MAX;
use crate::message::tests::queue;

const NODES: usize = 3;

enum Packet {
    Fetch(Process),
    Update(Update),
    Table(FullTable),
    Acknowledgement(Acknowledgement),
}

struct Node {
    tables: Tables,
    merged: Merged,
    /// The number of the call to each node whose response is still wanted.
    calls: [Option<u32>; NODES],
    /// The claims that wait for the confirmation of a version.
    claims: Vec<(u64, QueueDefinition)>,
    /// The queues whose declaration has succeeded, and that were not deleted.
    declared: Vec<QueueDefinition>,
}

struct Cluster {
    nodes: Vec<Node>,
    /// The sender, the receiver and the number of a call, with its request or response.
    network: Vec<(usize, usize, u32, Packet)>,
    definitions: Definitions,
    rng: Rng,
    counter: u32,
    lost_claims: u32,
}

impl Node {
    fn new(index: usize, incarnation: u32) -> Self {
        let tables = Tables::new(Process { node: index as i32, incarnation: incarnation.into() });
        Self { tables, merged: Merged::default(), calls: [None; NODES], claims: vec![], declared: vec![] }
    }

    /// Returns the queues and bindings that this node routes to.
    fn snapshot(&self) -> BTreeSet<String> {
        let queues = &self.merged.queues;
        let bindings = queues.bindings("/").into_iter().flat_map(|it| it.all().cloned().collect::<Vec<_>>());
        let bindings = bindings.map(|binding| format!("{:?} {}", binding.destination, binding.routing_key));
        queues.queues("/").map(|queue| format!("{} {}", queue.name, queue.id)).chain(bindings).collect()
    }
}

impl Cluster {
    fn new(seed: u64) -> Self {
        let nodes = (0..NODES).map(|index| Node::new(index, 0)).collect();
        let (definitions, rng) = (Definitions::default(), Rng::with_seed(seed));
        let mut cluster = Self { nodes, network: Vec::new(), definitions, rng, counter: 0, lost_claims: 0 };
        cluster.connect_all();
        cluster
    }

    fn next_number(&mut self) -> u32 {
        self.counter += 1;
        self.counter
    }

    fn peers_of(&self, index: usize, except: usize) -> Vec<Process> {
        (0..NODES)
            .filter(|peer| ![index, except].contains(peer))
            .map(|it| self.nodes[it].tables.local())
            .collect()
    }

    fn connect_all(&mut self) {
        for index in 0..NODES {
            let peers = self.peers_of(index, index);
            self.nodes[index].tables.set_peers(&peers);
        }
    }

    /// Fences a node, which then returns as the same process or as a new one.
    fn fence(&mut self, fenced: usize) {
        for index in (0..NODES).filter(|index| *index != fenced) {
            let peers = self.peers_of(index, fenced);
            self.nodes[index].tables.set_peers(&peers);
            self.nodes[index].calls[fenced] = None;
        }
        if self.rng.bool() {
            self.nodes[fenced] = Node::new(fenced, self.next_number());
        }
        let node = &mut self.nodes[fenced];
        node.tables.clear();
        (node.calls, node.claims, node.declared) = ([None; NODES], vec![], vec![]);
        self.connect_all();
    }

    fn change(&mut self, index: usize) {
        let id = Uuid(u128::from(self.next_number()).to_be_bytes());
        let (node, rng) = (&mut self.nodes[index], &mut self.rng);
        let mut new = QueueDefinition { id, ..queue(&format!("q{}", rng.u8(..6))) };
        if rng.u8(..8) == 0 {
            // Two of these overflow the pending changes.
            new.arguments.set("padding", &*"x".repeat(TEMPORARY_UPDATE_BYTES_MAX / 2));
        }
        if node.merged.queues.queue("/", &new.name).is_none() && node.tables.is_complete() {
            node.tables.insert(Item::queue(&new, ShardId(0), None));
            node.claims.push((node.tables.version(), new));
        } else if let Some(chosen) = rng.choice(0..node.declared.len()) {
            let queue = &node.declared[chosen];
            let binding = Binding {
                source: "events".into(),
                destination: Destination::Queue(queue.name.clone()),
                routing_key: rng.u8(..3).to_string().into(),
                arguments: Table::default(),
            };
            let binding = Item::binding(queue, binding, ExchangeKind::Direct);
            match rng.u8(..4) {
                0 => drop(node.tables.remove_queue(node.declared.swap_remove(chosen).id.0)),
                1 => node.tables.remove(&binding),
                _ => node.tables.insert(binding),
            }
        }
    }

    /// Starts the call that is due, and gives up on the previous one.
    fn call(&mut self, from: usize, to: usize) {
        let (number, tables) = (self.next_number(), &self.nodes[from].tables);
        let packet = match tables.next_call(self.nodes[to].tables.local()) {
            Some(Call::Fetch) => Packet::Fetch(tables.local()),
            Some(Call::Update(update)) => Packet::Update(update),
            None => return,
        };
        self.nodes[from].calls[to] = Some(number);
        self.network.push((from, to, number, packet));
    }

    fn deliver(&mut self, position: usize, repeats: bool) {
        let (from, to, number, packet) = self.network.remove(position);
        if let (Packet::Update(update), true) = (&packet, repeats) {
            self.network.push((from, to, number, Packet::Update(update.clone())));
        }
        let Node { tables, calls, .. } = &mut self.nodes[to];
        let mut response = None;
        match packet {
            Packet::Fetch(process) => response = tables.serve_fetch(process).map(Packet::Table),
            Packet::Update(update) => response = tables.serve_update(update).map(Packet::Acknowledgement),
            _ if calls[from].take_if(|wanted| *wanted == number).is_none() => {}
            Packet::Table(table) => _ = tables.receive_table(table),
            Packet::Acknowledgement(it) => _ = tables.receive_acknowledgement(it),
        }
        self.network.extend(response.map(|response| (to, from, number, response)));
    }

    /// Does what the registry does after each event, and checks that no successful declaration is ever displaced.
    fn merge_and_check(&mut self) {
        for (index, node) in self.nodes.iter_mut().enumerate() {
            while let Some((owner, change)) = node.tables.next_change() {
                for (loser, queue) in node.merged.apply(owner, change, &self.definitions) {
                    if loser == NodeId(index as i32) {
                        node.tables.remove_queue(queue);
                    }
                }
            }
        }
        for index in 0..NODES {
            let Node { tables, claims, .. } = &mut self.nodes[index];
            let confirmed: Vec<_> =
                claims.extract_if(.., |(version, _)| tables.is_confirmed(*version)).collect();
            for (_, queue) in confirmed {
                if self.nodes[index].tables.has_queue(queue.id.0) {
                    self.nodes[index].declared.push(queue);
                } else {
                    self.lost_claims += 1;
                }
            }
        }
        for (owner, queue) in
            self.nodes.iter().flat_map(|node| node.declared.iter().map(move |it| (node, it)))
        {
            assert!(owner.tables.has_queue(queue.id.0), "{} was displaced", queue.name);
            for node in self.nodes.iter().filter(|node| node.tables.is_complete()) {
                // A node may still have the winner of an earlier round, which hides the queue until its deletion arrives.
                assert!(node.merged.queues.queue("/", &queue.name).is_some(), "{} is unknown", queue.name);
            }
        }
    }

    fn step(&mut self) {
        let (node, other) = (self.rng.usize(..NODES), self.rng.usize(..NODES));
        match (self.rng.u16(..400), self.rng.choice(0..self.network.len())) {
            (0, _) => self.fence(node),
            (1..50, _) => self.change(node),
            (50..60, _) => self.call(node, other),
            (60..200, _) if self.nodes[node].calls[other].is_none() => self.call(node, other),
            (200..210, Some(position)) => {
                let (from, to, ..) = self.network.remove(position);
                (self.nodes[from].calls[to], self.nodes[to].calls[from]) = (None, None);
            }
            (choice @ 210.., Some(position)) => self.deliver(position, choice < 240),
            _ => {}
        }
        self.merge_and_check();
    }

    fn settle(&mut self) {
        for round in 0..5 * NODES * NODES {
            self.call(round % NODES, round / NODES % NODES);
            while !self.network.is_empty() {
                self.deliver(0, false);
                self.merge_and_check();
            }
        }
    }
}

#[test]
fn nodes_agree_on_one_queue_per_name_despite_lost_repeated_and_late_calls() {
    let (mut declared, mut lost_claims) = (0, 0);
    for seed in 0..100 {
        println!("seed {seed}");
        let mut cluster = Cluster::new(seed);
        for _ in 0..1_500 {
            cluster.step();
        }
        cluster.settle();
        let owned: usize = cluster.nodes.iter().map(|node| node.tables.own().len()).sum();
        for node in &cluster.nodes {
            assert!(node.claims.is_empty() && node.tables.is_confirmed(node.tables.version()));
            assert_eq!(node.snapshot(), cluster.nodes[0].snapshot());
            assert_eq!(node.snapshot().len(), owned);
            assert_eq!(node.tables.usage().queues, node.declared.len());
            declared += node.declared.len();
        }
        lost_claims += cluster.lost_claims;
    }
    assert!(declared > 100 && lost_claims > 100, "{declared} declared, {lost_claims} lost");
}
