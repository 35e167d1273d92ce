//! Compares a model of RocketMQ's `AclAuthorizationHandler` with the access decision, on random rules.

use std::net::IpAddr;
use std::sync::Arc;

use broker_config::Settings;
use broker_config::ids::NodeId;
use broker_metadata::access::{AccessRecord, Rights};
use broker_metadata::image::LocalContext;
use broker_metadata::records::acl::{Acl, Permission};
use broker_metadata::records::{PartitionRecord, Record};
use fastrand::Rng;
use serde_json::Value;

use super::*;

/// The parts of stored names. They are few, so that rules overlap.
const PARTS: [&str; 9] = ["a", "a", "b", ".", "-", ".-.", ".DLQ", ".RETRY", "-half-parked"];
const HOSTS: [&str; 6] = ["*", "*", "*", "*", "10.0.0.0/8", "10.0.0.1"];
/// One address for each combination of [`HOSTS`].
const ADDRESSES: [[u8; 4]; 3] = [[10, 0, 0, 1], [10, 0, 0, 2], [11, 0, 0, 1]];

fn pick<T: Copy>(rng: &mut Rng, items: &[T]) -> T {
    items[rng.usize(..items.len())]
}

/// Returns stored names, of which many extend another one.
fn random_names(rng: &mut Rng) -> Vec<String> {
    let mut stored = vec!["a".to_owned(), "b".to_owned(), ".DLQ.".to_owned()];
    for _ in 0..30 {
        stored.push([stored[rng.usize(..stored.len())].as_str(), pick(rng, &PARTS)].concat());
    }
    stored.sort();
    stored.dedup();
    stored
}

fn random_acl(rng: &mut Rng, name: &str) -> Acl {
    let (name, pattern) = match rng.u8(..8) {
        0 => ("*", Pattern::Literal),
        1..=3 => (name, Pattern::Literal),
        _ => (&name[..rng.usize(1..=name.len())], Pattern::Prefixed),
    };
    Acl {
        principal: pick(rng, &["User:ann", "User:ann", "User:*", "User:bob"]).into(),
        resource: pick(rng, &[Resource::Topic, Resource::Group]),
        name: name.into(),
        pattern,
        host: pick(rng, &HOSTS).into(),
        access: pick(rng, &[Access::All, Access::Read, Access::Read, Access::Write, Access::Describe]),
        permission: pick(rng, &[Permission::Allow, Permission::Allow, Permission::Deny]),
    }
}

/// Returns an image that has a topic for each of `stored`.
fn random_image(rng: &mut Rng, stored: &[String]) -> MetadataImage {
    let mut settings = Settings::default();
    for (name, value, odds) in [
        ("authorizer.class.name", "StandardAuthorizer", 19),
        ("allow.everyone.if.no.acl.found", "true", 6),
        ("super.users", "User:ann", 1),
    ] {
        if rng.u8(..20) < odds {
            settings.set(name, value, None).unwrap();
        }
    }
    let (mut records, mut acls) = (Vec::new(), BTreeSet::new());
    for (id, name) in (1_u8..).zip(stored) {
        let topic = [id; 16];
        let config = |name: &str, value: &str| Record::TopicConfig {
            topic,
            name: name.into(),
            value: Some(value.into()),
        };
        records.push(Record::Topic { topic, name: name.clone() });
        if name.as_str() > "a" && rng.u8(..10) == 0 {
            records.push(config("view.source", "a"));
        } else {
            let state = Box::new(PartitionRecord::new([(2, u64::from(id))], 0));
            records.push(Record::Partition { topic, index: 0, state });
            let group = name.strip_suffix(".DLQ").filter(|_| rng.bool());
            records.extend(group.map(|group| config("rocketmq.group", group)));
        }
        if rng.u8(..3) == 0 {
            acls.insert(random_acl(rng, name));
        }
        if rng.u8(..6) == 0 {
            let granted = [name.as_str(), if rng.bool() { "*" } else { "" }].concat();
            let object = if rng.bool() { Object::Topic(granted) } else { Object::Group(granted) };
            let rights = Rights { read: rng.bool(), write: rng.bool(), manage: true };
            records.push(AccessRecord::Grant { user: "ann".into(), object, rights }.into());
        }
    }
    records.extend(acls.into_iter().map(|acl| Record::Acl(Box::new(acl))));
    let empty = MetadataImage::empty(LocalContext { node: NodeId(1), settings: Arc::new(settings) }).unwrap();
    empty.apply(&records).unwrap().image
}

/// Returns whether the proxy allows one of `actions` on a resource such as `Topic:orders`.
fn proxy_allows(acl: &Value, resource: &str, actions: &[&str]) -> bool {
    let decide = |kind: &str| {
        let policy =
            acl["policies"].as_array().unwrap().iter().find(|policy| policy["policyType"] == kind)?;
        let matches = policy["entries"].as_array().unwrap().iter().filter_map(|entry| {
            let pattern = entry["resource"].as_str().unwrap();
            let specificity = match pattern.strip_suffix('*') {
                Some(prefix) => resource.starts_with(prefix).then_some(prefix.len()),
                None => (pattern == resource).then_some(usize::MAX),
            }?;
            let has_action =
                entry["actions"].as_array().unwrap().iter().any(|it| actions.contains(&it.as_str().unwrap()));
            has_action.then(|| (specificity, entry["decision"] == "Deny"))
        });
        matches.max().map(|(_, is_denied)| !is_denied)
    };
    decide("Custom").or_else(|| decide("Default")).unwrap_or(false)
}

/// Returns whether `check` passes for a Kafka client from every address.
fn broker_allows(image: &MetadataImage, check: impl Fn(View<'_>) -> bool) -> bool {
    ADDRESSES.into_iter().all(|address| {
        let session = Session {
            principal: Principal::User("ann".into()),
            ..Session::new(ListenerId::FIRST, SocketAddr::new(IpAddr::from(address), 1))
        };
        check(image.view_for(&session).unaudited())
    })
}

async fn check_seed(seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let stored = random_names(&mut rng);
    let image = random_image(&mut rng, &stored);
    let acl: Value = serde_json::from_str(&describe(&image, "ann").await.unwrap()).unwrap();
    assert_eq!(acl["subject"], "User:ann");

    for name in stored.iter().flat_map(|name| [names::wire_topic(name), names::wire_group(name)]) {
        let Ok(topic) = names::stored_topic(&name) else { continue };
        // A topic that does not exist cannot be reached, whatever the proxy decides.
        if !stored.iter().any(|existing| *existing == topic) {
            continue;
        }
        let allows =
            |operation| broker_allows(&image, |view| view.authorize_topic(&topic, operation).is_ok());
        let is_reachable = allows(Operation::Describe) && names::retry_group(&name).is_none();
        let (writes, reads) =
            (is_reachable && allows(Operation::Write), is_reachable && allows(Operation::Fetch));
        // An ACL for one address can make up for a DENY of that address on the group of a dead-letter topic. The proxy
        // cannot trust addresses, so it applies only the DENY.
        let may_be_stricter = topic.contains(".DLQ")
            && image.acls().list(None).any(|acl| {
                (acl.resource, acl.permission) == (Resource::Topic, Permission::Allow)
                    && acl.host != "*"
                    && (acl.name == "*" || topic.starts_with(acl.name.as_str()))
            });
        for (actions, expected) in
            [(&["Pub"][..], writes), (&["Sub"], reads), (&["Pub", "Sub"], writes || reads)]
        {
            let actual = proxy_allows(&acl, &format!("Topic:{name}"), actions);
            assert!(
                actual == expected || (may_be_stricter && !actual),
                "seed {seed}: {actual} for {actions:?} on topic {name} with {acl}"
            );
        }
    }
    // Groups need not exist, so names that no rule knows are tried too.
    for start in &stored {
        for end in ["", "a", "x", "%", "|", "-"] {
            let name = names::wire_group(start) + end;
            let Ok(group) = names::stored_group(&name) else { continue };
            let expected = broker_allows(&image, |view| view.authorize_group(&group, Access::Read).is_ok());
            let actual = proxy_allows(&acl, &format!("Group:{name}"), &["Sub"]);
            assert_eq!(actual, expected, "seed {seed}: group {name} with {acl}");
        }
    }
}

#[test]
fn proxy_allows_exactly_what_the_broker_allows_from_every_address() {
    let run = || async {
        for seed in 0..300 {
            check_seed(seed).await;
        }
    };
    reactor::Builder::new("test").run(run).unwrap();
}
