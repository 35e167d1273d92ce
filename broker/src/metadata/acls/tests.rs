use super::*;
use crate::config::Settings;
use crate::config::listener::ListenerId;
use crate::ids::NodeId;
use crate::metadata::image::{Local, MetadataImage};
use crate::metadata::records::{self, Record};
use crate::metadata::version::WITH_ACLS;
use crate::session::Principal;

fn session(user: &str, address: &str) -> Session {
    let anonymous = Session::new(ListenerId::FIRST, (address.parse::<IpAddr>().unwrap(), 1).into());
    Session { principal: Principal::named(user).unwrap(), ..anonymous }
}

fn writing(permission: Permission, pattern: Pattern, name: &str) -> Acl {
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

struct Chance(u64);

impl Chance {
    fn of<T: Clone>(&mut self, all: &[T]) -> T {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        all[(self.0 >> 33) as usize % all.len()].clone()
    }
}

/// The rules as KIP-11 and KIP-290 say them, without an index. None where no ACL is of the topic.
fn by_the_book(all: &[Acl], (user, host): (&str, &str), topic: &str, wanted: Access) -> Option<bool> {
    let of_topic = all.iter().filter(|acl| acl.resource == Resource::Topic).filter(|acl| match acl.pattern {
        Pattern::Literal => acl.name == topic || acl.name == "*",
        Pattern::Prefixed => topic.starts_with(&acl.name),
    });
    of_topic.clone().next()?;
    let own = of_topic.filter(|acl| {
        ["User:*", &format!("User:{user}")].contains(&&*acl.principal) && ["*", host].contains(&&*acl.host)
    });
    let says = |permission, any: &[Access]| {
        own.clone().any(|acl| acl.permission == permission && any.contains(&acl.access))
    };
    let implying: &[Access] = match wanted {
        Access::Describe => &[Access::Read, Access::Write, Access::Delete, Access::Alter],
        Access::DescribeConfigs => &[Access::AlterConfigs],
        _ => &[],
    };
    let itself = [wanted, Access::All];
    Some(
        !says(Permission::Deny, &itself)
            && (says(Permission::Allow, &itself) || says(Permission::Allow, implying)),
    )
}

#[test]
fn index_and_memory_agree_with_the_plain_rules_while_acls_come_and_go() {
    const NAMES: [&str; 11] = ["*", "a", "aa", "aab", "ab", "aba", "abb", "b", "aä", "aö", "aöb"];
    let mut verdicts = [0; 2];
    for seed in 0..60 {
        let (mut chance, mut all, is_unnamed_open) = (Chance(seed), Vec::<Acl>::new(), seed % 2 == 0);
        let mut acls = Acls::new(Some(Authorizer { is_unnamed_open, ..Authorizer::default() }));
        for _ in 0..100 {
            let new = Acl {
                principal: chance.of(&["User:ann", "User:bob", "User:*", "Group:ann", "ann"]).into(),
                resource: chance.of(&[Resource::Topic, Resource::Topic, Resource::Group]),
                host: chance.of(&["*", "*", "10.0.0.1", "localhost"]).into(),
                access: chance.of(Access::EACH),
                ..writing(chance.of(Permission::EACH), chance.of(Pattern::EACH), chance.of(&NAMES))
            };
            let acl = if all.is_empty() || chance.of(&[true, true, false]) { new } else { chance.of(&all) };
            if let Some(place) = all.iter().position(|known| *known == acl) {
                acls.remove(&all.swap_remove(place)).unwrap();
            } else {
                acls.add(&acl).unwrap();
                all.push(acl);
            }
            for _ in 0..8 {
                let (who, topic) =
                    ((chance.of(&["ann", "bob"]), chance.of(&["10.0.0.1", "10.0.0.2"])), chance.of(&NAMES));
                // All in one place of the memory.
                let mut id = Uuid::ZERO;
                id.0[..topic.len()].copy_from_slice(topic.as_bytes());
                let rights = acls.rights_on_topic(&session(who.0, who.1), id, topic);
                for access in Resource::Topic.operations() {
                    let expected = by_the_book(&all, who, topic, *access).unwrap_or(is_unnamed_open);
                    assert_eq!(
                        rights.has(*access),
                        expected,
                        "seed {seed}: {who:?} {access:?} {topic} {all:#?}"
                    );
                    verdicts[usize::from(expected)] += 1;
                }
            }
        }
        assert_eq!(acls.of(None).count(), all.len());
        assert_eq!(
            acls.of(Some("User:ann")).count(),
            all.iter().filter(|acl| acl.principal == "User:ann").count()
        );
        all.iter().try_for_each(|acl| acls.remove(acl)).unwrap();
        assert!(
            acls.bytes == 0
                && acls.named.is_empty()
                && acls.principals.iter().all(RedBlackTreeMapSync::is_empty)
        );
    }
    assert!(verdicts.iter().all(|count| *count > 20_000), "{verdicts:?}");
}

#[test]
fn rights_are_searched_once_for_each_edition() {
    let (edition, ann) = (Edition::next(), session("ann", "::1"));
    remembered::rights(edition, &ann, Uuid::ZERO, || Rights::ALL);
    assert_eq!(remembered::rights(edition, &ann, Uuid::ZERO, || Rights::NONE), Rights::ALL);
    assert_eq!(remembered::rights(Edition::next(), &ann, Uuid::ZERO, || Rights::NONE), Rights::NONE);
}

#[test]
fn an_address_is_the_same_however_it_is_written() {
    for (host, client, is_same) in
        [("0:0:0:0:0:0:0:1", "::1", true), ("10.0.0.1", "::ffff:10.0.0.1", true), ("::1", "127.0.0.1", false)]
    {
        let acls =
            enforced(&[Acl { host: host.into(), ..writing(Permission::Allow, Pattern::Literal, "t") }]);
        assert_eq!(acls.rights(&session("ann", client), Resource::Topic, "t").has(Access::Write), is_same);
    }
}

#[test]
fn some_topic_may_be_written_unless_all_that_is_allowed_is_denied() {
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
            writing(Permission::Allow, allowed.0, allowed.1),
            writing(Permission::Deny, denied.0, denied.1),
        ]);
        assert_eq!(
            acls.writes_some_topic(&session("ann", "::1")).any(|may| may),
            expected,
            "{allowed:?} {denied:?}"
        );
    }
}

#[test]
fn acls_need_their_version_and_are_in_a_snapshot_also_where_they_do_not_count() {
    let empty =
        MetadataImage::empty(Local { node: NodeId(1), settings: Arc::new(Settings::default()) }).unwrap();
    let [kept, gone] = [
        writing(Permission::Deny, Pattern::Prefixed, "a"),
        writing(Permission::Allow, Pattern::Literal, "b"),
    ]
    .map(Box::new);
    let group = [
        Record::Version { version: WITH_ACLS },
        Record::Acl(kept.clone()),
        Record::Acl(gone.clone()),
        Record::RemoveAcl(gone),
    ];
    assert_eq!(records::decode(include_bytes!("../fixtures/acls.v2")).unwrap(), group);
    assert!(empty.apply(&group[1..]).is_err());
    let again = empty.replay(&[empty.replay(&[group]).unwrap().state()]).unwrap();
    assert!(again.acls().of(None).map(Arc::as_ref).eq([&*kept]));
}
