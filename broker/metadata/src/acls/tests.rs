//! Tests of ACL evaluation, caching and persistence.

use std::net::IpAddr;

use fastrand::Rng;

use broker_config::Settings;
use broker_config::ids::NodeId;
use broker_config::listener::ListenerId;

use wire::kafka::Uuid;

use super::*;
use crate::access::{Action, Actor};
use crate::image::{LocalContext, MetadataImage};
use crate::records::Record;
use crate::records::acl::Access;
use crate::session::Principal;

fn session(user: &str, address: &str) -> Session {
    let anonymous = Session::new(ListenerId::FIRST, (address.parse::<IpAddr>().unwrap(), 1).into());
    Session { principal: Principal::from_user_name(user).unwrap(), ..anonymous }
}

fn write_acl(permission: Permission, pattern: Pattern, name: &str) -> Acl {
    Acl {
        principal: "User:ann".into(),
        resource: Resource::Topic,
        name: name.into(),
        pattern,
        host: "*".into(),
        access: Access::Write,
        permission,
    }
}

fn enforced(all: &[Acl]) -> Acls {
    let mut acls = Acls::new(Some(Authorizer::default()));
    all.iter().try_for_each(|acl| acls.add(acl)).unwrap();
    acls
}

fn image_with(acls: &Acls) -> MetadataImage {
    let mut image = MetadataImage::empty(LocalContext { node: NodeId(1), settings: Arc::default() }).unwrap();
    image.acls = acls.clone();
    image
}

fn allows(image: &MetadataImage, session: &Session, access: Access, topic: &str) -> bool {
    image.allows(Actor::of(session), Action::Kafka(access, Resource::Topic, topic))
}

fn choose<T: Clone>(rng: &mut Rng, options: &[T]) -> T {
    options[rng.usize(..options.len())].clone()
}

/// A reference implementation of KIP-11 and KIP-290 without an index. Returns `None` if no ACL matches the
/// topic.
fn reference_decision(all: &[Acl], user: &str, host: &str, topic: &str, wanted: Access) -> Option<bool> {
    let topic_acls =
        all.iter().filter(|acl| acl.resource == Resource::Topic).filter(|acl| match acl.pattern {
            Pattern::Literal => acl.name == topic || acl.name == "*",
            Pattern::Prefixed => topic.starts_with(&acl.name),
        });
    topic_acls.clone().next()?;
    let matching = topic_acls.filter(|acl| {
        ["User:*", &format!("User:{user}")].contains(&&*acl.principal) && ["*", host].contains(&&*acl.host)
    });
    let has_acl = |permission, operations: &[Access]| {
        matching.clone().any(|acl| acl.permission == permission && operations.contains(&acl.access))
    };
    let implying: &[Access] = match wanted {
        Access::Describe => &[Access::Read, Access::Write, Access::Delete, Access::Alter],
        Access::DescribeConfigs => &[Access::AlterConfigs],
        _ => &[],
    };
    let direct = [wanted, Access::All];
    Some(
        !has_acl(Permission::Deny, &direct)
            && (has_acl(Permission::Allow, &direct) || has_acl(Permission::Allow, implying)),
    )
}

#[test]
fn index_and_cache_match_reference_under_random_changes() {
    const NAMES: [&str; 11] = ["*", "a", "aa", "aab", "ab", "aba", "abb", "b", "aä", "aö", "aöb"];
    let mut verdicts = [0; 2];
    for seed in 0..60 {
        let (mut rng, mut all, is_unnamed_open) = (Rng::with_seed(seed), Vec::<Acl>::new(), seed % 2 == 0);
        let mut acls =
            Acls::new(Some(Authorizer { allow_if_no_acl_found: is_unnamed_open, ..Authorizer::default() }));
        let mut image = image_with(&acls);
        for _ in 0..100 {
            let new = Acl {
                principal: choose(&mut rng, &["User:ann", "User:bob", "User:*", "Group:ann", "ann"]).into(),
                resource: choose(&mut rng, &[Resource::Topic, Resource::Topic, Resource::Group]),
                host: choose(&mut rng, &["*", "*", "10.0.0.1", "localhost"]).into(),
                access: choose(&mut rng, Access::EACH),
                ..write_acl(
                    choose(&mut rng, Permission::EACH),
                    choose(&mut rng, Pattern::EACH),
                    choose(&mut rng, &NAMES),
                )
            };
            let acl = if all.is_empty() || choose(&mut rng, &[true, true, false]) {
                new
            } else {
                choose(&mut rng, &all)
            };
            if let Some(index) = all.iter().position(|existing| *existing == acl) {
                acls.remove(&all.swap_remove(index)).unwrap();
            } else {
                acls.add(&acl).unwrap();
                all.push(acl);
            }
            image.acls = acls.clone();
            for _ in 0..8 {
                let ((user, host), topic) = (
                    (choose(&mut rng, &["ann", "bob"]), choose(&mut rng, &["10.0.0.1", "10.0.0.2"])),
                    choose(&mut rng, &NAMES),
                );
                // All of these ids map to the same cache slot.
                let mut id = Uuid::ZERO;
                id.0[..topic.len()].copy_from_slice(topic.as_bytes());
                let client = session(user, host);
                let operations = image.authorized_operations(&client, Resource::Topic, topic);
                for access in Resource::Topic.operations() {
                    let expected =
                        reference_decision(&all, user, host, topic, *access).unwrap_or(is_unnamed_open);
                    assert_eq!(
                        cache::is_allowed(acls.generation, &client, id, *access, || operations
                            & 1 << *access as u8
                            != 0),
                        expected,
                        "seed {seed}: {user} {host} {access:?} {topic} {all:#?}"
                    );
                    verdicts[usize::from(expected)] += 1;
                }
            }
        }
        assert_eq!(acls.list(None).count(), all.len());
        assert_eq!(
            acls.list(Some("User:ann")).count(),
            all.iter().filter(|acl| acl.principal == "User:ann").count()
        );
        all.iter().try_for_each(|acl| acls.remove(acl)).unwrap();
        assert!(
            acls.bytes == 0
                && acls.denials == 0
                && acls.pattern_counts.is_empty()
                && acls.principals.iter().all(RedBlackTreeMapSync::is_empty)
        );
    }
    assert!(verdicts.iter().all(|count| *count > 20_000), "{verdicts:?}");
}

#[test]
fn permissions_are_computed_once_per_generation() {
    let (generation, ann) = (AclGeneration::next(), session("ann", "::1"));
    assert!(cache::is_allowed(generation, &ann, Uuid::ZERO, Access::Read, || true));
    assert!(cache::is_allowed(generation, &ann, Uuid::ZERO, Access::Read, || false));
    assert!(!cache::is_allowed(generation, &ann, Uuid::ZERO, Access::Write, || false));
    assert!(!cache::is_allowed(AclGeneration::next(), &ann, Uuid::ZERO, Access::Read, || false));
}

#[test]
fn host_matches_any_notation_of_its_address() {
    for (host, client, is_same) in
        [("0:0:0:0:0:0:0:1", "::1", true), ("10.0.0.1", "::ffff:10.0.0.1", true), ("::1", "127.0.0.1", false)]
    {
        let acls =
            enforced(&[Acl { host: host.into(), ..write_acl(Permission::Allow, Pattern::Literal, "t") }]);
        assert_eq!(allows(&image_with(&acls), &session("ann", client), Access::Write, "t"), is_same);
    }
}

#[test]
fn some_topic_is_writable_unless_every_allow_is_denied() {
    use Pattern::{Literal, Prefixed};
    for (allowed, denied, expected) in [
        ((Literal, "ab"), (Literal, "a"), true),
        ((Literal, "ab"), (Prefixed, "a"), false),
        ((Prefixed, "a"), (Literal, "a"), true),
        ((Prefixed, "a"), (Prefixed, "ab"), true),
        ((Prefixed, "a"), (Literal, "*"), false),
        ((Literal, "*"), (Prefixed, "a"), true),
    ] {
        let acls = enforced(&[
            write_acl(Permission::Allow, allowed.0, allowed.1),
            write_acl(Permission::Deny, denied.0, denied.1),
        ]);
        assert_eq!(
            image_with(&acls).any_topic_write_checks(&session("ann", "::1")).any(|can_write| can_write),
            expected,
            "{allowed:?} {denied:?}"
        );
    }
}

#[test]
fn parking_topic_also_requires_the_permission_on_its_source() {
    let may_write = |acls: &Acls, user: &str| {
        allows(&image_with(acls), &session(user, "10.0.0.1"), Access::Write, "pay-half-parked")
    };
    let allow = |pattern: Pattern, name: &str| write_acl(Permission::Allow, pattern, name);
    let denial = write_acl(Permission::Deny, Pattern::Literal, "pay");
    assert!(may_write(&enforced(&[allow(Pattern::Prefixed, "pay")]), "ann"));
    assert!(!may_write(&enforced(&[allow(Pattern::Prefixed, "pay-")]), "ann"));
    assert!(!may_write(&enforced(&[allow(Pattern::Literal, "pay")]), "ann"));
    assert!(!may_write(&enforced(&[allow(Pattern::Literal, "*"), denial]), "ann"));
    let mut open = Acls::new(Some(Authorizer { allow_if_no_acl_found: true, ..Authorizer::default() }));
    open.add(&allow(Pattern::Literal, "pay")).unwrap();
    assert!(may_write(&open, "ann"));
    assert!(!may_write(&open, "bob"));
}

#[test]
fn acls_are_snapshotted_even_if_not_enforced() {
    let empty =
        MetadataImage::empty(LocalContext { node: NodeId(1), settings: Arc::new(Settings::default()) })
            .unwrap();
    let [kept, removed] = [
        write_acl(Permission::Deny, Pattern::Prefixed, "a"),
        write_acl(Permission::Allow, Pattern::Literal, "b"),
    ]
    .map(Box::new);
    let batch = [Record::Acl(kept.clone()), Record::Acl(removed.clone()), Record::RemoveAcl(removed)];
    let rebuilt = empty.replay(&[empty.replay(&[batch]).unwrap().snapshot_records()]).unwrap();
    assert!(rebuilt.acls().list(None).map(Arc::as_ref).eq([&*kept]));
}
