//! `DescribeUserScramCredentials` and `AlterUserScramCredentials` (KIP-554).

use std::rc::Rc;

use broker_controller::command::Mode;
use broker_controller::commands::alter_user::{AlterUser, SaltedPassword};
use indexmap::IndexMap;
use wire::kafka::alter_user_scram_credentials::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse, AlterUserScramCredentialsResult,
};
use wire::kafka::describe_user_scram_credentials::{
    CredentialInfo, DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
    DescribeUserScramCredentialsResult,
};
use wire::kafka::{ErrorCode, Str};

use crate::handlers::error_messages::ErrorMessages;
use crate::handlers::response::{Response, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};

/// Handles a `DescribeUserScramCredentials` request. Each requested user is reported once. An empty list
/// selects all users.
pub async fn describe(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: DescribeUserScramCredentialsRequest,
) -> Result<Response, RequestError> {
    let users = body.users.unwrap_or_default();
    let count = if users.is_empty() { context.shard.image().users().count() } else { users.len() };
    let (image, mut occurrences) = (context.shard.image(), IndexMap::<Str, usize>::with_capacity(count));
    if users.is_empty() {
        yielding::for_each(image.users().names(), |name| occurrences.extend([(name.clone(), 1)])).await;
    }
    yielding::for_each(users, |user| *occurrences.entry(user.name).or_default() += 1).await;
    let mut messages = ErrorMessages::default();
    let results = occurrences.into_iter().map(|(user, times)| {
        let credentials = image.users().credentials(&user);
        let credential_infos: Vec<_> = credentials
            .map(|credential| CredentialInfo {
                mechanism: credential.hash.code(),
                iterations: credential.iterations.get() as i32,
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
        let error_message = messages.add(|| format!("{text}: {user}"));
        DescribeUserScramCredentialsResult {
            user,
            error_code: code.code(),
            error_message,
            credential_infos: Vec::new(),
        }
    });
    let results = yielding::collect(results).await;
    let error_message = Some(Str::default());
    let response = DescribeUserScramCredentialsResponse { error_message, results, ..Default::default() };
    respond_yielding(request, response).await
}

/// Handles an `AlterUserScramCredentials` request. The changes apply to authentication on this node by the
/// time the response is sent.
pub async fn alter(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: AlterUserScramCredentialsRequest,
) -> Result<Response, RequestError> {
    let deletions = body.deletions.into_iter().map(|deletion| AlterUser {
        name: deletion.name,
        mechanism: deletion.mechanism,
        password: None,
    });
    let upsertions = body.upsertions.into_iter().map(|upsertion| AlterUser {
        name: upsertion.name,
        mechanism: upsertion.mechanism,
        password: Some(SaltedPassword {
            salt: upsertion.salt,
            iterations: upsertion.iterations,
            salted: upsertion.salted_password,
        }),
    });
    let changes = yielding::collect(deletions.chain(upsertions)).await;
    let names = yielding::collect(changes.iter().map(|change| change.name.clone())).await;
    let outcomes =
        request.control(context).propose(changes, Mode::Apply).await.map_err(|_| RequestError::Stopping)?;
    let mut by_user = IndexMap::with_capacity(names.len());
    yielding::for_each(names.into_iter().zip(outcomes), |outcome| by_user.extend([outcome])).await;
    let results = by_user.into_iter().map(|(user, outcome)| {
        let (error_code, error_message) =
            outcome.err().map_or((0, None), |error| (error.code.code(), Some(error.message.into())));
        AlterUserScramCredentialsResult { user, error_code, error_message }
    });
    respond_yielding(
        request,
        AlterUserScramCredentialsResponse { throttle_time_ms: 0, results: yielding::collect(results).await },
    )
    .await
}
