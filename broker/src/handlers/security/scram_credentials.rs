//! `DescribeUserScramCredentials` and `AlterUserScramCredentials` (KIP-554): which users have passwords.

use std::rc::Rc;

use indexmap::IndexMap;
use wire::kafka::alter_user_scram_credentials::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse, AlterUserScramCredentialsResult,
};
use wire::kafka::describe_user_scram_credentials::{
    CredentialInfo, DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
    DescribeUserScramCredentialsResult,
};
use wire::kafka::{ErrorCode, Str};

use crate::control::command::Mode;
use crate::control::commands::alter_user::{AlterUser, SaltedPassword};
use crate::handlers::response::{Response, answer_long, answer_paced};
use crate::handlers::sentences::Sentences;
use crate::handlers::{Context, Incoming, Refusal, paced};

/// Each user that is named is answered once; all, if none is.
pub async fn describe(
    context: &Rc<Context>,
    request: &Incoming,
    body: DescribeUserScramCredentialsRequest,
) -> Result<Response, Refusal> {
    let users = body.users.unwrap_or_default();
    let count = if users.is_empty() { context.shard.image().users().count() } else { users.len() };
    let _long = request.long_turn(context, count).await?;
    let (image, mut times_named) = (context.shard.image(), IndexMap::<Str, usize>::with_capacity(count));
    if users.is_empty() {
        paced::each(image.users().names(), |name| times_named.extend([(name.clone(), 1)])).await;
    }
    paced::each(users, |user| *times_named.entry(user.name).or_default() += 1).await;
    let mut sentences = Sentences::default();
    let results = times_named.into_iter().map(|(user, times)| {
        let known = image.users().credentials(&user);
        let credential_infos: Vec<_> = known
            .map(|each| CredentialInfo {
                mechanism: each.hash.code(),
                iterations: each.iterations.get() as i32,
            })
            .collect();
        if times == 1 && !credential_infos.is_empty() {
            return DescribeUserScramCredentialsResult {
                user,
                error_code: 0,
                error_message: Some(Str::default()),
                credential_infos,
            };
        }
        let (code, text) = if times > 1 {
            (
                ErrorCode::DuplicateResource,
                "Cannot describe SCRAM credentials for the same user twice in a single request",
            )
        } else {
            (ErrorCode::ResourceNotFound, "Attempt to describe a user credential that does not exist")
        };
        let error_message = sentences.say(|| format!("{text}: {user}"));
        DescribeUserScramCredentialsResult {
            user,
            error_code: code.code(),
            error_message,
            credential_infos: Vec::new(),
        }
    });
    let results = paced::collect(results).await;
    let error_message = Some(Str::default());
    let response = DescribeUserScramCredentialsResponse { error_message, results, ..Default::default() };
    answer_long(context, request, response).await
}

/// A change holds for logins at this node when it is answered.
pub async fn alter(
    context: &Rc<Context>,
    request: &Incoming,
    body: AlterUserScramCredentialsRequest,
) -> Result<Response, Refusal> {
    let gone = body.deletions.into_iter().map(|each| AlterUser {
        name: each.name,
        mechanism: each.mechanism,
        password: None,
    });
    let new = body.upsertions.into_iter().map(|each| AlterUser {
        name: each.name,
        mechanism: each.mechanism,
        password: Some(SaltedPassword {
            salt: each.salt,
            iterations: each.iterations,
            salted: each.salted_password,
        }),
    });
    let changes = paced::collect(gone.chain(new)).await;
    let names = paced::collect(changes.iter().map(|each| each.name.clone())).await;
    let outcomes =
        request.control(context).propose(changes, Mode::Apply).await.map_err(|_| Refusal::Stopping)?;
    let mut by_user = IndexMap::with_capacity(names.len());
    paced::each(names.into_iter().zip(outcomes), |outcome| by_user.extend([outcome])).await;
    let results = by_user.into_iter().map(|(user, outcome)| {
        let (error_code, error_message) =
            outcome.err().map_or((0, None), |why| (why.code.code(), Some(why.message.into())));
        AlterUserScramCredentialsResult { user, error_code, error_message }
    });
    answer_paced(
        request,
        AlterUserScramCredentialsResponse { throttle_time_ms: 0, results: paced::collect(results).await },
    )
    .await
}
