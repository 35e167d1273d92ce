//! Kafka's error codes: the 135 of Kafka 4.3.1 and the three that 4.4 adds.
//!
//! Clients decide from the code alone whether to retry, refresh metadata or fail, so a response must use the
//! code that Kafka would send.

use std::fmt;

macro_rules! error_codes {
    ($( $code:literal $name:ident $($retriable:ident)? $text:literal; )*) => {
        /// A Kafka protocol error code.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(i16)]
        #[allow(missing_docs)]
        pub enum ErrorCode {
            $(
                #[doc = $text]
                $name = $code,
            )*
        }

        impl ErrorCode {
            /// All error codes in ascending order.
            pub const ALL: &'static [Self] = &[$( Self::$name, )*];

            /// Returns the error code with the given number, if there is one.
            pub const fn from_code(code: i16) -> Option<Self> {
                match code {
                    $( $code => Some(Self::$name), )*
                    _ => None,
                }
            }

            /// Returns a short human-readable description.
            pub const fn text(self) -> &'static str {
                match self { $( Self::$name => $text, )* }
            }

            /// Returns `true` if clients may retry the request.
            pub const fn is_retriable(self) -> bool {
                match self { $( Self::$name => error_codes!(@ $($retriable)?), )* }
            }
        }
    };
    (@) => { false };
    (@ retriable) => { true };
}

error_codes! {
    -1 UnknownServerError "unexpected server error";
    0 None "no error";
    1 OffsetOutOfRange "the offset is out of range";
    2 CorruptMessage retriable "the batch failed its CRC check or is malformed";
    3 UnknownTopicOrPartition retriable "unknown topic or partition";
    4 InvalidFetchSize "the fetch size is invalid";
    5 LeaderNotAvailable retriable "the partition has no leader yet";
    6 NotLeaderOrFollower retriable "this broker is not the leader or a follower of the partition";
    7 RequestTimedOut retriable "the request timed out";
    8 BrokerNotAvailable "the broker is not available";
    9 ReplicaNotAvailable retriable "the replica is not available";
    10 MessageTooLarge "the batch is larger than the topic allows";
    11 StaleControllerEpoch "the controller has moved";
    12 OffsetMetadataTooLarge "the committed metadata is too long";
    13 NetworkException retriable "the connection was lost before a response was received";
    14 CoordinatorLoadInProgress retriable "the coordinator is still loading";
    15 CoordinatorNotAvailable retriable "the coordinator is not available";
    16 NotCoordinator retriable "this broker is not the coordinator";
    17 InvalidTopicException "the topic name is invalid or reserved";
    18 RecordListTooLarge "the batch is larger than a segment";
    19 NotEnoughReplicas retriable "fewer in-sync replicas than required";
    20 NotEnoughReplicasAfterAppend retriable "the records were written, but to fewer in-sync replicas than required";
    21 InvalidRequiredAcks "acks must be -1, 0 or 1";
    22 IllegalGeneration "the group generation is not valid";
    23 InconsistentGroupProtocol "the member's protocols are incompatible with those of the group";
    24 InvalidGroupId "the group id is invalid";
    25 UnknownMemberId "the coordinator does not know this member";
    26 InvalidSessionTimeout "the session timeout is outside the allowed range";
    27 RebalanceInProgress "the group is rebalancing; rejoin it";
    28 InvalidCommitOffsetSize "the commit is too large";
    29 TopicAuthorizationFailed "topic authorization failed";
    30 GroupAuthorizationFailed "group authorization failed";
    31 ClusterAuthorizationFailed "cluster authorization failed";
    32 InvalidTimestamp "the timestamp is outside the allowed range";
    33 UnsupportedSaslMechanism "the SASL mechanism is not enabled";
    34 IllegalSaslState "the request is not valid in the current SASL state";
    35 UnsupportedVersion "this version of the API is not supported";
    36 TopicAlreadyExists "the topic already exists";
    37 InvalidPartitions "the partition count is invalid";
    38 InvalidReplicationFactor "the replication factor is invalid";
    39 InvalidReplicaAssignment "the replica assignment is invalid";
    40 InvalidConfig "the configuration is invalid";
    41 NotController retriable "this broker is not the controller";
    42 InvalidRequest "the request is malformed or inconsistent";
    43 UnsupportedForMessageFormat "the message format does not support the request";
    44 PolicyViolation "a policy forbids the request";
    45 OutOfOrderSequenceNumber "out-of-order sequence number";
    46 DuplicateSequenceNumber "duplicate sequence number";
    47 InvalidProducerEpoch "the producer epoch is stale";
    48 InvalidTxnState "the request is not valid in the current transaction state";
    49 InvalidProducerIdMapping "the producer id does not belong to the transactional id";
    50 InvalidTransactionTimeout "the transaction timeout is above the allowed maximum";
    51 ConcurrentTransactions retriable "another operation on the transaction is in progress";
    52 TransactionCoordinatorFenced "a newer transaction coordinator has taken over";
    53 TransactionalIdAuthorizationFailed "transactional id authorization failed";
    54 SecurityDisabled "security is disabled";
    55 OperationNotAttempted "not attempted, because another part of the request failed";
    56 KafkaStorageError retriable "disk error while accessing the log";
    57 LogDirNotFound "no such log directory";
    58 SaslAuthenticationFailed "authentication failed";
    59 UnknownProducerId "unknown producer id";
    60 ReassignmentInProgress "a partition reassignment is in progress";
    61 DelegationTokenAuthDisabled "delegation tokens are disabled";
    62 DelegationTokenNotFound "no such delegation token";
    63 DelegationTokenOwnerMismatch "the delegation token has another owner";
    64 DelegationTokenRequestNotAllowed "delegation token requests are not allowed on this connection";
    65 DelegationTokenAuthorizationFailed "delegation token authorization failed";
    66 DelegationTokenExpired "the delegation token has expired";
    67 InvalidPrincipalType "the principal's type is not supported";
    68 NonEmptyGroup "the group is not empty";
    69 GroupIdNotFound "no such group";
    70 FetchSessionIdNotFound retriable "no such fetch session";
    71 InvalidFetchSessionEpoch retriable "the fetch session's epoch does not match";
    72 ListenerNotFound retriable "the leader does not have this listener";
    73 TopicDeletionDisabled "deleting topics is disabled";
    74 FencedLeaderEpoch retriable "the leader epoch in the request is older than the broker's";
    75 UnknownLeaderEpoch retriable "the leader epoch in the request is newer than the broker's";
    76 UnsupportedCompressionType "the client does not support the compression of the topic";
    77 StaleBrokerEpoch "the broker's epoch has changed";
    78 OffsetNotAvailable retriable "the new leader does not know its high watermark yet";
    79 MemberIdRequired "rejoin the group with the assigned member id";
    80 PreferredLeaderNotAvailable retriable "the preferred leader is not available";
    81 GroupMaxSizeReached "the group has reached its maximum size";
    82 FencedInstanceId "fenced by another member with the same group instance id";
    83 EligibleLeadersNotAvailable retriable "no eligible leader is available";
    84 ElectionNotNeeded retriable "leader election is not needed for the partition";
    85 NoReassignmentInProgress "no partition reassignment is in progress";
    86 GroupSubscribedToTopic "the group is subscribed to the topic";
    87 InvalidRecord "a record failed validation";
    88 UnstableOffsetCommit retriable "an open transaction has pending offsets for the partition";
    89 ThrottlingQuotaExceeded retriable "the throttling quota is exceeded";
    90 ProducerFenced "a newer producer has the same transactional id";
    91 ResourceNotFound "no such resource";
    92 DuplicateResource "the request refers to the same resource twice";
    93 UnacceptableCredential "the credential is not acceptable";
    94 InconsistentVoterSet "the sender or receiver is not a voter";
    95 InvalidUpdateVersion "the update's version is invalid";
    96 FeatureUpdateFailed "the feature update failed";
    97 PrincipalDeserializationFailure "the forwarded principal cannot be read";
    98 SnapshotNotFound "no such snapshot";
    99 PositionOutOfRange "the position is outside the snapshot";
    100 UnknownTopicId retriable "no topic has this id";
    101 DuplicateBrokerRegistration "another broker has this id";
    102 BrokerIdNotRegistered "the broker id is not registered";
    103 InconsistentTopicId retriable "the topic id differs from the log's";
    104 InconsistentClusterId "the cluster id differs from this cluster's";
    105 TransactionalIdNotFound "no such transactional id";
    106 FetchSessionTopicIdError retriable "the fetch session mixes topic ids";
    107 IneligibleReplica "a replica is not eligible for the ISR";
    108 NewLeaderElected "the update succeeded, but the leader has changed";
    109 OffsetMovedToTieredStorage "the offset is in tiered storage";
    110 FencedMemberEpoch "the member epoch is fenced; abandon all partitions and rejoin";
    111 UnreleasedInstanceId "another member holds the instance id";
    112 UnsupportedAssignor "the assignor is not supported";
    113 StaleMemberEpoch "the member epoch is stale; retry after the next heartbeat";
    114 MismatchedEndpointType "sent to the wrong kind of endpoint";
    115 UnsupportedEndpointType "this kind of endpoint is not supported";
    116 UnknownControllerId "no controller has this id";
    117 UnknownSubscriptionId "the telemetry subscription is unknown or old";
    118 TelemetryTooLarge "the telemetry is too large";
    119 InvalidRegistration "the controller rejected the registration";
    120 TransactionAbortable "the transaction failed and must be aborted";
    121 InvalidRecordState "the record is not in a state to be acknowledged";
    122 ShareSessionNotFound retriable "no such share session";
    123 InvalidShareSessionEpoch retriable "the share session's epoch does not match";
    124 FencedStateEpoch "the share group's state epoch is fenced";
    125 InvalidVoterKey "the voter's key does not match";
    126 DuplicateVoter "already a voter";
    127 VoterNotFound "not a voter";
    128 InvalidRegularExpression "the regular expression is not valid";
    129 RebootstrapRequired "the client's metadata is stale; rebootstrap";
    130 StreamsInvalidTopology "the topology is not valid";
    131 StreamsInvalidTopologyEpoch "the topology epoch is not valid";
    132 StreamsTopologyFenced "the topology epoch is fenced";
    133 ShareSessionLimitReached retriable "too many share sessions";
    134 GroupDeletionFailed "the group could not be deleted";
    135 StreamsTopologyDescriptionUpdateFailed "the topology's description could not be updated";
    136 ControllerIdNotRegistered "the controller id is not registered";
}

impl ErrorCode {
    /// Returns the numeric code sent on the wire.
    pub const fn code(self) -> i16 {
        self as i16
    }

    /// Returns `true` for every code except `None`.
    pub const fn is_error(self) -> bool {
        !matches!(self, Self::None)
    }
}

impl From<ErrorCode> for i16 {
    fn from(code: ErrorCode) -> Self {
        code.code()
    }
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_138_codes_are_contiguous() {
        assert_eq!(ErrorCode::ALL.len(), 138);
        for (code, expected) in (-1..=136).zip(ErrorCode::ALL) {
            assert_eq!(ErrorCode::from_code(code), Some(*expected));
            assert_eq!(expected.code(), code);
        }
        assert_eq!(ErrorCode::from_code(-2), None);
        assert_eq!(ErrorCode::from_code(137), None);
    }

    #[test]
    fn retriable_codes_are_marked() {
        assert_eq!(ErrorCode::ALL.iter().filter(|code| code.is_retriable()).count(), 32);
        assert!(ErrorCode::NotLeaderOrFollower.is_retriable());
        assert!(!ErrorCode::OffsetOutOfRange.is_retriable());
        assert!(!ErrorCode::None.is_error());
    }
}
