//! The operations that rotate a password. Like Kafka's, they receive only its salted form.

use broker_command_line::CommandLine;
use broker_controller::commands::alter_user::SaltedPassword;
use broker_controller::commands::rotate_password;
use broker_operations::access::{DiscardOldPassword, KeepOldPassword, Salt, Salts};
use broker_server::operations::{Reply, invalid};
use wire::scram::Hash;

use crate::operations::Call;

pub(super) async fn salts(call: &Call, request: Salts) -> Reply<Vec<Salt>> {
    let (image, name) = (call.caller.context.shard.image(), request.user.as_str());
    let salts: Vec<_> = image
        .users()
        .credentials(name)
        .map(|it| Salt { mechanism: it.hash.code(), bytes: it.salt.clone(), iterations: it.iterations })
        .collect();
    if salts.is_empty() {
        return Err(invalid(format!(
            "The user has no password, or only a hash from RabbitMQ. Set its present password with `{}` first.",
            CommandLine::new("corelane user password").name(name).flags("--password-file FILE")
        )));
    }
    Ok(salts)
}

pub(super) async fn keep_old(call: &Call, request: KeepOldPassword) -> Reply<bool> {
    let parse = |(salt, salted): (Salt, Vec<u8>)| {
        let (hash, iterations) = (Hash::from_code(salt.mechanism)?, salt.iterations.get().try_into().ok()?);
        Some((hash, SaltedPassword { salt: salt.bytes.into(), iterations, salted: salted.into() }))
    };
    let passwords = request.passwords.into_iter().map(parse).collect::<Option<_>>();
    let passwords =
        passwords.ok_or_else(|| invalid("A password has an invalid mechanism or iteration count."))?;
    call.caller.propose(rotate_password::KeepOldPassword { name: request.user, passwords }).await
}

pub(super) async fn discard_old(call: &Call, request: DiscardOldPassword) -> Reply<bool> {
    call.caller.propose(rotate_password::DiscardOldPassword { name: request.user }).await
}
