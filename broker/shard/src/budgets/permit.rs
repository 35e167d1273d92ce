//! The resources that one request holds, from the arrival of its frame until its response is sent.
//!
//! The network layer creates a [`RequestPermit`] for each frame, and dispatch grows it by the API's memory
//! estimate. A handler may [`grow`](RequestPermit::grow) the permit if it finds that it needs more, and must
//! [`park`](RequestPermit::park) it before it waits for anything that its [`RequestClass`] does not cover.
//!
//! # Deadlock freedom
//!
//! A request waits first for its request pool, and then for its turn to build a large response. It never
//! waits in the other order, and never for any other pool.

use std::rc::Rc;
use std::time::Duration;

use reactor::PriorityBoost;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::{ClientKey, FairPermit, HoldClass, MemoryPool, Reservation, SizeClass};
use storage::Weight;

use super::producer_rate::ProducerRate;
use super::requests::RequestClass;
use crate::limits;
use crate::shard::Shard;

/// The resources of one request. They are released on drop. The default permit holds nothing and cannot grow.
#[derive(Default)]
pub struct RequestPermit {
    class: Option<RequestClass>,
    /// The frame and the working memory, in the pool of `class`.
    pub(super) memory: Option<Reservation>,
    /// The part of `memory` that is for the frame.
    frame_bytes: usize,
    /// What the request retains after it has released `memory`, in a pool for which no task waits.
    retained: Option<Reservation>,
    /// The turn to build a large response.
    response_permit: Option<Box<FairPermit>>,
    /// Set while the request has working memory. Only a few requests can, so others may be waiting for it.
    boost: Option<PriorityBoost>,
    /// Whether the request came from a light or a heavy producer.
    pub weight: Weight,
    /// The rate tracker of the request's connection. `None` unless the class is [`RequestClass::Write`].
    pub producer_rate: Option<Rc<ProducerRate>>,
}

impl RequestPermit {
    /// Creates the permit for a frame of `frame_bytes`, of which `memory` may cover only the first part yet.
    pub(super) fn new(class: RequestClass, memory: Reservation, frame_bytes: usize) -> RequestPermit {
        RequestPermit { class: Some(class), memory: Some(memory), frame_bytes, ..RequestPermit::default() }
    }

    /// Returns the bytes that the request holds in its request pool.
    pub fn bytes(&self) -> usize {
        self.memory.as_ref().map_or(0, Reservation::bytes)
    }

    /// Returns whether the request holds working memory in addition to its frame.
    pub fn has_working_memory(&self) -> bool {
        self.bytes() > self.frame_bytes
    }

    /// Returns whether the buffer for the frame may be allocated in full before its data has arrived.
    pub fn may_preallocate(&self) -> bool {
        self.bytes() >= self.frame_bytes || self.memory.as_ref().is_some_and(Reservation::may_reserve_ahead)
    }

    /// Returns whether it is this request's turn to build a large response.
    pub fn has_response_permit(&self) -> bool {
        self.response_permit.is_some()
    }

    /// Returns whether the request holds anything for which other requests can wait. Such a permit must not be
    /// kept while waiting for a client.
    pub fn may_block_others(&self) -> bool {
        self.memory.is_some() || self.has_response_permit()
    }

    /// Returns whether other requests are waiting for memory that this request holds.
    pub fn blocks_others(&self) -> bool {
        self.memory.as_ref().is_some_and(Reservation::is_contended)
    }

    /// Returns the class under which the request joins other fair queues, so that a request that holds scarce
    /// memory does not wait behind thousands that hold little.
    pub fn hold_class(&self) -> HoldClass {
        HoldClass(SizeClass::of(self.bytes()) as u8)
    }

    /// Waits until the request has at least `work_bytes` of working memory in addition to its frame. The total
    /// is capped, and a request that reaches the cap runs alone. This method is cancel safe.
    pub async fn grow(&mut self, shard: &Shard, work_bytes: usize) {
        let Some(class) = self.class.filter(|_| work_bytes > 0) else { return };
        let requests = &shard.request_budget;
        // Leave the small tier to requests that need nothing but their frame, such as heartbeats.
        let bytes_min = SizeClass::SMALL_BYTES_MAX + 1;
        let bytes = (self.frame_bytes + work_bytes).clamp(bytes_min, requests.request_bytes_max(class));
        let memory = self.memory.get_or_insert_with(|| {
            requests.pool(class).empty_reservation(ClientKey::current(), SizeClass::Small)
        });
        self.boost.get_or_insert_with(reactor::boost_priority);
        if !memory.try_grow_to(bytes) {
            requests.watch_stalled_frames();
            // Boxed to keep the future of every connection small.
            Box::pin(memory.grow_to(bytes)).await;
        }
    }

    /// Waits for the turn to build a large response, unless the request already has it.
    ///
    /// The intermediate data of such a response is many times its encoded size and is not charged, so a shard
    /// builds one at a time. The holder must not wait for the controller, for a client or for [`Self::grow`].
    pub async fn grow_for_large_response(&mut self, shard: &Shard, client: ClientKey) {
        if self.response_permit.is_none() {
            let acquiring = shard.large_responses.acquire_holding(client, Duration::ZERO, self.hold_class());
            self.response_permit = Some(Box::new(Box::pin(acquiring).await));
        }
    }

    /// Gives up the turn to build a large response, so that the request can wait for something else.
    pub fn release_response_permit(&mut self) {
        self.response_permit = None;
    }

    /// Charges `retained_bytes` to `pool`, which must be one for which no task waits, and releases everything
    /// else. The request may then wait indefinitely.
    ///
    /// Returns `false`, and changes nothing, if the client has reached its limit in `pool`. The request must
    /// then finish promptly.
    pub fn park(&mut self, pool: &Rc<MemoryPool>, client: ClientKey, retained_bytes: usize) -> bool {
        // Charging what fits in the per-connection allowance would let idle connections fill the pool.
        if retained_bytes <= limits::PARKED_UNCHARGED_BYTES {
            self.retain_only(None);
            return true;
        }
        let Some(retained) = pool.try_reserve(client, retained_bytes) else { return false };
        self.retain_only(Some(retained));
        true
    }

    /// Like [`Self::park`], but falls back to the pool's overdraft. Use this for a short wait of a request that
    /// could otherwise never succeed, because it retains more than any client's limit.
    pub fn park_or_overdraw(&mut self, pool: &Rc<MemoryPool>, client: ClientKey, bytes: usize) -> bool {
        self.park(pool, client, bytes)
            || pool.try_overdraw(client, bytes).map(|retained| self.retain_only(Some(retained))).is_some()
    }

    /// Releases what the request holds in its request pool beyond its frame and `work_bytes`.
    pub fn shrink(&mut self, work_bytes: usize) {
        if let Some(memory) = &mut self.memory {
            memory.force_resize(memory.bytes().min(self.frame_bytes + work_bytes));
        }
    }

    /// Releases the frame's memory and keeps the working memory.
    pub fn release_frame(&mut self) {
        let work_bytes = self.bytes().saturating_sub(std::mem::take(&mut self.frame_bytes));
        match &mut self.memory {
            Some(memory) if work_bytes > 0 => memory.force_resize(work_bytes),
            _ => self.memory = None,
        }
    }

    /// Releases everything, because the request's memory is accounted for elsewhere. The permit can still grow.
    pub fn release(&mut self) {
        *self = RequestPermit { class: self.class, ..RequestPermit::default() };
    }

    fn retain_only(&mut self, retained: Option<Reservation>) {
        if !is_injected(InjectedBug::ParkedKeepsFrame) {
            self.memory = None;
        }
        (self.retained, self.response_permit, self.boost, self.frame_bytes) = (retained, None, None, 0);
    }
}
