//! Users and their permissions.
//!
//! A user exists if it has SCRAM credentials or AMQP attributes, or is the development user. SCRAM credentials are
//! never shown, so `password_hash` is empty unless the password was given as a RabbitMQ hash.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use broker_messaging::admin::{self, Password};
use broker_messaging::auth::{self, GUEST};
use broker_metadata::access::audit;
use broker_metadata::messaging::vhost::{Permission, Permissions, Vhost};
use broker_metadata::records::acl::Resource;
use broker_metadata::view::Access;
use broker_server::yielding;
use serde_json::{Value, json};
use wire::amqp::{Exception, ReplyCode};

use super::Call;
use crate::document::{Object, missing};
use crate::response::{Failure, Response, Result};

const ADMINISTRATOR: &str = "administrator";
const DEFAULT_ALGORITHM: &str = "rabbit_password_hashing_sha256";
/// The supported algorithms, with the size of a hash including its salt.
const HASHES: [(&str, usize); 2] = [(DEFAULT_ALGORITHM, 4 + 32), ("rabbit_password_hashing_sha512", 4 + 64)];

pub(super) async fn whoami(call: &Call<'_>) -> Result {
    let tags = if call.user.is_superuser {
        json!([ADMINISTRATOR])
    } else if let Some(scopes) = &call.user.session.scopes {
        json!(scopes.current().tags())
    } else {
        user(call, &call.user.name)["tags"].take()
    };
    let is_internal = !call.user.has_scopes();
    Ok(call
        .listing
        .one(json!({ "name": call.user.name.as_str(), "tags": tags, "is_internal_user": is_internal })))
}

pub(super) async fn list(call: &Call<'_>) -> Result {
    call.listing.all(names(call).await.into_iter().map(|name| user(call, name))).await
}

pub(super) async fn list_without_permissions(call: &Call<'_>) -> Result {
    let mut names = names(call).await;
    names.retain(|name| !is_superuser(call, name));
    let with_permissions = call.vhosts(None)?.into_iter().flat_map(|vhost| vhost.permissions.keys());
    yielding::for_each(with_permissions, |name| _ = names.remove(name.as_str())).await;
    call.listing.all(names.into_iter().map(|name| user(call, name))).await
}

pub(super) async fn get(call: &Call<'_>, name: &str) -> Result {
    require_user(call, name)?;
    Ok(call.listing.one(user(call, name)))
}

pub(super) async fn put(call: &Call<'_>, name: &str) -> Result {
    let body = call.body()?;
    let tags = body.list("tags")?.ok_or_else(|| Failure::bad_request("tags_not_present"))?;
    let password = parse_password(&body)?;
    if !matches!(password, Password::Unchanged) {
        authorize_credential_change(call, name)?;
    }
    Ok(Response::stored(admin::put_user(call.messaging, call.user, name, password, tags).await?))
}

pub(super) async fn delete(call: &Call<'_>, name: &str) -> Result {
    require_user(call, name)?;
    if is_guest(call, name) {
        return Err(Failure::bad_request(
            "the development user cannot be deleted; set amqp.guest.enable=false",
        ));
    }
    authorize_credential_change(call, name)?;
    admin::delete_user(call.messaging, call.user, name).await?;
    Ok(Response::no_content())
}

pub(super) async fn bulk_delete(call: &Call<'_>) -> Result {
    for name in call.body()?.list("users")?.ok_or_else(|| missing("users"))? {
        authorize_credential_change(call, &name)?;
        match admin::delete_user(call.messaging, call.user, &name).await {
            Err(exception) if exception.code != ReplyCode::NotFound => return Err(exception.into()),
            _ => reactor::yield_if_needed().await,
        }
    }
    Ok(Response::no_content())
}

pub(super) async fn list_permissions(call: &Call<'_>, vhost: Option<&str>) -> Result {
    let configured = call.messaging.context.config.administrators.names.iter().map(String::as_str);
    let superusers: &BTreeSet<&str> = &configured.chain([GUEST]).filter(|name| exists(call, name)).collect();
    let items = call.vhosts(vhost)?.into_iter().flat_map(|vhost| {
        let implied = superusers.iter().filter(|user| !vhost.permissions.contains_key(**user));
        permissions_in(vhost).chain(implied.filter_map(|user| listed_permissions(call, vhost, user)))
    });
    call.listing.all(items).await
}

pub(super) async fn permissions_of(call: &Call<'_>, user: &str) -> Result {
    require_user(call, user)?;
    call.listing
        .all(call.vhosts(None)?.into_iter().filter_map(|vhost| listed_permissions(call, vhost, user)))
        .await
}

pub(super) async fn get_permissions(call: &Call<'_>, vhost: &str, user: &str) -> Result {
    Ok(call.listing.one(listed_permissions(call, call.vhost(vhost)?, user).ok_or_else(Failure::not_found)?))
}

pub(super) async fn put_permissions(call: &Call<'_>, vhost: &str, user: &str) -> Result {
    match grant(call, vhost, user, parse_patterns(&call.body()?)?).await {
        Err(exception) if exception.code == ReplyCode::NotFound => {
            Err(Failure::bad_request("vhost_or_user_not_found"))
        }
        stored => Ok(Response::stored(stored?)),
    }
}

pub(super) async fn delete_permissions(call: &Call<'_>, vhost: &str, user: &str) -> Result {
    if !call.vhost(vhost)?.permissions.contains_key(user) {
        return Err(if is_superuser(call, user) {
            Failure::bad_request(format!("the superuser '{user}' has its permissions from the configuration"))
        } else {
            Failure::not_found()
        });
    }
    admin::delete_permissions(call.messaging, call.user, vhost, user).await?;
    Ok(Response::no_content())
}

/// Sets permissions. The development user has no record yet, but setup scripts often give it permissions.
pub(super) async fn grant(
    call: &Call<'_>,
    vhost: &str,
    user: &str,
    patterns: [String; 3],
) -> std::result::Result<bool, Exception> {
    if is_guest(call, user) && call.topology.image.messaging().user(user).is_none() {
        admin::put_user(call.messaging, call.user, user, Password::Unchanged, vec![ADMINISTRATOR.to_owned()])
            .await?;
    }
    admin::put_permissions(call.messaging, call.user, vhost, user, patterns).await
}

/// Checks that an administrator does not take over an account that has more permissions than the tag grants. Users are
/// shared with Kafka clients, so the password of a user comes with that user's ACLs and grants.
pub(super) fn authorize_credential_change(call: &Call<'_>, name: &str) -> Result<()> {
    let (image, principal) = (&call.topology.image, format!("User:{name}"));
    let may_alter_cluster =
        || image.view_for(&call.user.session).unaudited().authorize_cluster(Access::Alter).is_ok();
    let has_rights =
        image.acls().list(Some(&principal)).next().is_some() || image.grants(Some(name)).next().is_some();
    let (permission, reason) = if call.user.is_superuser {
        return Ok(());
    } else if call.messaging.context.config.administrators.names.contains(name) {
        ("membership in super.users", format!("only a superuser may change or delete the superuser '{name}'"))
    } else if has_rights && !may_alter_cluster() {
        let reason = format!(
            "the user '{name}' has Kafka ACLs or grants, so changing or deleting it requires ALTER on the cluster"
        );
        ("Alter on the cluster", reason)
    } else {
        return Ok(());
    };
    audit::refused(&call.user.session, Resource::User.into(), name, permission);
    Err(Failure::not_authorized(reason))
}

pub(super) fn parse_password(object: &Object) -> Result<Password> {
    // Some clients send the member that they do not use as an empty string.
    Ok(match (object.text("password")?, object.text("password_hash")?) {
        (None, None) => Password::Unchanged,
        (None | Some(""), None | Some("")) => Password::None,
        (Some(password), None | Some("")) => Password::Plain(password.to_owned()),
        (None | Some(""), Some(hash)) => {
            let hash = STANDARD
                .decode(hash)
                .map_err(|_| Failure::bad_request("'password_hash' must be in Base64"))?;
            let algorithm = object
                .text("hashing_algorithm")?
                .filter(|name| !name.is_empty())
                .unwrap_or(DEFAULT_ALGORITHM);
            if !HASHES.contains(&(algorithm, hash.len())) {
                return Err(Failure::bad_request(format!(
                    "a 'password_hash' of {} bytes with {algorithm} cannot be verified; give a salted SHA-256 or \
                     SHA-512 hash, or a 'password'",
                    hash.len()
                )));
            }
            Password::Hash(algorithm.to_owned(), hash)
        }
        (Some(_), Some(_)) => {
            return Err(Failure::bad_request("both_password_and_password_hash_are_provided"));
        }
    })
}

pub(super) fn parse_patterns(object: &Object) -> Result<[String; 3]> {
    let pattern = |key| object.required_text(key).map(str::to_owned);
    Ok([pattern("configure")?, pattern("write")?, pattern("read")?])
}

/// Returns the names of all users.
pub(super) async fn names<'a>(call: &'a Call<'_>) -> BTreeSet<&'a str> {
    let image = &call.topology.image;
    let mut names = BTreeSet::new();
    let all = image.users().names().chain(image.messaging().users().map(|(name, _)| name));
    yielding::for_each(all, |name| _ = names.insert(name.as_str())).await;
    names.extend(is_guest(call, GUEST).then_some(GUEST));
    names
}

pub(super) fn exists(call: &Call<'_>, name: &str) -> bool {
    let image = &call.topology.image;
    is_guest(call, name)
        || image.messaging().user(name).is_some()
        || image.users().credentials(name).next().is_some()
}

/// Returns a user as definitions contain it. It has only the stored tags, so that an import does not turn a
/// superuser's configured access into a permanent tag.
pub(super) fn definition(call: &Call<'_>, name: &str) -> Value {
    let attributes = call.topology.image.messaging().user(name);
    let tags = attributes.map_or(&[][..], |attributes| &attributes.tags);
    let hash = attributes.and_then(|attributes| attributes.password_hash.as_ref());
    json!({
        "name": name,
        "tags": tags,
        "password_hash": hash.map(|(_, hash)| STANDARD.encode(hash)).unwrap_or_default(),
        "hashing_algorithm": hash.map_or(DEFAULT_ALGORITHM, |(algorithm, _)| algorithm),
        "limits": {},
    })
}

pub(super) fn permissions_in(vhost: &Vhost) -> impl Iterator<Item = Value> {
    vhost.permissions.iter().map(|(user, patterns)| permissions(vhost, user, patterns))
}

/// Returns a user as listings show it: a superuser has the tag `administrator`.
fn user(call: &Call<'_>, name: &str) -> Value {
    let mut item = definition(call, name);
    if is_superuser(call, name)
        && let Some(tags) = item["tags"].as_array_mut()
        && !tags.iter().any(|tag| tag == ADMINISTRATOR)
    {
        tags.push(ADMINISTRATOR.into());
    }
    item
}

/// Returns permissions as listings show them: a superuser has all of them without a record.
fn listed_permissions(call: &Call<'_>, vhost: &Vhost, user: &str) -> Option<Value> {
    let all = || json!({ "user": user, "vhost": vhost.name.as_str(), "configure": ".*", "write": ".*", "read": ".*" });
    let stored = vhost.permissions.get(user).map(|patterns| permissions(vhost, user, patterns));
    stored.or_else(|| is_superuser(call, user).then(all))
}

fn permissions(vhost: &Vhost, user: &str, permissions: &Permissions) -> Value {
    let [configure, write, read] =
        [Permission::Configure, Permission::Write, Permission::Read].map(|it| permissions.pattern(it));
    json!({ "user": user, "vhost": vhost.name.as_str(), "configure": configure, "write": write, "read": read })
}

/// Returns whether the node's configuration gives a user every tag and permission.
pub(super) fn is_superuser(call: &Call<'_>, name: &str) -> bool {
    is_guest(call, name) || call.messaging.context.config.administrators.names.contains(name)
}

/// Returns whether `name` is that of the development user, and that user is enabled.
pub(super) fn is_guest(call: &Call<'_>, name: &str) -> bool {
    name == GUEST && auth::is_guest_enabled(call.messaging)
}

pub(super) fn require_user(call: &Call<'_>, name: &str) -> Result<()> {
    exists(call, name).then_some(()).ok_or_else(Failure::not_found)
}
