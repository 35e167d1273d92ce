//! Creates the configured bootstrap user with the records that a node writes at startup.

use std::io;

use broker_config::BrokerConfig;
use broker_config::bootstrap_user::BootstrapUser;
use broker_metadata::image::MetadataImage;
use broker_metadata::records::Record;
use reactor::blocking::random_bytes;
use tracing::warn;
use wire::scram::{Credential, Hash, ITERATIONS_MIN, SALT_BYTES, to_alphanumeric};

/// Returns whether the bootstrap user may be created. Once any user exists, the configuration must neither
/// restore an old password nor a user that was deleted, unless the broker has no administrator without it.
pub(super) fn is_needed(config: &BrokerConfig, image: &MetadataImage) -> bool {
    let is_missing = |user: &BootstrapUser| image.users().credentials(&user.name).next().is_none();
    image.users().count() == 0
        || config.bootstrap_user.as_ref().is_some_and(|user| user.is_required && is_missing(user))
}

/// Returns the records that create the bootstrap user for both SCRAM mechanisms. They are empty if none is
/// configured or [needed](is_needed).
pub(super) fn records(config: &BrokerConfig, image: &MetadataImage) -> io::Result<Vec<Record>> {
    let Some(user) = &config.bootstrap_user else { return Ok(Vec::new()) };
    if !is_needed(config, image) {
        if image.users().credentials(&user.name).next().is_none() {
            warn!(
                user = %user.name,
                "the bootstrap user was not created because other users exist; use corelane user create"
            );
        }
        return Ok(Vec::new());
    }
    let secret = random_bytes()?;
    let record = |hash: Hash| {
        let salt = to_alphanumeric(&random_bytes::<SALT_BYTES>()?).into_bytes();
        let salted = hash.salt_password(&user.password.0, &salt, ITERATIONS_MIN);
        let credential = Credential::new(hash, &salt, ITERATIONS_MIN, &salted);
        Ok(image.users().record(&user.name, hash, Some(credential), secret))
    };
    Hash::ALL.into_iter().map(record).collect()
}

/// Returns the records that replace the credentials which version 0.1.0 derived from the undecoded password file. Clients
/// now decode that file, and could no longer log in with it. Any other password stays.
pub(super) fn migration_records(config: &BrokerConfig, image: &MetadataImage) -> Vec<Record> {
    let Some(user @ BootstrapUser { literal_password: Some(literal), .. }) = &config.bootstrap_user else {
        return Vec::new();
    };
    let record = |Credential { hash, salt, iterations, .. }: &Credential| {
        warn!(
            user = %user.name,
            mechanism = hash.name(),
            "storing the bootstrap user's password without the byte order mark and blanks of its file"
        );
        let salted = hash.salt_password(&user.password.0, salt, *iterations);
        let credential = Credential::new(*hash, salt, *iterations, &salted);
        // The secret is unused, because a user exists.
        image.users().record(&user.name, *hash, Some(credential), [0; 32])
    };
    image.users().credentials(&user.name).filter(|it| it.verify_password(&literal.0)).map(record).collect()
}
