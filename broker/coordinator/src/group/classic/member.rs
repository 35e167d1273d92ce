//! A member of a classic group: its protocols, its assignment and its parked requests.

use std::collections::HashSet;

use bytes::Bytes;
use reactor::resource::ClientKey;
use wire::kafka::consumer_offsets::MemberMetadata;
use wire::kafka::describe_groups::DescribedGroupMember;
use wire::kafka::join_group::JoinGroupRequestProtocol;
use wire::kafka::{ErrorCode, Str};

use crate::group::memory::{ASSIGNMENT_BYTES, MEMBER_BYTES};

/// The error code with which a member's request is rejected.
pub(crate) type MemberError = ErrorCode;

/// A protocol and the member's metadata for it. For consumers, these are an assignor and a subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Protocol {
    pub(crate) name: Str,
    pub(crate) metadata: Bytes,
}

/// A `JoinGroup` request that is waiting for the join phase to complete.
#[derive(Debug)]
pub(crate) struct ParkedJoin<T> {
    pub(crate) token: T,
    pub(crate) api_version: i16,
}

/// The parameters of a member's most recent `JoinGroup` request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct JoinParams {
    pub(crate) rebalance_timeout_ms: i32,
    pub(crate) session_timeout_ms: i32,
    /// The supported protocols, in order of preference.
    pub(crate) protocols: Vec<Protocol>,
    /// The client that is charged for the member.
    pub(crate) client_key: ClientKey,
}

/// A member of a classic group.
#[derive(Debug)]
pub(crate) struct Member<T> {
    pub(crate) id: Str,
    /// Set for a static member (KIP-345).
    pub(crate) instance_id: Option<Str>,
    pub(crate) client_id: Str,
    pub(crate) client_host: Str,
    pub(crate) params: JoinParams,
    pub(crate) assignment: Bytes,
    /// The assignment from this generation's leader. It moves to `assignment` once it is durable.
    pub(crate) pending_assignment: Bytes,
    /// Bytes reserved for the assignment. Grows to the size of the largest one so far.
    pub(crate) assignment_capacity: usize,
    pub(crate) awaiting_join: Option<ParkedJoin<T>>,
    pub(crate) awaiting_sync: Option<T>,
    /// Whether the member has yet to send `SyncGroup` for the current generation.
    pub(crate) sync_pending: bool,
    /// Whether the member is waiting for its first `JoinGroup` response. Until then it cannot heartbeat.
    pub(crate) is_new: bool,
}

impl<T> Member<T> {
    /// Restores a member from the group's metadata record.
    pub(crate) fn from_metadata(member: &MemberMetadata, protocol: Option<&Str>) -> Self {
        let rebalance_timeout_ms =
            if member.rebalance_timeout == -1 { member.session_timeout } else { member.rebalance_timeout };
        let protocols =
            protocol.map(|name| Protocol { name: name.clone(), metadata: member.subscription.clone() });
        Self {
            id: member.member_id.clone(),
            instance_id: member.group_instance_id.clone(),
            client_id: member.client_id.clone(),
            client_host: member.client_host.clone(),
            params: JoinParams {
                rebalance_timeout_ms,
                session_timeout_ms: member.session_timeout,
                protocols: protocols.into_iter().collect(),
                client_key: ClientKey::UNKNOWN,
            },
            assignment: member.assignment.clone(),
            pending_assignment: Bytes::new(),
            assignment_capacity: member.assignment.len().max(ASSIGNMENT_BYTES),
            awaiting_join: None,
            awaiting_sync: None,
            sync_pending: false,
            is_new: false,
        }
    }

    /// Returns the member's metadata for `protocol`, which is empty if the member does not support it.
    pub(crate) fn metadata(&self, protocol: &str) -> &Bytes {
        static EMPTY: Bytes = Bytes::new();
        let supported = self.params.protocols.iter().find(|supported| supported.name == *protocol);
        supported.map_or(&EMPTY, |supported| &supported.metadata)
    }

    /// Returns whether the member is exempt from session expiry because it is waiting for the coordinator.
    pub(crate) fn satisfies_heartbeat(&self) -> bool {
        !self.is_new && (self.awaiting_join.is_some() || self.awaiting_sync.is_some())
    }

    /// Returns the memory charged for the member, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let instance_len = self.instance_id.as_ref().map_or(0, |id| id.len());
        MEMBER_BYTES
            + self.id.len()
            + instance_len
            + self.client_id.len()
            + self.client_host.len()
            + self.params.bytes()
            + self.assignment_capacity
    }

    /// Describes the member for `DescribeGroups`, without its protocol metadata.
    pub(crate) fn describe(&self) -> DescribedGroupMember {
        DescribedGroupMember {
            member_id: self.id.clone(),
            group_instance_id: self.instance_id.clone(),
            client_id: self.client_id.clone(),
            client_host: self.client_host.clone(),
            member_metadata: Bytes::new(),
            member_assignment: self.assignment.clone(),
        }
    }
}

impl JoinParams {
    /// Returns the total size of the protocol names and metadata.
    pub(crate) fn bytes(&self) -> usize {
        self.protocols.iter().map(|protocol| protocol.name.len() + protocol.metadata.len()).sum()
    }
}

/// Copies the protocols out of a request frame. If a name is repeated, only the first is kept.
pub(crate) fn copy_protocols(request: &[JoinGroupRequestProtocol]) -> Vec<Protocol> {
    let mut seen = HashSet::with_capacity(request.len());
    let unique = request.iter().filter(|protocol| seen.insert(&protocol.name));
    let copy = |protocol: &JoinGroupRequestProtocol| Protocol {
        name: protocol.name.detached(),
        metadata: Bytes::copy_from_slice(&protocol.metadata),
    };
    unique.map(copy).collect()
}
