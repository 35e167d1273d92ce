//! Decides which queued messages move from memory to the log.
//!
//! A *spill* walks over the sessions in batches. For each batch, the caller writes the bodies, then the pages that refer
//! to them, and a record makes each write take effect. References thus point backwards in the log, and every prefix of
//! it is consistent. Nothing is locked during the writes: a page whose entries have changed meanwhile is not used.
//!
//! A spill starts when the resident messages use a quarter of the coordinator's memory, and leaves at most an eighth.
//! At three eighths, commands wait for it. After a broadcast, only further broadcasts do: see [`Overdraft`].

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use broker_metrics::discards::Reason;
use reactor::injected_bugs::{InjectedBug, is_injected};

use super::messages::Body;
use super::records::{Location, MessageId, PageEntry, PageRef, Presence, Record, Splice, StoredBody};
use super::{Session, State};
use crate::Publication;
use crate::limits::{ITEM_BYTES, PAGING_BATCH_BYTES, WORK_PER_STEP};
use crate::protocol::{Relay, Sequence, SessionId};

/// The progress of a spill.
#[derive(Default)]
pub(crate) struct Spill {
    session: SessionId,
    /// The entries of `session` that are left, once it has been started.
    remaining: Option<Range<Sequence>>,
    /// Whether small queues are included. The first walk skips them, because each costs a page.
    is_thorough: bool,
    skipped_bytes: usize,
    pinned_bytes: usize,
    /// The entries that can move to pages once their bodies are stored.
    pageable: VecDeque<(SessionId, Range<Sequence>)>,
}

/// Memory that other commands may use while a broadcast is being spilled, which takes a page for each recipient.
///
/// Broadcasts cannot use it, so the excess is at most one broadcast and an eighth of the coordinator's memory. It expires,
/// because other publishers could otherwise keep broadcasts waiting forever.
#[derive(Default)]
pub(super) struct Overdraft {
    /// The spillable memory after the latest broadcast.
    level_bytes: usize,
    /// The number of spills that have yet to end before the overdraft expires.
    spills_left: u8,
}

/// The contents of a new page.
pub(crate) struct Draft {
    pub(crate) session: SessionId,
    /// The pages that directly precede `entries`, and that the new page replaces.
    pub(crate) absorbed: Vec<PageRef>,
    pub(crate) entries: Vec<PageEntry>,
}

/// Messages with their contents.
pub(crate) type Bodies = Vec<(MessageId, Arc<Publication>)>;

impl State {
    pub(crate) fn needs_spill(&self) -> bool {
        self.spillable_bytes() > self.backlog.limits.memory_bytes / 4
    }

    /// Returns whether commands must wait for a spill.
    pub(crate) fn awaits_spill(&self) -> bool {
        let (overdraft, eighth) = (&self.backlog.overdraft, self.backlog.limits.memory_bytes / 8);
        let limit = if overdraft.spills_left > 0 {
            overdraft.level_bytes.max(3 * eighth) + eighth
        } else {
            3 * eighth
        };
        self.needs_spill() && self.spillable_bytes() > limit
    }

    /// Returns whether the [`Overdraft`] is in use, so that broadcasts must wait for a spill.
    pub(super) fn is_overdrawn(&self) -> bool {
        self.backlog.overdraft.spills_left > 0
            && self.needs_spill()
            && self.spillable_bytes() > self.backlog.limits.memory_bytes / 8 * 3
    }

    /// Renews the [`Overdraft`] after a broadcast. It outlasts the current spill, which may have passed the recipients.
    pub(super) fn grant_overdraft(&mut self) {
        self.backlog.overdraft = Overdraft { level_bytes: self.spillable_bytes(), spills_left: 2 };
    }

    /// Returns whether relays, which cannot be rejected, must wait for memory.
    pub(crate) fn delays_relays(&self, source: i32, relays: &[(u64, Relay)]) -> bool {
        self.awaits_spill()
            || self.unapplied(source, relays).first().is_some_and(|(_, relay)| self.holds_back(relay))
    }

    /// Chooses the next batch of a spill, and returns the bodies to write. Returns `None` when the spill is complete.
    pub(crate) fn plan_spill(&mut self, spill: &mut Spill) -> Option<Bodies> {
        if self.sessions.range(spill.session..).next().is_none() {
            self.backlog.pinned_bytes = spill.pinned_bytes;
            if spill.skipped_bytes.min(self.spillable_bytes()) <= self.backlog.limits.memory_bytes / 8 {
                self.backlog.overdraft.spills_left = self.backlog.overdraft.spills_left.saturating_sub(1);
                return None;
            }
            *spill = Spill { is_thorough: true, ..Spill::default() };
        }
        let (mut bodies, mut chosen, mut lost) = (Vec::new(), BTreeSet::new(), Vec::new());
        let (mut bytes, mut work) = (0, 0);
        for (&id, session) in self.sessions.range(spill.session..) {
            let queue = &session.queue;
            let started = spill.remaining.take().filter(|_| id == spill.session);
            spill.session = SessionId(id.0 + 1);
            let memory = queue.resident_bytes + queue.entries.len() * ITEM_BYTES;
            if started.is_none() && !spill.is_thorough && memory < self.backlog.limits.memory_bytes / 64 {
                spill.skipped_bytes += memory;
            } else if memory > 0 {
                let (mut range, pinned_below) =
                    (started.unwrap_or(Sequence::default()..queue.end), self.pinned_below(session));
                for (sequence, entry) in queue.range(range.clone()) {
                    if bytes >= PAGING_BATCH_BYTES || work >= WORK_PER_STEP {
                        (spill.session, spill.remaining) = (id, Some(*sequence..range.end));
                        range.end = *sequence;
                        break;
                    }
                    match self.messages.body(entry.message) {
                        Body::Resident(publication) if chosen.insert(entry.message) => {
                            bodies.push((entry.message, Arc::clone(publication)));
                            bytes += entry.bytes as usize;
                        }
                        Body::Missing => lost.push((id, *sequence)),
                        Body::Resident(_) | Body::Stored(_) => {}
                    }
                    spill.pinned_bytes += usize::from(*sequence < pinned_below) * 2 * ITEM_BYTES;
                    work += 1;
                }
                spill.pageable.push_back((id, range));
            }
            work += 1;
            if bytes >= PAGING_BATCH_BYTES || work >= WORK_PER_STEP {
                break;
            }
        }
        for (id, sequence) in lost {
            self.discard_entry(id, sequence, Reason::Corrupt);
        }
        Some(bodies)
    }

    /// Frees the memory of bodies that were written to `locations`.
    pub(crate) fn finish_bodies(&mut self, bodies: Bodies, locations: Vec<Location>) {
        let stored = bodies.into_iter().zip(locations).map(|((id, publication), location)| {
            (id, StoredBody { location, expires_at_ms: publication.expires_at_ms.unwrap_or(i64::MAX) })
        });
        reactor::coverage::reached("MQTT bodies spilled");
        self.record(Record::Stored(stored.collect()));
    }

    /// Returns the next pages to write for the current batch, or none if the batch is complete.
    ///
    /// A page absorbs the preceding pages that are at most two to four times its size. A queue therefore has a logarithmic
    /// number of small pages, and an entry is rewritten a logarithmic number of times. The factor depends on the session,
    /// so that a fleet with equal backlogs does not rewrite all of them in the same spill.
    pub(crate) fn draft_pages(&self, spill: &mut Spill) -> Vec<Draft> {
        let (mut drafts, mut work, entries_max) = (Vec::new(), 0, self.backlog.limits.page_entries);
        while work < WORK_PER_STEP
            && let Some((id, range)) = spill.pageable.pop_front()
        {
            let Some(session) = self.sessions.get(&id) else { continue };
            let (queue, start) = (&session.queue, range.start.max(self.pinned_below(session)));
            let Some(&(mut first, _)) = queue.range(start..range.end).next() else { continue };
            let run = first..range.end.min(queue.run_end(first));
            let entries: Vec<_> = self.page_entries(session, run).take(entries_max).collect();
            let Some(last) = entries.last() else { continue };
            spill.pageable.push_front((id, last.sequence.next()..range.end));
            let (mut absorbed, mut count) = (Vec::new(), entries.len());
            // The first page of a session that is being delivered would probably change before the write ends.
            let earlier =
                queue.pages.range(..queue.page_position(first)).skip(usize::from(session.is_draining()));
            for page in earlier.rev() {
                let fits =
                    page.count as usize <= (count * (16 + id.0 as usize % 16) / 8).min(entries_max - count);
                if !fits || queue.range(page.end..first).next().is_some() {
                    break;
                }
                (first, count) = (page.first, count + page.count as usize);
                absorbed.insert(0, *page);
            }
            work += count;
            drafts.push(Draft { session: id, absorbed, entries });
        }
        drafts
    }

    /// Replaces the contents of a draft by the page that was written for it, unless they have changed.
    pub(crate) fn finish_page(&mut self, draft: &Draft, page: PageRef) {
        let Some(session) = self.sessions.get(&draft.session) else { return };
        let (queue, range) = (&session.queue, page.first..page.end);
        let pages =
            queue.pages.range(queue.page_position(page.first)..).take_while(|old| old.first < page.end);
        let drafted = draft.entries.iter().map(|paged| (paged.sequence, &paged.entry));
        if pages.eq(&draft.absorbed)
            && queue.range(range).map(|(sequence, entry)| (*sequence, entry)).eq(drafted)
            && session.acknowledgeable_below() <= page.first
        {
            reactor::coverage::reached("MQTT page written");
            if !draft.absorbed.is_empty() {
                reactor::coverage::reached("MQTT page absorbed");
            }
            self.record(Record::Splice(draft.session, Box::new(Splice::of_page(page))));
            if is_injected(InjectedBug::MqttEvictsBacklog) {
                self.discard_page(draft.session, &page, Reason::BacklogLimit);
            }
            self.send_queued(draft.session);
        }
    }

    fn spillable_bytes(&self) -> usize {
        self.messages.resident_bytes().saturating_sub(self.backlog.pinned_bytes)
    }

    /// Returns the end of the entries that stay resident: those that were sent, and those that are about to be.
    fn pinned_below(&self, session: &Session) -> Sequence {
        if !session.is_draining() {
            return Sequence::default();
        }
        let ahead = self.read_ahead(session, session.queue.sendable().map(|(_, entry)| entry));
        let last = session.queue.sendable().take(ahead).next_back();
        session.acknowledgeable_below().max(last.map_or(Sequence::default(), |(last, _)| last.next()))
    }

    fn page_entries(&self, session: &Session, run: Range<Sequence>) -> impl Iterator<Item = PageEntry> {
        session.queue.range(run).map_while(|(sequence, entry)| {
            let body = self.messages.body(entry.message).stored()?;
            Some(PageEntry { sequence: *sequence, entry: entry.clone(), body })
        })
    }
}

impl Session {
    /// Returns whether the queue is being delivered, or returned to shared subscriptions.
    pub(super) fn is_draining(&self) -> bool {
        matches!(self.metadata.presence, Presence::Online { .. }) || self.metadata.is_retired()
    }

    /// Returns the end of the entries that the current connection may have received. They must be resident, because an
    /// acknowledgement or a PUBREC does not change a page.
    fn acknowledgeable_below(&self) -> Sequence {
        match self.metadata.presence {
            Presence::Online { .. } => self.queue.sent_below.min(self.queue.run_end(Sequence::default())),
            Presence::Offline { .. } => Sequence::default(),
        }
    }
}
