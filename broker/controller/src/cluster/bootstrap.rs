//! Bootstraps a new cluster or joins an existing one.
//!
//! A cluster is created when every node in the seed list reports an empty data directory, or all but one that
//! has run standalone. Each node probes every entry, including itself, and derives the same
//! [`ClusterBootstrap`] from the responses. No coordinator is needed, and a late node copies the result from
//! a peer.
//!
//! A node that finds an existing cluster sends join requests until it is registered. It never takes over a
//! registration that is bound to another disk, because that disk is usually just not mounted.

use std::cell::Cell;
use std::io;
use std::time::Duration;

use broker_config::cluster::ClusterConfig;
use broker_config::ids::NodeId;
use broker_metadata::records::local::{ClusterBootstrap, DiskInfo, InitialNode};
use broker_metadata::records::registration::{NodeJoinRequest, Registrations};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use sha2::{Digest as _, Sha256};
use tracing::{info, warn};
use wire::kafka::Uuid;

use super::discovery::DialTarget;
use super::handshake::{DataDirOrigin, Identity, LocalNode, Purpose};
use crate::limits::{DIAL_BACKOFF, JOIN_WARNING_DELAY, LOOKUP_INTERVAL};

type ProbeResults = [Result<Identity, String>];

/// The outcome of one round of probes.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Registered(Registrations, ClusterBootstrap),
    /// Send a join request as this position in the seed list. The string says what the node is waiting for.
    Join(usize, String),
    Wait(String),
    Fatal(String),
}

/// Returns the cluster that this node belongs to, bootstrapping or joining it if necessary. Fails if the node
/// can never be a member.
pub(super) async fn bootstrap_or_join(
    local: &LocalNode,
) -> Result<(Registrations, ClusterBootstrap), String> {
    let (started, mut purpose) = (reactor::now(), Purpose::Probe);
    let origin = local.identity.borrow().origin.clone();
    if let DataDirOrigin::Member(registrations, bootstrap) = origin {
        return Ok((registrations, bootstrap));
    }
    let seeds = &local.config.nodes;
    let timeouts = vec![Cell::new(local.config.timeouts.connection_setup); seeds.len()];
    loop {
        let probes =
            seeds.iter().zip(&timeouts).map(|(entry, timeout)| probe(local, entry, purpose, timeout));
        let probes = join_all(probes).await;
        let outcome = evaluate(&local.identity.borrow(), &local.config, &probes);
        let reason;
        (purpose, reason) = match outcome {
            Outcome::Registered(registrations, bootstrap) => {
                let (cluster, nodes) = (&bootstrap.cluster_id, registrations.nodes.len());
                if registrations.version == 0 {
                    info!(cluster, nodes, "cluster bootstrapped");
                } else {
                    info!(cluster, nodes, "cluster joined");
                }
                local.identity.borrow_mut().origin =
                    DataDirOrigin::Member(registrations.clone(), bootstrap.clone());
                return Ok((registrations, bootstrap));
            }
            Outcome::Fatal(reason) => return Err(reason),
            Outcome::Join(position, reason) => (
                Purpose::Join { position: position as u32, replaces_disk: local.config.replace_lost_disk },
                reason,
            ),
            Outcome::Wait(reason) => (Purpose::Probe, reason),
        };
        if started.elapsed() >= JOIN_WARNING_DELAY && local.should_log("bootstrap") {
            warn!(%reason, "this node has not joined a cluster yet");
        }
        reactor::sleep(DIAL_BACKOFF).await;
    }
}

/// Connects to all known addresses of `entry` in parallel, and returns the identity of the first that responds.
async fn probe(
    local: &LocalNode,
    entry: &str,
    purpose: Purpose,
    handshake_timeout: &Cell<Duration>,
) -> Result<Identity, String> {
    local.resolver.refresh(entry, LOOKUP_INTERVAL);
    let connect = async |address| {
        let target = DialTarget { entry: entry.to_owned(), address, listener: local.config.listener };
        local.connect(&target, purpose, handshake_timeout).await
    };
    let mut attempts: FuturesUnordered<_> =
        local.resolver.addresses(entry).into_iter().map(connect).collect();
    let mut errors = Vec::new();
    while let Some(attempt) = attempts.next().await {
        match attempt {
            Ok((_, other)) => return Ok(other),
            Err(error) => errors.push(error),
        }
    }
    // A rejection by the peer explains more than the failure of one of its other addresses.
    let error = errors.iter().max_by_key(|error| error.kind() == io::ErrorKind::PermissionDenied);
    let reason = error.map(ToString::to_string).or_else(|| local.resolver.error(entry));
    Err(reason.unwrap_or_else(|| "its name is being resolved".to_owned()))
}

/// Decides the next step. `probes` is in the order of the seed list.
fn evaluate(local: &Identity, config: &ClusterConfig, probes: &ProbeResults) -> Outcome {
    let responders =
        || local.seeds.iter().zip(probes).filter_map(|(entry, probe)| Some((entry, probe.as_ref().ok()?)));
    let mut clusters = responders()
        .filter(|(_, other)| other.incarnation != local.incarnation)
        .filter_map(|(entry, other)| Some((entry.as_str(), other.origin.cluster_id()?)));
    let first = local
        .origin
        .cluster_id()
        .or(config.id.as_deref())
        .map(|id| ("this node", id))
        .or_else(|| clusters.clone().next());
    // A copy of a standalone node's data directory has the same cluster id but is not part of its cluster.
    let is_other_cluster =
        |id: &str| first.is_some_and(|(_, first)| first != id) || local.origin.cluster_id().is_some();
    if let Some(((one, first), (other, second))) = first.zip(clusters.find(|(_, id)| is_other_cluster(id))) {
        let (first, second) = (first.escape_debug(), second.escape_debug());
        return Outcome::Wait(format!(
            "found two clusters: {one} belongs to {first} and {other} to {second}; only nodes with an \
             empty data directory can join a cluster"
        ));
    }
    let members = responders().filter_map(|(_, other)| {
        if let DataDirOrigin::Member(registrations, bootstrap) = &other.origin {
            Some((registrations, bootstrap))
        } else {
            None
        }
    });
    let valid =
        members.filter(|(registrations, bootstrap)| registrations.is_valid() && bootstrap.voters().is_some());
    match valid.max_by_key(|(registrations, _)| registrations.version) {
        Some((registrations, bootstrap)) if registrations.by_disk(local.disk.id).is_some() => {
            Outcome::Registered(registrations.clone(), bootstrap.clone())
        }
        Some((registrations, _)) => plan_join(local, config, registrations, probes),
        None => plan_bootstrap(local, config, probes),
    }
}

/// Plans a join request to an existing cluster.
fn plan_join(
    local: &Identity,
    config: &ClusterConfig,
    registrations: &Registrations,
    probes: &ProbeResults,
) -> Outcome {
    let Some(position) = probes
        .iter()
        .position(|probe| probe.as_ref().is_ok_and(|other| other.incarnation == local.incarnation))
    else {
        return Outcome::Wait(not_listed_message(local));
    };
    let request = NodeJoinRequest {
        disk: local.disk.id,
        node: local.node,
        address: local.seeds[position].clone(),
        replaces_disk: config.replace_lost_disk,
        is_vote_only: local.capabilities.is_vote_only,
    };
    let reason = match registrations.resolve_join(&request) {
        Ok(registration) if registration.disk.is_some() && config.replace_lost_disk => {
            format!(
                "the disk of node {0} has not been declared lost yet; run `corelane cluster replace \
                 {0}` to see why",
                registration.node
            )
        }
        Ok(registration) if registration.disk.is_some() => registration.conflict_message(),
        Ok(_) => "waiting for a majority of the voters to admit this node".to_owned(),
        Err(reason) => reason,
    };
    Outcome::Join(position, reason)
}

fn not_listed_message(local: &Identity) -> String {
    format!(
        "this node is not in cluster={}: the list must name every node by the address of its listener",
        local.seeds.join(",")
    )
}

/// Plans the bootstrap of a new cluster when no listed node belongs to one.
fn plan_bootstrap(local: &Identity, config: &ClusterConfig, probes: &ProbeResults) -> Outcome {
    let responders =
        || local.seeds.iter().zip(probes).filter_map(|(entry, probe)| Some((entry, probe.as_ref().ok()?)));
    if let Some((entry, other)) = responders().find(|(_, other)| other.seeds != local.seeds) {
        return Outcome::Wait(format!(
            "the cluster lists differ: {entry} has {:?}, this node has {:?}",
            other.seeds, local.seeds
        ));
    }
    let missing = local
        .seeds
        .iter()
        .zip(probes)
        .filter_map(|(entry, probe)| Some(format!("{entry} ({})", probe.as_ref().err()?)));
    let missing: Vec<String> = missing.collect();
    if !missing.is_empty() {
        return Outcome::Wait(format!("waiting for {}", missing.join(", ")));
    }
    if responders().all(|(_, other)| other.incarnation != local.incarnation) {
        return Outcome::Fatal(not_listed_message(local));
    }
    let registered = |bootstrap: ClusterBootstrap| Outcome::Registered(bootstrap.registrations(), bootstrap);
    if let DataDirOrigin::Standalone { cluster_id, node } = &local.origin {
        return registered(ClusterBootstrap {
            cluster_id: cluster_id.clone(),
            initial_nodes: vec![InitialNode { node: *node, disk: local.disk }],
        });
    }
    if let Some((entry, _)) = responders().find(|(_, other)| other.origin.cluster_id().is_some()) {
        return Outcome::Wait(format!("waiting for {entry}, which has data, to bootstrap the cluster"));
    }
    if let Some(id) = &config.id {
        return Outcome::Wait(format!(
            "no listed node belongs to cluster.id={id}; check that their disks are mounted"
        ));
    }
    let node = |(position, (_, other)): (usize, (&String, &Identity))| {
        other.node.unwrap_or(NodeId(position as i32 + 1))
    };
    let all: Vec<(NodeId, (&String, &Identity))> =
        responders().enumerate().map(|responder| (node(responder), responder.1)).collect();
    for (index, (node, (entry, identity))) in all.iter().enumerate() {
        if let Some((_, (other, _))) =
            all[..index].iter().find(|(_, (_, other))| other.disk.id == identity.disk.id)
        {
            return Outcome::Wait(format!(
                "{other} and {entry} are the same node, or have copies of the same data directory"
            ));
        }
        if let Some((_, (other, _))) = all[..index].iter().find(|(other, _)| other == node) {
            return Outcome::Wait(format!(
                "{other} and {entry} would both be node {node}: set node.id on all nodes or on none"
            ));
        }
    }
    registered(derive_bootstrap(all.iter().map(|(node, (_, other))| (*node, *other))))
}

fn derive_bootstrap<'a>(all: impl Iterator<Item = (NodeId, &'a Identity)>) -> ClusterBootstrap {
    let initial = |(node, Identity { disk, capabilities, .. }): (NodeId, &Identity)| InitialNode {
        node,
        disk: DiskInfo { shards: if capabilities.is_vote_only { 0 } else { disk.shards }, ..*disk },
    };
    let mut initial_nodes: Vec<InitialNode> = all.map(initial).collect();
    initial_nodes.sort_by_key(|initial| initial.node);
    ClusterBootstrap { cluster_id: cluster_id(&initial_nodes), initial_nodes }
}

/// Derives the cluster id from the random disk ids. As in Kafka, its text form never starts with a dash.
fn cluster_id(initial_nodes: &[InitialNode]) -> String {
    let hash = initial_nodes
        .iter()
        .fold(Sha256::new(), |hash, initial| hash.chain_update(initial.disk.id.to_le_bytes()))
        .finalize();
    let mut id = [0; 16];
    id.copy_from_slice(&hash[..16]);
    id[0] &= 0x7f;
    Uuid(id).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::handshake::Capabilities;
    use broker_config::BrokerConfig;
    use broker_config::cluster_timeouts::ClusterTimeouts;
    use broker_config::security_transition::SecurityTransition;
    use broker_metadata::version::{NEWEST, NodeRoles};

    fn empty_node(disk: u64) -> Identity {
        let list = ["a:1", "b:1", "c:1"].map(str::to_owned).to_vec();
        let capabilities = Capabilities { version: NEWEST, ..Capabilities::default() };
        Identity {
            disk: DiskInfo { id: disk, shards: 1 },
            incarnation: disk + 100,
            node: None,
            seeds: list,
            origin: DataDirOrigin::Empty,
            capabilities,
        }
    }

    fn reason_of(outcome: Outcome) -> String {
        match outcome {
            Outcome::Wait(reason) | Outcome::Fatal(reason) | Outcome::Join(_, reason) => reason,
            Outcome::Registered(_, bootstrap) => panic!("{bootstrap:?}"),
        }
    }

    fn config(id: Option<&str>) -> ClusterConfig {
        let (list, listener, id) =
            (Vec::new(), broker_config::listener::ListenerId::FIRST, id.map(str::to_owned));
        ClusterConfig {
            nodes: list,
            listener,
            secret: None,
            transition: SecurityTransition::default(),
            protection: broker_config::cluster::Protection::Unspecified,
            id,
            replace_lost_disk: false,
            voters: 3,
            repair_delay: DIAL_BACKOFF,
            timeouts: ClusterTimeouts::new(&BrokerConfig::defaults().unwrap().server),
            version: NEWEST,
            upgrade_delay: DIAL_BACKOFF,
            traits: NodeRoles::default(),
        }
    }

    fn evaluate(local: &Identity, probes: &ProbeResults) -> Outcome {
        super::evaluate(local, &config(None), probes)
    }

    #[test]
    fn standalone_node_bootstraps_only_with_empty_nodes() {
        let standalone = |disk, id: &str| Identity {
            origin: DataDirOrigin::Standalone { cluster_id: id.to_owned(), node: NodeId(4) },
            ..empty_node(disk)
        };
        let all = [Ok(empty_node(1)), Ok(standalone(2, "x")), Ok(empty_node(3))];
        let Outcome::Registered(registrations, bootstrap) = evaluate(&standalone(2, "x"), &all) else {
            panic!("not bootstrapped")
        };
        assert_eq!(
            (bootstrap.cluster_id.as_str(), registrations.nodes.len(), registrations.nodes[0].node),
            ("x", 1, NodeId(4))
        );
        assert!(reason_of(evaluate(&empty_node(1), &all)).contains("b:1, which has data"));
        for id in ["x", "y"] {
            assert!(
                reason_of(evaluate(
                    &standalone(2, "x"),
                    &[Ok(standalone(1, id)), Ok(standalone(2, "x")), Ok(empty_node(3))]
                ))
                .contains("two clusters")
            );
        }
        assert!(
            reason_of(super::evaluate(&empty_node(1), &config(Some("y")), &all))
                .contains("this node belongs to y and b:1 to x")
        );
        assert!(
            reason_of(super::evaluate(
                &empty_node(1),
                &config(Some("y")),
                &[1, 2, 3].map(|disk| Ok(empty_node(disk)))
            ))
            .contains("mounted")
        );
    }

    #[test]
    fn nodes_agree_on_bootstrap_and_late_node_adopts_it_unless_its_disk_changed() {
        let all = [7, 5, 6].map(|disk| Ok(empty_node(disk)));
        let Outcome::Registered(registrations, bootstrap) = evaluate(&empty_node(5), &all) else {
            panic!("not bootstrapped")
        };
        assert_eq!(
            bootstrap.members().map(|member| (member.node.0, member.disk)).collect::<Vec<_>>(),
            [(1, 7), (2, 5), (3, 6)]
        );
        assert_eq!(
            evaluate(&empty_node(6), &all),
            Outcome::Registered(registrations.clone(), bootstrap.clone())
        );
        let mut later = [
            Ok(Identity {
                origin: DataDirOrigin::Member(registrations.clone(), bootstrap.clone()),
                ..empty_node(7)
            }),
            Err("refused".to_owned()),
            Ok(empty_node(6)),
        ];
        assert_eq!(evaluate(&empty_node(6), &later), Outcome::Registered(registrations, bootstrap));
        later[2] = Ok(empty_node(9));
        assert!(reason_of(evaluate(&empty_node(9), &later)).contains("mount the disk"));
    }

    #[test]
    fn mismatched_nodes_do_not_bootstrap() {
        let with = |third: Result<Identity, String>| {
            reason_of(evaluate(&empty_node(1), &[Ok(empty_node(1)), Ok(empty_node(2)), third]))
        };
        assert_eq!(with(Err("refused".to_owned())), "waiting for c:1 (refused)");
        assert!(
            with(Ok(Identity { seeds: Vec::new(), ..empty_node(3) })).contains("the cluster lists differ")
        );
        assert!(with(Ok(empty_node(2))).contains("b:1 and c:1 are the same node"));
        assert!(
            with(Ok(Identity { node: Some(NodeId(1)), ..empty_node(3) })).contains("would both be node 1")
        );
        assert!(matches!(
            evaluate(&empty_node(4), &[1, 2, 3].map(|disk| Ok(empty_node(disk)))),
            Outcome::Fatal(_)
        ));
    }
}
