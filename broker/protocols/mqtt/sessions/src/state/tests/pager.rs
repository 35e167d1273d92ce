//! A pager with its items in memory. Each call takes one step, so that tests can interleave paging with anything else.

use std::collections::{BTreeMap, BTreeSet};

use super::*;
use crate::limits::{BacklogLimits, WORK_PER_STEP};
use crate::protocol::SessionId;
use crate::state::fetch::Fetch;
use crate::state::messages::Body;
use crate::state::records::{Location, MessageId, PageEntry, PageRef};
use crate::state::{Bodies, Cursor, Draft, Spill};

/// The items in the log, which survive a failover.
#[derive(Default)]
pub(super) struct Items {
    pub(super) bodies: BTreeMap<Location, (MessageId, Arc<Publication>)>,
    pub(super) pages: BTreeMap<Location, Vec<PageEntry>>,
    /// Whether the test has damaged the log. Otherwise, reading a missing item is a failure.
    pub(super) is_corrupt: bool,
    pub(super) end: i64,
}

/// The unfinished background work of a coordinator, which a failover abandons.
#[derive(Default)]
pub(super) struct Jobs {
    spill: Option<Spill>,
    bodies: Bodies,
    pages: Vec<(Draft, Vec<PageEntry>)>,
    read: Option<Read>,
    /// The next session to mark, and the items that are not marked yet.
    mark: Option<(SessionId, BTreeSet<Location>)>,
    /// The position in the log at which the current snapshot starts, and its progress.
    pub(super) snapshot: Option<(usize, Cursor)>,
}

struct Read {
    fetch: Fetch,
    bodies: Vec<Option<Arc<Publication>>>,
    pages: Vec<Option<Vec<PageEntry>>>,
}

impl Items {
    fn allocate(&mut self) -> Location {
        self.end += 1;
        Location::new(self.end, 1)
    }

    fn body(&self, id: MessageId, location: Location) -> Option<Arc<Publication>> {
        let found = self.bodies.get(&location).filter(|(found, _)| *found == id);
        assert!(found.is_some() || self.is_corrupt, "the body of {id:?} was reclaimed");
        found.map(|(_, publication)| Arc::clone(publication))
    }

    fn page(&self, page: &PageRef) -> Option<Vec<PageEntry>> {
        let found = self.pages.get(&page.location);
        assert!(found.is_some() || self.is_corrupt, "{page:?} was reclaimed");
        Some(found?.iter().filter(|paged| paged.sequence >= page.first).cloned().collect())
    }
}

impl Harness {
    /// Leaves memory for only a few messages, with tiny pages and windows.
    pub(super) fn shrink_memory(&mut self, random: &mut fastrand::Rng) {
        self.state.backlog.limits = BacklogLimits {
            page_entries: random.usize(1..12),
            window_min: random.usize(2..5),
            ..BacklogLimits::with_memory(1 << random.u32(8..13))
        };
    }

    /// Takes one step of a spill. Returns `false` if none is needed.
    pub(super) fn advance_spill(&mut self) -> bool {
        let Some(mut spill) =
            self.jobs.spill.take().or_else(|| self.state.needs_spill().then(Spill::default))
        else {
            return false;
        };
        if !self.jobs.bodies.is_empty() {
            let bodies = std::mem::take(&mut self.jobs.bodies);
            let locations: Vec<_> = bodies.iter().map(|_| self.items.allocate()).collect();
            self.items.bodies.extend(locations.iter().copied().zip(bodies.clone()));
            self.step(|state| state.finish_bodies(bodies, locations));
        } else if let Some((draft, entries)) = self.jobs.pages.pop() {
            let page = PageRef::of(&entries, self.items.allocate(), 1).unwrap();
            self.items.pages.insert(page.location, entries);
            self.step(|state| state.finish_page(&draft, page));
        } else {
            for draft in self.state.draft_pages(&mut spill) {
                let mut entries = Vec::new();
                for page in &draft.absorbed {
                    match self.items.page(page) {
                        Some(absorbed) => entries.extend(absorbed),
                        None => self.step(|state| state.lose_page(draft.session, page)),
                    }
                }
                entries.extend_from_slice(&draft.entries);
                self.jobs.pages.insert(0, (draft, entries));
            }
            if self.jobs.pages.is_empty() {
                let Some(bodies) = self.step(|state| state.plan_spill(&mut spill)) else { return true };
                self.jobs.bodies = bodies;
            }
        }
        self.jobs.spill = Some(spill);
        true
    }

    /// Starts or finishes a fetch. Returns `false` if none is needed.
    pub(super) fn advance_fetch(&mut self) -> bool {
        if let Some(Read { fetch, bodies, pages }) = self.jobs.read.take() {
            self.step(|state| state.finish_fetch(&fetch, bodies));
            for ((id, page), entries) in fetch.pages.iter().zip(pages) {
                self.step(|state| match entries {
                    Some(entries) => state.promote(*id, page, entries),
                    None => state.lose_page(*id, page),
                });
            }
        } else if self.state.needs_fetch() {
            let fetch = self.step(State::plan_fetch);
            let bodies = fetch.bodies.iter().map(|(id, location)| self.items.body(*id, *location)).collect();
            let pages = fetch.pages.iter().map(|(_, page)| self.items.page(page)).collect();
            self.jobs.read = Some(Read { fetch, bodies, pages });
        } else {
            return false;
        }
        true
    }

    /// Marks the items of one session. After the last, deletes the unmarked items and returns `false`.
    pub(super) fn advance_mark(&mut self) -> bool {
        let all = || self.items.bodies.keys().chain(self.items.pages.keys()).copied().collect();
        let (from, mut unmarked) = self.jobs.mark.take().unwrap_or_else(|| (SessionId::default(), all()));
        let found = self.step(|state| {
            state.step.work = WORK_PER_STEP;
            state.references(from)
        });
        let pages = found.pages.iter().map(|(_, page)| page);
        let paged =
            pages.clone().filter_map(|page| self.items.page(page)).flatten().map(|paged| paged.body.location);
        for location in
            found.bodies.iter().map(|body| body.0).chain(pages.map(|page| page.location)).chain(paged)
        {
            unmarked.remove(&location);
        }
        if found.next.is_none() {
            self.step(|state| state.journal.flush());
            self.items.bodies.retain(|location, _| !unmarked.contains(location));
            self.items.pages.retain(|location, _| !unmarked.contains(location));
        }
        self.jobs.mark = found.next.map(|next| (next, unmarked));
        self.jobs.mark.is_some()
    }

    /// Writes one item of a snapshot. After the last, deletes the log before that snapshot.
    pub(super) fn advance_snapshot(&mut self) {
        let (start, cursor) = self.jobs.snapshot.take().unwrap_or((self.log.len(), Cursor::Start));
        match self.step(|state| state.snapshot_item(cursor)) {
            Cursor::Done => {
                self.step(|state| state.journal.flush());
                self.log.drain(..start.min(self.log.len()));
                if !self.items.is_corrupt {
                    assert_same_queues(&self.replay(), &self.state);
                }
            }
            cursor => self.jobs.snapshot = Some((start, cursor)),
        }
    }

    /// Pages until there is nothing left to do.
    pub(super) fn page(&mut self) {
        assert!(
            (0..10_000).any(|_| [self.advance_spill(), self.advance_fetch()] == [false; 2]),
            "paging ends"
        );
    }
}

fn assert_same_queues(replayed: &State, live: &State) {
    let queues = |state: &State| -> Vec<_> {
        state
            .sessions
            .iter()
            .map(|(id, session)| (*id, session.queue.entries.clone(), session.queue.pages.clone()))
            .collect()
    };
    assert_eq!(queues(replayed), queues(live));
    for (id, message) in &replayed.messages.by_id {
        assert!(!matches!(message.body, Body::Missing));
        assert_eq!(message.body.stored(), live.messages.body(*id).stored());
    }
    assert_eq!(replayed.messages.next_id, live.messages.next_id);
}
