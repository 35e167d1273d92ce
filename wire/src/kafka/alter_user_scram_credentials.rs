//! `AlterUserScramCredentials` (key 51): gives users passwords, and takes them away (KIP-554).

use bytes::Bytes;

use super::types::Str;

messages! {
    api AlterUserScramCredentials: AlterUserScramCredentialsRequest -> AlterUserScramCredentialsResponse, versions 0-0;
    flexible 0+;

    /// One change for each user.
    struct AlterUserScramCredentialsRequest {
        deletions: Vec<ScramCredentialDeletion> [0+],
        upsertions: Vec<ScramCredentialUpsertion> [0+],
    }

    /// A password that goes.
    struct ScramCredentialDeletion {
        name: Str [0+],
        /// 1 is SCRAM-SHA-256, 2 is SCRAM-SHA-512.
        mechanism: i8 [0+],
    }

    /// One that is new.
    struct ScramCredentialUpsertion {
        name: Str [0+],
        mechanism: i8 [0+],
        iterations: i32 [0+],
        salt: Bytes [0+],
        salted_password: Bytes [0+],
    }

    /// What has become of each.
    struct AlterUserScramCredentialsResponse {
        /// How long the client was, or is to be, held back for its quota (KIP-219).
        throttle_time_ms: i32 [0+],
        results: Vec<AlterUserScramCredentialsResult> [0+],
    }

    /// Of one user.
    struct AlterUserScramCredentialsResult {
        user: Str [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
    }
}
