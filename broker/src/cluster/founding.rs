//! How a cluster is born: when every node of the list is new, and says so.
//!
//! Each asks all, itself too, and comes to the same [`Founding`] by their answers; so nobody has to lead, and who is late takes it from one who has
//! it. A node with an empty folder is in none that was made before, and waits: more often than not its disk is only not mounted.

use futures_util::future::join_all;
use sha2::{Digest as _, Sha256};
use tracing::{info, warn};
use wire::kafka::Uuid;

use super::handshake::{Identity, Own, Purpose};
use crate::ids::NodeId;
use crate::limits::{DIAL_PAUSE, HANDSHAKE_WITHIN};
use crate::metadata::records::member::{Founder, Founding};

/// What comes of the answers of one round.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Founded(Founding),
    Wait(String),
    Never(String),
}

/// The cluster that this node is of, or why there can be none.
pub(super) async fn found(own: &Own) -> Result<Founding, String> {
    let began = reactor::now();
    loop {
        if let Some(founding) = own.identity.borrow().founding.clone() {
            return Ok(founding);
        }
        let ask = async |entry: &String| {
            own.call(entry, Purpose::Ask).await.map(|(_, other)| other).map_err(|error| error.to_string())
        };
        let answers = join_all(own.config.list.iter().map(ask)).await;
        let outcome = judge(&own.identity.borrow(), &answers);
        match outcome {
            Outcome::Founded(founding) => {
                info!(cluster = founding.cluster_id, nodes = founding.founders.len(), "cluster founded");
                own.identity.borrow_mut().founding = Some(founding);
                continue;
            }
            Outcome::Never(reason) => return Err(reason),
            Outcome::Wait(reason) if began.elapsed() >= HANDSHAKE_WITHIN && own.may_log("founding") => {
                warn!(%reason, "this node is of no cluster yet");
            }
            Outcome::Wait(_) => {}
        }
        reactor::sleep(DIAL_PAUSE).await;
    }
}

/// The answers are in the order of the list.
fn judge(own: &Identity, answers: &[Result<Identity, String>]) -> Outcome {
    let answered =
        || own.list.iter().zip(answers).filter_map(|(entry, answer)| Some((entry, answer.as_ref().ok()?)));
    let founded = || answered().filter_map(|(entry, other)| Some((entry, other.founding.as_ref()?)));
    if let Some((_, founding)) =
        founded().find(|(_, founding)| founding.member(own.disk.id).is_some() && founding.voters().is_some())
    {
        return Outcome::Founded(founding.clone());
    }
    if let Some((entry, founding)) = founded().next() {
        let id = founding.cluster_id.escape_debug();
        return Outcome::Wait(format!(
            "{entry} is of cluster {id}, whose nodes had other data folders than this one: mount the disk that this node had. \
             Nodes cannot be added or replaced yet"
        ));
    }
    if let Some((entry, other)) = answered().find(|(_, other)| other.list != own.list) {
        return Outcome::Wait(format!(
            "the lists differ: {entry} has {:?}, this node {:?}",
            other.list, own.list
        ));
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
        return Outcome::Never(format!(
            "this node is none of cluster={}: the list names all nodes, at the addresses of their listeners",
            own.list.join(",")
        ));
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
    let mut founders: Vec<Founder> =
        all.iter().map(|(node, (_, other))| Founder { node: *node, disk: other.disk }).collect();
    founders.sort_by_key(|founder| founder.node);
    Outcome::Founded(Founding { cluster_id: cluster_id(&founders), founders })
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
    use crate::metadata::records::member::Disk;

    fn new(disk: u64) -> Identity {
        let list = ["a:1", "b:1", "c:1"].map(str::to_owned).to_vec();
        Identity { disk: Disk { id: disk, shards: 1 }, life: disk + 100, node: None, list, founding: None }
    }

    fn said(outcome: Outcome) -> String {
        match outcome {
            Outcome::Wait(reason) | Outcome::Never(reason) => reason,
            Outcome::Founded(founding) => panic!("{founding:?}"),
        }
    }

    #[test]
    fn all_come_to_the_same_and_who_is_late_takes_it_but_not_with_another_disk() {
        let all = [7, 5, 6].map(|disk| Ok(new(disk)));
        let Outcome::Founded(founding) = judge(&new(5), &all) else { panic!("not founded") };
        assert_eq!(
            founding.members().map(|member| (member.node.0, member.disk)).collect::<Vec<_>>(),
            [(1, 7), (2, 5), (3, 6)]
        );
        assert_eq!(judge(&new(6), &all), Outcome::Founded(founding.clone()));
        let later = [
            Ok(Identity { founding: Some(founding.clone()), ..new(7) }),
            Err("refused".to_owned()),
            Ok(new(6)),
        ];
        assert_eq!(judge(&new(6), &later), Outcome::Founded(founding));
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
