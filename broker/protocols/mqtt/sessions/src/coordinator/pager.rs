//! Performs the writes and reads that move backlogs between memory and the log.
//!
//! The state decides what moves. An item is the rkyv archive of a body with its message ID, or of the entries of a page
//! with their session ID. A read must begin in the same poll as the step that has planned it, because nothing else keeps
//! its items from being reclaimed.

use std::sync::Arc;

use broker_ledger::Budget;
use broker_messaging::host::backlog;
use broker_messaging::limits::FREE_SPACE_CACHE_TIME;
use broker_metrics::discards::Resource;
use bytes::Bytes;
use futures_util::future::join;
use reactor::injected_bugs::{InjectedBug, is_injected};
use rkyv::rancor::{Error, Panic, ResultExt};

use super::SessionCoordinator;
use super::items::{Item, Marks};
use crate::Publication;
use crate::limits::{
    BacklogLimits, PAGES_PER_MARK, PUBLICATION_OVERHEAD_BYTES, STORED_BODY_OVERHEAD_BYTES, queue_limit,
};
use crate::protocol::SessionId;
use crate::state::records::{MessageId, PageEntry, PageRef};
use crate::state::{Bodies, Draft, Spill, State};

pub(super) type BodyItem = (MessageId, Arc<Publication>);
type PageItem = (SessionId, Vec<PageEntry>);

impl SessionCoordinator {
    pub(super) async fn run_pager(&self) -> Option<()> {
        let (spills, fetches) = join(self.run_spills(), self.run_fetches()).await;
        spills.and(fetches)
    }

    /// Marks the items that the state needs. Returns once the changes that have released the others are committed.
    pub(super) async fn mark(&self, marks: &mut Marks) -> Option<()> {
        let body_bytes =
            |bytes: u32| bytes - (PUBLICATION_OVERHEAD_BYTES - STORED_BODY_OVERHEAD_BYTES) as u32;
        let mut next = Some(SessionId::default());
        while let Some(from) = next {
            let mut found = self.step(|state| state.references(from)).await?;
            for (location, bytes) in found.bodies {
                marks.add(location, body_bytes(bytes));
            }
            for (_, page) in &found.pages {
                marks.add(page.location, page.item_bytes);
            }
            let window = marks.window();
            found.pages.retain(|(_, page)| {
                page.oldest_body.offsets().start < window.end && page.location.offsets().start > window.start
            });
            if is_injected(InjectedBug::MqttReclaimsPagedBodies) {
                found.pages.clear();
            }
            for pages in found.pages.chunks(PAGES_PER_MARK) {
                for entries in self.read_pages(pages).await?.into_iter().flatten() {
                    for paged in entries {
                        marks.add(paged.body.location, body_bytes(paged.entry.bytes));
                    }
                    reactor::yield_if_needed().await;
                }
            }
            next = found.next;
        }
        if is_injected(InjectedBug::MqttReclaimsBeforeCommit) {
            return Some(());
        }
        // Acknowledgements are deferred records.
        self.step(|state| state.journal.flush()).await?;
        self.commit().await
    }

    /// Returns the current limits. The coordinators of a shard get equal parts of its memory.
    pub(super) fn backlog_limits(&self) -> BacklogLimits {
        let shard = &self.log.shard;
        let parts = self.mqtt.coordinators.all().len().max(1);
        let settings = shard.dynamic_settings();
        let limit = |setting: i64| queue_limit(setting).map_or(usize::MAX, |limit| limit as usize);
        BacklogLimits {
            session_messages: limit(settings.mqtt.session_queued_messages_max),
            session_bytes: limit(settings.mqtt.session_queued_bytes_max.unwrap_or(-1)),
            ..BacklogLimits::with_memory(shard.ledger.limit(Budget::MqttBacklog) / parts)
        }
    }

    /// Updates the limits that follow the free space, unless they are recent.
    pub(super) fn apply_size_rule(&self, state: &mut State) {
        let is_recent =
            self.size_rule_applied_at.get().is_some_and(|at| at.elapsed() < FREE_SPACE_CACHE_TIME);
        if is_recent && !state.has_new_vhosts() {
            return;
        }
        self.size_rule_applied_at.set(Some(reactor::now()));
        let applies = self.log.shard.dynamic_settings().mqtt.applies_size_rule();
        state.apply_size_rule(|vhost| applies.then(|| backlog::bounds(&self.mqtt.messaging, vhost)));
    }

    pub(super) fn report_discards(&self, state: &mut State) {
        for (reason, key, messages) in state.backlog.discarded.drain(..) {
            self.log.shard.discards.count(reason, Resource::mqtt(&key.vhost), messages as u64);
        }
    }

    async fn run_spills(&self) -> Option<()> {
        loop {
            self.wait_until(State::needs_spill).await?;
            let mut spill = Spill::default();
            while let Some(bodies) = self.step(|state| state.plan_spill(&mut spill)).await? {
                if !bodies.is_empty() {
                    self.write_bodies(bodies).await?;
                }
                while let drafts = self.step(|state| state.draft_pages(&mut spill)).await?
                    && !drafts.is_empty()
                {
                    self.write_pages(drafts).await?;
                }
            }
            // The spill may have found that the memory for which commands wait cannot be freed.
            self.changed.notify_all();
        }
    }

    async fn write_bodies(&self, bodies: Bodies) -> Option<()> {
        let encode = |body: &BodyItem| Bytes::from_owner(rkyv::to_bytes::<Panic>(body).always_ok());
        let items: Vec<_> = bodies.iter().map(encode).collect();
        let (locations, _guard) = self.write_items(&items).await?;
        self.mqtt.counters.spilled_bytes.add(items.iter().map(|item| item.len() as u64).sum());
        self.step(|state| state.finish_bodies(bodies, locations)).await
    }

    async fn write_pages(&self, drafts: Vec<Draft>) -> Option<()> {
        let absorbed: Vec<_> = drafts
            .iter()
            .flat_map(|draft| draft.absorbed.iter().map(|page| (draft.session, *page)))
            .collect();
        let mut contents = self.read_pages(&absorbed).await?.into_iter();
        let (mut pages, mut items) = (Vec::new(), Vec::new());
        for draft in &drafts {
            let mut page: PageItem = (draft.session, Vec::new());
            for (old, entries) in draft.absorbed.iter().zip(&mut contents) {
                match entries {
                    Some(entries) => page.1.extend(entries),
                    // This also invalidates the draft.
                    None => self.step(|state| state.lose_page(draft.session, old)).await?,
                }
            }
            page.1.extend_from_slice(&draft.entries);
            items.push(Bytes::from_owner(rkyv::to_bytes::<Panic>(&page).always_ok()));
            pages.push(page.1);
        }
        let (locations, _guard) = self.write_items(&items).await?;
        for (index, draft) in drafts.iter().enumerate() {
            let Some(page) = PageRef::of(&pages[index], locations[index], items[index].len() as u32) else {
                unreachable!("a draft has entries")
            };
            self.mqtt.counters.spilled_bytes.add(page.item_bytes.into());
            self.step(|state| state.finish_page(draft, page)).await?;
        }
        Some(())
    }

    async fn run_fetches(&self) -> Option<()> {
        loop {
            self.wait_until(State::needs_fetch).await?;
            self.wait_for_disk().await?;
            let fetch = self.step(State::plan_fetch).await?;
            let pages = fetch.pages.iter().map(|(_, page)| page.location);
            let locations: Vec<_> = fetch.bodies.values().copied().chain(pages).collect();
            let mut items = self.read_items(&locations).await?.into_iter();
            let bodies =
                fetch.bodies.keys().zip(&mut items).map(|(id, item)| decode_body(*id, item)).collect();
            self.step(|state| state.finish_fetch(&fetch, bodies)).await?;
            for ((id, page), item) in fetch.pages.iter().zip(items) {
                self.step(|state| match decode_page(*id, page, item) {
                    Some(entries) => state.promote(*id, page, entries),
                    None => state.lose_page(*id, page),
                })
                .await?;
            }
        }
    }

    /// Returns the remaining entries of each page, or `None` for a page that is lost.
    pub(super) async fn read_pages(
        &self,
        pages: &[(SessionId, PageRef)],
    ) -> Option<Vec<Option<Vec<PageEntry>>>> {
        let locations: Vec<_> = pages.iter().map(|(_, page)| page.location).collect();
        let items = self.read_items(&locations).await?;
        Some(pages.iter().zip(items).map(|((id, page), item)| decode_page(*id, page, item)).collect())
    }
}

fn decode_body(id: MessageId, item: Item) -> Option<Arc<Publication>> {
    let Item::Found(bytes) = item else { return None };
    let (found, publication) = rkyv::from_bytes::<BodyItem, Error>(&bytes).ok()?;
    (found == id).then_some(publication)
}

fn decode_page(id: SessionId, page: &PageRef, item: Item) -> Option<Vec<PageEntry>> {
    let Item::Found(bytes) = item else { return None };
    let (found, mut entries) = rkyv::from_bytes::<PageItem, Error>(&bytes).ok()?;
    entries.retain(|paged| paged.sequence >= page.first);
    (found == id && PageRef::of(&entries, page.location, page.item_bytes) == Some(*page)).then_some(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_keep_their_format() {
        let body: BodyItem = (MessageId::default(), crate::protocol::tests::publication());
        let page: PageItem = (SessionId(2), Vec::new());
        golden::assert_bytes!("backlog-items", [golden::archive(&body), golden::archive(&page)]);
    }
}
