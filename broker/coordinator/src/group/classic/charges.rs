//! Memory accounting for the members of a classic group.
//!
//! The group's last metadata record and its subscribed topics stay in memory after members leave or shrink
//! their metadata, and a restart recreates members from that record. Bytes that a member releases are
//! therefore *retained*: they stay charged to its client for as long as the record or the topic set needs
//! them.
//!
//! Other members of the group use retained bytes first. A member that replaces a departed one is never
//! rejected, unless it connects from a different address and has already reached its per-client limit.

use reactor::resource::ClientKey;

use crate::group::memory::MemoryCharge;

/// The memory charged for the members of one classic group.
#[derive(Debug, Default)]
pub(super) struct MemberCharges {
    members_bytes: usize,
    /// Bytes of the IDs returned with `MEMBER_ID_REQUIRED` and not yet used.
    pending_bytes: usize,
    /// The size of the members when the record that is, or may be, in the log was created.
    recorded_bytes: usize,
    /// The size of the members when the in-flight record was created.
    in_flight_bytes: usize,
    /// The size of the set of subscribed topics.
    subscribed_bytes: usize,
    /// The charge for the amount by which the largest of the three sizes above exceeds the current members.
    retained: Option<MemoryCharge>,
    /// The client whose member changed last. Changes to `retained` apply to this client first.
    last_client: ClientKey,
}

impl MemberCharges {
    /// Returns the retained bytes, which members can use without increasing the group's total charge.
    fn retained_bytes(&self) -> usize {
        let peak = self.recorded_bytes.max(self.in_flight_bytes).max(self.subscribed_bytes);
        peak.saturating_sub(self.members_bytes + self.pending_bytes)
    }

    /// Returns how many of the retained bytes are available to a client that needs `wanted` bytes.
    pub(super) fn retained_for(&self, client_key: ClientKey, wanted: usize) -> usize {
        let Some(retained) = &self.retained else { return 0 };
        if retained.memory().allows_takeover(client_key, wanted, self.retained_bytes()) {
            self.retained_bytes()
        } else {
            retained.address_or_unattributed_bytes(client_key)
        }
    }

    /// Charges `bytes` for a member ID returned with `MEMBER_ID_REQUIRED`.
    pub(super) fn charge_pending(&mut self, client_key: ClientKey, bytes: usize, total: &mut MemoryCharge) {
        self.charge(client_key, bytes, total);
        self.members_bytes -= bytes;
        self.pending_bytes += bytes;
    }

    /// Releases the charge for a pending member ID that was used or has expired.
    pub(super) fn release_pending(&mut self, client_key: ClientKey, bytes: usize, total: &mut MemoryCharge) {
        self.pending_bytes -= bytes;
        self.members_bytes += bytes;
        self.release(client_key, bytes, total);
    }

    /// Charges `bytes` more for a member.
    pub(super) fn charge(&mut self, client_key: ClientKey, bytes: usize, total: &mut MemoryCharge) {
        self.members_bytes += bytes;
        self.last_client = client_key;
        self.update_retained(total);
        total.add(client_key, bytes);
    }

    /// Releases `bytes` of a member's charge.
    pub(super) fn release(&mut self, client_key: ClientKey, bytes: usize, total: &mut MemoryCharge) {
        total.release(client_key, bytes);
        self.members_bytes -= bytes;
        self.last_client = client_key;
        self.update_retained(total);
    }

    /// Records that a metadata record of the current members is in flight.
    pub(super) fn begin_record(&mut self) {
        assert_eq!(self.in_flight_bytes, 0, "only one group record may be in flight");
        self.in_flight_bytes = self.members_bytes;
    }

    /// Records that a metadata record with the same members as the previous one is in flight.
    pub(super) fn repeat_record(&mut self) {
        self.in_flight_bytes = self.recorded_bytes;
    }

    /// Records that the in-flight record is durable.
    pub(super) fn end_record(&mut self, total: &MemoryCharge) {
        self.recorded_bytes = std::mem::take(&mut self.in_flight_bytes);
        self.update_retained(total);
    }

    /// Records that the write failed, so the log may hold either the old record or the new one.
    pub(super) fn fail_record(&mut self) {
        self.recorded_bytes = self.recorded_bytes.max(std::mem::take(&mut self.in_flight_bytes));
    }

    /// Sets the size of the topic set that the current members subscribe to.
    pub(super) fn set_subscribed_bytes(&mut self, bytes: usize, total: &MemoryCharge) {
        self.subscribed_bytes = bytes.min(self.members_bytes);
        self.update_retained(total);
    }

    fn update_retained(&mut self, total: &MemoryCharge) {
        let bytes = self.retained_bytes();
        if bytes == 0 {
            self.retained = None;
        } else {
            self.retained
                .get_or_insert_with(|| MemoryCharge::new(total.memory()))
                .resize(self.last_client, bytes);
        }
    }
}
