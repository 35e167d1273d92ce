//! How a node comes to be of a cluster. One is born when every node of the list is new, and says so, or all but one that has been alone.
//!
//! Each asks all, itself too, and comes to the same [`Founding`] by their answers; so nobody has to lead, and who is late takes it from one who has
//! it. Who finds a cluster knocks there until it has a seat. It gets none that another disk has: more often than not that is only not mounted.

use futures_util::future::join_all;
use sha2::{Digest as _, Sha256};
use tracing::{info, warn};
use wire::kafka::Uuid;

use super::handshake::{Identity, Own, Past, Purpose};
use crate::config::cluster::ClusterConfig;
use crate::ids::NodeId;
use crate::limits::{DIAL_PAUSE, HANDSHAKE_WITHIN};
use crate::metadata::records::member::{Disk, Founder, Founding};
use crate::metadata::records::seat::{Knock, Seats};
use crate::metadata::version::WITH_TRAITS;

type Answers = [Result<Identity, String>];

/// What comes of the answers of one round.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Seated(Seats, Founding),
    /// It is at this place of the list, and waits for this.
    Knock(usize, String),
    Wait(String),
    Never(String),
}

/// The cluster that this node is of, or why there can be none.
pub(super) async fn found(own: &Own) -> Result<(Seats, Founding), String> {
    let (began, mut purpose) = (reactor::now(), Purpose::Ask);
    let past = own.identity.borrow().past.clone();
    if let Some((wanted, id)) =
        own.config.id.as_deref().zip(past.cluster_id()).filter(|(wanted, id)| wanted != id)
    {
        return Err(format!("cluster.id={wanted}, but the data folder is of cluster {id}"));
    }
    if let Past::Member(seats, founding) = past {
        return Ok((seats, founding));
    }
    loop {
        let ask = async |entry: &String| {
            own.call(entry, purpose).await.map(|(_, other)| other).map_err(|error| error.to_string())
        };
        let answers = join_all(own.config.list.iter().map(ask)).await;
        let outcome = judge(&own.identity.borrow(), &own.config, &answers);
        let reason;
        (purpose, reason) = match outcome {
            Outcome::Seated(seats, founding) => {
                let (cluster, nodes) = (&founding.cluster_id, seats.all.len());
                if seats.version == 0 {
                    info!(cluster, nodes, "cluster founded");
                } else {
                    info!(cluster, nodes, "cluster joined");
                }
                own.identity.borrow_mut().past = Past::Member(seats.clone(), founding.clone());
                return Ok((seats, founding));
            }
            Outcome::Never(reason) => return Err(reason),
            Outcome::Knock(place, reason) => {
                (Purpose::Join { place: place as u32, replaces: own.config.replaces }, reason)
            }
            Outcome::Wait(reason) => (Purpose::Ask, reason),
        };
        if began.elapsed() >= HANDSHAKE_WITHIN && own.may_log("founding") {
            warn!(%reason, "this node is of no cluster yet");
        }
        reactor::sleep(DIAL_PAUSE).await;
    }
}

/// The answers are in the order of the list.
fn judge(own: &Identity, config: &ClusterConfig, answers: &Answers) -> Outcome {
    let answered =
        || own.list.iter().zip(answers).filter_map(|(entry, answer)| Some((entry, answer.as_ref().ok()?)));
    let mut clusters = answered()
        .filter(|(_, other)| other.life != own.life)
        .filter_map(|(entry, other)| Some((entry.as_str(), other.past.cluster_id()?)));
    let first = own
        .past
        .cluster_id()
        .or(config.id.as_deref())
        .map(|id| ("this node", id))
        .or_else(|| clusters.clone().next());
    // A copy of a lone node's folder is no part of it.
    let is_other = |id: &str| first.is_some_and(|(_, first)| first != id) || own.past.cluster_id().is_some();
    if let Some(((one, first), (other, second))) = first.zip(clusters.find(|(_, id)| is_other(id))) {
        let (first, second) = (first.escape_debug(), second.escape_debug());
        return Outcome::Wait(format!(
            "two clusters: {one} is of {first}, {other} of {second}; only empty folders can join one"
        ));
    }
    let members = answered().filter_map(|(_, other)| {
        if let Past::Member(seats, founding) = &other.past { Some((seats, founding)) } else { None }
    });
    let sound = members.filter(|(seats, founding)| seats.are_sound() && founding.voters().is_some());
    match sound.max_by_key(|(seats, _)| seats.version) {
        Some((seats, founding)) if seats.of(own.disk.id).is_some() => {
            Outcome::Seated(seats.clone(), founding.clone())
        }
        Some((seats, _)) => knock(own, config, seats, answers),
        None => begin(own, config, answers),
    }
}

fn knock(own: &Identity, config: &ClusterConfig, seats: &Seats, answers: &Answers) -> Outcome {
    let Some(place) =
        answers.iter().position(|answer| answer.as_ref().is_ok_and(|other| other.life == own.life))
    else {
        return Outcome::Wait(not_listed(own));
    };
    let knock = Knock {
        disk: own.disk.id,
        node: own.node,
        address: own.list[place].clone(),
        replaces: config.replaces,
        only_votes: own.told.only_votes,
    };
    let reason = match seats.wanted_by(&knock) {
        Ok(seat) if seat.disk.is_some() && config.replaces => {
            format!(
                "the disk of node {0} is not given up yet: `corelane cluster replace {0}` says why",
                seat.node
            )
        }
        Ok(seat) if seat.disk.is_some() => seat.is_held(),
        Ok(_) => "it waits for most voters of the cluster to take it in".to_owned(),
        Err(reason) => reason,
    };
    Outcome::Knock(place, reason)
}

fn not_listed(own: &Identity) -> String {
    format!(
        "this node is none of cluster={}: the list names all nodes, at the addresses of their listeners",
        own.list.join(",")
    )
}

/// Where no node of the list is of a cluster.
fn begin(own: &Identity, config: &ClusterConfig, answers: &Answers) -> Outcome {
    let answered =
        || own.list.iter().zip(answers).filter_map(|(entry, answer)| Some((entry, answer.as_ref().ok()?)));
    if let Some((entry, other)) = answered().find(|(_, other)| other.list != own.list) {
        return Outcome::Wait(format!(
            "the lists differ: {entry} has {:?}, this node {:?}",
            other.list, own.list
        ));
    }
    // Older programs would come to other founders.
    let is_old = |(_, other): &(&String, &Identity)| other.told.version < WITH_TRAITS;
    if let Some((entry, _)) =
        answered().find(is_old).filter(|_| answered().any(|(_, other)| other.told.only_votes))
    {
        return Outcome::Wait(format!("{entry} knows no nodes that only vote: it needs a newer program"));
    }
    let missing = own
        .list
        .iter()
        .zip(answers)
        .filter_map(|(entry, answer)| Some(format!("{entry} ({})", answer.as_ref().err()?)));
    let missing: Vec<String> = missing.collect();
    if !missing.is_empty() {
        return Outcome::Wait(format!("it waits for {}", missing.join(", ")));
    }
    if answered().all(|(_, other)| other.life != own.life) {
        return Outcome::Never(not_listed(own));
    }
    let seated = |founding: Founding| Outcome::Seated(founding.seats(), founding);
    if let Past::Alone { cluster_id, node } = &own.past {
        return seated(Founding {
            cluster_id: cluster_id.clone(),
            founders: vec![Founder { node: *node, disk: own.disk }],
        });
    }
    if let Some((entry, _)) = answered().find(|(_, other)| other.past.cluster_id().is_some()) {
        return Outcome::Wait(format!("it waits for {entry}, which has data, to found the cluster"));
    }
    if let Some(id) = &config.id {
        return Outcome::Wait(format!("no node of the list is of cluster.id={id}: are their disks mounted?"));
    }
    let node =
        |(place, (_, other)): (usize, (&String, &Identity))| other.node.unwrap_or(NodeId(place as i32 + 1));
    let all: Vec<(NodeId, (&String, &Identity))> =
        answered().enumerate().map(|each| (node(each), each.1)).collect();
    for (at, (node, (entry, one))) in all.iter().enumerate() {
        if let Some((_, (other, _))) = all[..at].iter().find(|(_, (_, other))| other.disk.id == one.disk.id) {
            return Outcome::Wait(format!(
                "{other} and {entry} are one node, or have copies of one data folder"
            ));
        }
        if let Some((_, (other, _))) = all[..at].iter().find(|(other, _)| other == node) {
            return Outcome::Wait(format!(
                "{other} and {entry} would both be node {node}: set node.id on all, or on none"
            ));
        }
    }
    seated(founding(all.iter().map(|(node, (_, other))| (*node, *other))))
}

fn founding<'a>(all: impl Iterator<Item = (NodeId, &'a Identity)>) -> Founding {
    let founder = |(node, Identity { disk, told, .. }): (NodeId, &Identity)| Founder {
        node,
        disk: Disk { shards: if told.only_votes { 0 } else { disk.shards }, ..*disk },
    };
    let mut founders: Vec<Founder> = all.map(founder).collect();
    founders.sort_by_key(|founder| founder.node);
    Founding { cluster_id: cluster_id(&founders), founders }
}

/// As random as their disks' ids. Its text does not begin with a dash, as Kafka takes care of.
fn cluster_id(founders: &[Founder]) -> String {
    let hash = founders
        .iter()
        .fold(Sha256::new(), |hash, founder| hash.chain_update(founder.disk.id.to_le_bytes()))
        .finalize();
    let mut id = [0; 16];
    id.copy_from_slice(&hash[..16]);
    id[0] &= 0x7f;
    Uuid(id).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::handshake::Told;
    use crate::metadata::version::{NEWEST, Traits};

    fn new(disk: u64) -> Identity {
        let list = ["a:1", "b:1", "c:1"].map(str::to_owned).to_vec();
        let told = Told { version: NEWEST, only_votes: false };
        Identity {
            disk: Disk { id: disk, shards: 1 },
            life: disk + 100,
            node: None,
            list,
            past: Past::None,
            told,
        }
    }

    fn said(outcome: Outcome) -> String {
        match outcome {
            Outcome::Wait(reason) | Outcome::Never(reason) | Outcome::Knock(_, reason) => reason,
            Outcome::Seated(_, founding) => panic!("{founding:?}"),
        }
    }

    fn config(id: Option<&str>) -> ClusterConfig {
        let (list, listener, id) =
            (Vec::new(), crate::config::listener::ListenerId::FIRST, id.map(str::to_owned));
        ClusterConfig {
            list,
            listener,
            secret: None,
            id,
            replaces: false,
            voters: 3,
            repairs_after: DIAL_PAUSE,
            version: NEWEST,
            upgrades_after: DIAL_PAUSE,
            traits: Traits::default(),
        }
    }

    fn judge(own: &Identity, answers: &Answers) -> Outcome {
        super::judge(own, &config(None), answers)
    }

    #[test]
    fn a_lone_node_founds_with_empty_ones_and_with_no_other() {
        let lone = |disk, id: &str| Identity {
            past: Past::Alone { cluster_id: id.to_owned(), node: NodeId(4) },
            ..new(disk)
        };
        let all = [Ok(new(1)), Ok(lone(2, "x")), Ok(new(3))];
        let Outcome::Seated(seats, founding) = judge(&lone(2, "x"), &all) else { panic!("not founded") };
        assert_eq!((founding.cluster_id.as_str(), seats.all.len(), seats.all[0].node), ("x", 1, NodeId(4)));
        assert!(said(judge(&new(1), &all)).contains("b:1, which has data"));
        for id in ["x", "y"] {
            assert!(
                said(judge(&lone(2, "x"), &[Ok(lone(1, id)), Ok(lone(2, "x")), Ok(new(3))]))
                    .contains("two clusters")
            );
        }
        assert!(
            said(super::judge(&new(1), &config(Some("y")), &all)).contains("this node is of y, b:1 of x")
        );
        assert!(
            said(super::judge(&new(1), &config(Some("y")), &[1, 2, 3].map(|disk| Ok(new(disk)))))
                .contains("mounted")
        );
    }

    #[test]
    fn all_come_to_the_same_and_who_is_late_takes_it_but_not_with_another_disk() {
        let all = [7, 5, 6].map(|disk| Ok(new(disk)));
        let Outcome::Seated(seats, founding) = judge(&new(5), &all) else { panic!("not founded") };
        assert_eq!(
            founding.members().map(|member| (member.node.0, member.disk)).collect::<Vec<_>>(),
            [(1, 7), (2, 5), (3, 6)]
        );
        assert_eq!(judge(&new(6), &all), Outcome::Seated(seats.clone(), founding.clone()));
        let mut later = [
            Ok(Identity { past: Past::Member(seats.clone(), founding.clone()), ..new(7) }),
            Err("refused".to_owned()),
            Ok(new(6)),
        ];
        assert_eq!(judge(&new(6), &later), Outcome::Seated(seats, founding));
        later[2] = Ok(new(9));
        assert!(said(judge(&new(9), &later)).contains("mount the disk"));
    }

    #[test]
    fn nothing_is_founded_of_nodes_that_do_not_fit() {
        let with = |third: Result<Identity, String>| said(judge(&new(1), &[Ok(new(1)), Ok(new(2)), third]));
        assert_eq!(with(Err("refused".to_owned())), "it waits for c:1 (refused)");
        assert!(with(Ok(Identity { list: Vec::new(), ..new(3) })).contains("the lists differ"));
        assert!(with(Ok(new(2))).contains("b:1 and c:1 are one node"));
        assert!(with(Ok(Identity { node: Some(NodeId(1)), ..new(3) })).contains("would both be node 1"));
        assert!(matches!(judge(&new(4), &[1, 2, 3].map(|disk| Ok(new(disk)))), Outcome::Never(_)));
    }
}
