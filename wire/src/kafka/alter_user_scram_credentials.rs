//! `AlterUserScramCredentials` (key 51): creates, updates and deletes SCRAM credentials (KIP-554).

use bytes::Bytes;

use super::types::Str;

messages! {
    api AlterUserScramCredentials: AlterUserScramCredentialsRequest -> AlterUserScramCredentialsResponse, versions 0-0;
    flexible 0+;

    /// The `AlterUserScramCredentials` request.
    struct AlterUserScramCredentialsRequest {
        deletions: Vec<ScramCredentialDeletion> [0+],
        upsertions: Vec<ScramCredentialUpsertion> [0+],
    }

    /// A credential to delete.
    struct ScramCredentialDeletion {
        name: Str [0+],
        /// 1 is SCRAM-SHA-256, 2 is SCRAM-SHA-512.
        mechanism: i8 [0+],
    }

    /// A credential to create or replace.
    struct ScramCredentialUpsertion {
        name: Str [0+],
        mechanism: i8 [0+],
        iterations: i32 [0+],
        salt: Bytes [0+],
        salted_password: Bytes [0+],
    }

    /// The `AlterUserScramCredentials` response, with a result for each user.
    struct AlterUserScramCredentialsResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        results: Vec<AlterUserScramCredentialsResult> [0+],
    }

    /// The `AlterUserScramCredentials` result for one user.
    struct AlterUserScramCredentialsResult {
        user: Str [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
    }
}
