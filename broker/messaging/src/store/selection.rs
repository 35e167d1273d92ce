//! Finds the messages that match a selector, for consumers and browsers.
//!
//! A *search* examines each ready message once: the highest priority level first, and then the lowest offset. It works
//! in short steps without I/O, between which its store reads. Nothing here is stored. After a failover, the searches of
//! consumers start again, and a browser continues from the [`Cursor`] that its gateway keeps.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::rc::Rc;

use broker_filter::JmsSelector;
use broker_ledger::{Budget, Charge, Owner, Pool};
use broker_metadata::messaging::arguments::{COUNTS, SELECTOR};
use broker_queue::{Claim, RangeSet};
use broker_server::context::Context;
use reactor::Instant;
use reactor::resource::ClientKey;
use wire::amqp::{Exception, ReplyCode, Table, Value};
use wire::kafka::ErrorCode;

use super::{Browse, Cursor, HolderId, Page, StoreError, StoreFuture, StoredMessage, TakeLimits};
use crate::Message;
use crate::consume::endpoint;
use crate::limits::{
    BROWSE_STEPS_MAX, IDLE_SEARCH_LIFETIME, IDLE_SEARCHES_MAX, RECORDS_PER_STEP, RETURNED_RANGE_BYTES,
    RETURNED_RANGES_MAX, SEARCH_BYTES, TAKE_BYTES_MAX,
};

const ALL: Range<i64> = 0..i64::MAX;

/// The header with the number of a message's earlier deliveries.
pub(super) const DELIVERY_COUNT: &str = "x-delivery-count";

/// The ready messages of a store, by priority level.
pub(super) trait ReadyIndex {
    /// Returns a level above which no message is ready.
    fn highest_level(&self) -> u8;

    /// Returns the next ready offset of a level. A result below `from` must be skipped to find the later ones.
    fn first_ready_from(&self, level: u8, from: i64) -> Option<i64>;
}

/// A store during one step of a search. Each offset is the last result of [`ReadyIndex::first_ready_from`].
pub(super) trait Searched: ReadyIndex {
    /// Returns a message, or removes it if it has expired or is missing from the log.
    fn look_up(&mut self, offset: i64) -> Lookup;

    /// Leaves a message in the queue. Returns `false` if there is no memory to get past it.
    fn skip(&mut self, level: u8, offset: i64) -> bool;

    /// Notes that a holder does not select a message, so that its group does not offer it to that holder again.
    fn decline(&mut self, holder: HolderId, offset: i64);

    /// Hands a message that [`Self::look_up`] has just found to a holder, unless it must wait for its group. The store
    /// then reports it as [returned](Selections::note_returned) when its turn comes.
    fn acquire(&mut self, holder: HolderId, offset: i64) -> Claim;
}

/// A store that can be searched.
pub(super) trait Searchable {
    /// Reads the next unexamined message of a search, and takes one [step](Search::step). The call is cancel-safe.
    fn search<'a>(&'a self, search: &'a RefCell<Search>, request: Request) -> StoreFuture<'a, Found>;
}

pub(super) enum Lookup {
    /// The message, and the number of its earlier deliveries.
    Ready(Message, u16),
    Removed,
    NeedsRead,
}

/// The parameters of one step.
#[derive(Clone, Copy)]
pub(super) struct Request {
    /// The holder that acquires the matches, or `None` for a browser.
    pub(super) holder: Option<HolderId>,
    pub(super) limits: TakeLimits,
    /// Whether a redelivered message gets the header `x-delivery-count`.
    pub(super) has_counts: bool,
}

/// The result of one step.
pub(super) struct Found {
    pub(super) messages: Vec<StoredMessage>,
    pub(super) status: Status,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Status {
    /// Further messages are waiting to be examined.
    Unfinished,
    Finished,
    /// The search cannot continue until the queue has more memory.
    Stalled,
}

/// A message that a search has yet to examine.
#[derive(Debug, Clone, Copy)]
pub(super) struct Candidate {
    level: u8,
    pub(super) offset: i64,
    /// Whether it has returned to the queue behind the search. Its neighbors are not needed then.
    pub(super) is_returned: bool,
}

/// A selector, and the messages that are known not to match it.
#[derive(Default)]
pub(super) struct Search {
    selector: Option<JmsSelector>,
    levels: Vec<Position>,
    /// The highest offset to examine, if there is a limit.
    last: Option<i64>,
    examined: u64,
    /// The message that the last step could not get past.
    pub(super) stalled_at: Option<i64>,
}

/// The unexamined offsets of one level: `returned`, and all from `next` on.
#[derive(Default)]
struct Position {
    next: i64,
    returned: RangeSet,
}

/// The options of a store's holders, and their searches.
pub(super) struct Selections {
    pool: Pool,
    /// The search of each holder that has a selector.
    holders: RefCell<BTreeMap<HolderId, Rc<SharedSearch>>>,
    /// The holders that want delivery counts.
    counting: RefCell<BTreeSet<HolderId>>,
    /// All searches, by the text of their selector.
    searches: RefCell<BTreeMap<Rc<str>, Rc<SharedSearch>>>,
    /// The searches without a holder and the ends of their lifetimes, oldest first. They are kept because Spring's
    /// `JmsTemplate` opens a consumer for each receive.
    idle: RefCell<VecDeque<(Rc<str>, Instant)>>,
    has_timer: Cell<bool>,
    steps: Cell<u64>,
}

/// The contents of [`Selections`] between two stores.
pub(super) struct ReleasedSelections {
    /// Each search, with the text of its selector and its holders.
    searches: Vec<(String, Search, Vec<HolderId>)>,
    counting: BTreeSet<HolderId>,
}

/// The search of all holders with the same selector.
pub(super) struct SharedSearch {
    pub(super) search: RefCell<Search>,
    text: Rc<str>,
    holders: Cell<usize>,
    memory: RefCell<Charge>,
}

/// Returns the text and the parsed form of the selector among a consumer's arguments, if there is one.
///
/// # Errors
/// Fails if the selector is invalid.
pub(crate) fn parse_selector(arguments: &Table) -> Result<Option<(&str, JmsSelector)>, Exception> {
    let Some(value) = arguments.get(SELECTOR) else { return Ok(None) };
    let invalid =
        |reason: &str| ReplyCode::PreconditionFailed.because(format!("invalid arg '{SELECTOR}': {reason}"));
    let text = value.as_str().ok_or_else(|| invalid("expected a string"))?;
    let selector = JmsSelector::parse_sql(text).map_err(|error| invalid(&error.to_string()))?;
    Ok(Some((text, selector)))
}

/// Sets the header `x-delivery-count` of a message that was delivered before.
pub(super) fn set_delivery_count(message: &mut Message, earlier_deliveries: u16) {
    if earlier_deliveries > 0 {
        message.edit_headers(|headers| headers.set(DELIVERY_COUNT, Value::Long(earlier_deliveries.into())));
    }
}

/// Implements [`Store::browse`](super::Store::browse).
pub(super) async fn browse(
    store: &dyn Searchable,
    browse: Browse,
    client: ClientKey,
) -> Result<Page, StoreError> {
    let selector = browse.selector.as_deref().map(JmsSelector::parse_sql).transpose();
    let search = Search::new(selector.map_err(|_| ErrorCode::InvalidRequest)?);
    let limits = TakeLimits { messages_max: browse.messages_max, bytes_max: TAKE_BYTES_MAX, client };
    next_page(store, search, browse.cursor, Request { holder: None, limits, has_counts: true }).await
}

/// Implements [`Store::take_at`](super::Store::take_at).
pub(super) async fn take_at(
    store: &dyn Searchable,
    holder: HolderId,
    offset: i64,
    client: ClientKey,
) -> Result<Vec<StoredMessage>, StoreError> {
    let search = Search { last: Some(offset), ..Search::default() };
    let limits = TakeLimits { messages_max: 1, bytes_max: TAKE_BYTES_MAX, client };
    let request = Request { holder: Some(holder), limits, has_counts: false };
    let page = next_page(store, search, Cursor::at(offset), request).await?;
    if page.is_end || !page.messages.is_empty() { Ok(page.messages) } else { Err(StoreError::Unavailable) }
}

/// Searches from a cursor until there are matches, for at most [`BROWSE_STEPS_MAX`] steps.
async fn next_page(
    store: &dyn Searchable,
    search: Search,
    cursor: Cursor,
    request: Request,
) -> Result<Page, StoreError> {
    let levels = cursor.0.into_iter().map(|next| Position { next, ..Position::default() }).collect();
    let search = RefCell::new(Search { levels, ..search });
    let mut steps = 0;
    loop {
        let Found { messages, status } = store.search(&search, request).await?;
        steps += 1;
        match status {
            Status::Stalled if messages.is_empty() => return Err(StoreError::Full { accepts: 0 }),
            Status::Unfinished if messages.is_empty() && steps < BROWSE_STEPS_MAX => {
                reactor::yield_if_needed().await;
            }
            _ => {
                let cursor = Cursor(search.borrow().levels.iter().map(|position| position.next).collect());
                return Ok(Page { messages, cursor, is_end: status == Status::Finished });
            }
        }
    }
}

impl Search {
    /// Starts a search. Without a selector, every message matches.
    pub(super) fn new(selector: Option<JmsSelector>) -> Self {
        Self { selector, ..Self::default() }
    }

    /// Returns whether the search extends to an offset.
    pub(super) fn reaches(&self, offset: i64) -> bool {
        self.last.is_none_or(|last| offset <= last)
    }

    /// Returns the message that the next step examines first.
    pub(super) fn candidate(&mut self, index: &dyn ReadyIndex) -> Option<Candidate> {
        self.candidate_up_to(index.highest_level(), index)
    }

    /// Examines up to [`RECORDS_PER_STEP`] messages that need no read. It never passes a match that it does not return.
    pub(super) fn step(&mut self, store: &mut dyn Searched, request: Request) -> Found {
        let (mut messages, mut bytes, mut highest) = (Vec::new(), 0, store.highest_level());
        self.stalled_at = None;
        for _ in 0..self.selector.as_ref().map_or(RECORDS_PER_STEP, |it| it.scale_step(RECORDS_PER_STEP)) {
            let Some(Candidate { level, offset, is_returned }) = self.candidate_up_to(highest, &*store)
            else {
                return Found { messages, status: Status::Finished };
            };
            if messages.len() >= request.limits.messages_max as usize {
                break;
            }
            highest = level;
            let (position, mut selected) = (&mut self.levels[usize::from(level)], None);
            if is_returned || offset >= position.next {
                let (message, deliveries) = match store.look_up(offset) {
                    Lookup::Ready(message, deliveries) => (message, deliveries),
                    Lookup::Removed => continue,
                    Lookup::NeedsRead => break,
                };
                if self.selector.as_ref().is_none_or(|selector| selector.selects(&message.properties())) {
                    bytes += message.bytes();
                    if bytes > request.limits.bytes_max && !messages.is_empty() {
                        break;
                    }
                    selected = Some((message, deliveries));
                } else if let Some(holder) = request.holder {
                    store.decline(holder, offset);
                }
            }
            let claim = request.holder.filter(|_| selected.is_some()).map(|it| store.acquire(it, offset));
            if claim.map_or_else(|| !store.skip(level, offset), |claim| claim == Claim::NoRoom) {
                self.stalled_at = Some(offset);
                return Found { messages, status: Status::Stalled };
            }
            position.returned.remove(0..offset + 1);
            position.next = position.next.max(offset + 1);
            self.examined += 1;
            if let Some((message, deliveries)) = selected.filter(|_| claim != Some(Claim::Blocked)) {
                // A rare match must not keep the buffer of a whole read alive.
                let mut message = if message.bytes() < TAKE_BYTES_MAX { message.detached() } else { message };
                if request.has_counts {
                    set_delivery_count(&mut message, deliveries);
                }
                messages.push(StoredMessage { offset, is_redelivered: deliveries > 0, message });
            }
        }
        Found { messages, status: Status::Unfinished }
    }

    /// Makes the search examine offsets again. If it then has more than `ranges_max` such ranges, it rewinds to the
    /// highest one of the level instead of remembering that.
    pub(super) fn note_returned(&mut self, level: u8, offsets: Range<i64>, ranges_max: usize) {
        let Some(position) = self.levels.get_mut(usize::from(level)) else { return };
        position.returned.insert(offsets.start..offsets.end.min(position.next), ());
        if self.returned_ranges() > ranges_max {
            let position = &mut self.levels[usize::from(level)];
            position.next =
                position.returned.within(ALL).next_back().map_or(position.next, |(last, ())| last.start);
            position.returned.remove(position.next..i64::MAX);
        }
    }

    fn returned_ranges(&self) -> usize {
        self.levels.iter().map(|position| position.returned.range_count()).sum()
    }

    fn candidate_up_to(&mut self, highest: u8, index: &dyn ReadyIndex) -> Option<Candidate> {
        self.levels.resize_with(self.levels.len().max(usize::from(highest) + 1), Position::default);
        (0..=highest).rev().find_map(|level| {
            let position = &mut self.levels[usize::from(level)];
            while let Some(from) = position.returned.first_offset() {
                let offset = index.first_ready_from(level, from).unwrap_or(i64::MAX);
                // The messages before that one have left the queue again.
                position.returned.remove(from..offset);
                if offset <= from {
                    return Some(Candidate { level, offset, is_returned: true });
                }
            }
            let offset = index.first_ready_from(level, position.next)?;
            self.reaches(offset).then_some(Candidate { level, offset, is_returned: false })
        })
    }
}

impl Selections {
    pub(super) fn new(context: &Context) -> Rc<Self> {
        Rc::new(Self {
            pool: context.shard.ledger.pool(Budget::MessagingConsumers).clone(),
            holders: RefCell::default(),
            counting: RefCell::default(),
            searches: RefCell::default(),
            idle: RefCell::default(),
            has_timer: Cell::new(false),
            steps: Cell::new(0),
        })
    }

    /// Applies the arguments of a new holder. Its gateway has admitted it within the memory for consumers.
    ///
    /// # Errors
    /// Fails like [`parse_selector`], without a change.
    pub(super) fn add(&self, holder: HolderId, arguments: &Table) -> Result<(), Exception> {
        if let Some((text, selector)) = parse_selector(arguments)? {
            let mut searches = self.searches.borrow_mut();
            let shared = searches
                .entry(text.into())
                .or_insert_with_key(|text| self.share(Rc::clone(text), Search::new(Some(selector))));
            shared.holders.set(shared.holders.get() + 1);
            shared.update_charge();
            self.idle.borrow_mut().retain(|(idle, _)| *idle != shared.text);
            self.holders.borrow_mut().insert(holder, Rc::clone(shared));
        }
        if arguments.get(COUNTS).and_then(Value::as_bool) == Some(true) {
            self.counting.borrow_mut().insert(holder);
        }
        Ok(())
    }

    /// Forgets a holder. A search that took more than one step outlives its last holder for a while.
    pub(super) fn remove(self: &Rc<Self>, holder: HolderId) {
        self.counting.borrow_mut().remove(&holder);
        let Some(shared) = self.holders.borrow_mut().remove(&holder) else { return };
        shared.holders.set(shared.holders.get() - 1);
        if shared.holders.get() == 0 {
            self.retire(&shared);
        }
    }

    /// Changes the ID of a holder.
    pub(super) fn rename(&self, old: HolderId, new: HolderId) {
        let (mut holders, mut counting) = (self.holders.borrow_mut(), self.counting.borrow_mut());
        if let Some(shared) = holders.remove(&old) {
            holders.insert(new, shared);
        }
        if counting.remove(&old) {
            counting.insert(new);
        }
    }

    /// Removes and returns all holders and searches.
    pub(super) fn release(&self) -> ReleasedSelections {
        let mut holders = BTreeMap::<Rc<str>, Vec<HolderId>>::new();
        for (holder, shared) in self.holders.take() {
            holders.entry(Rc::clone(&shared.text)).or_default().push(holder);
        }
        self.idle.take();
        let searches = self.searches.take().into_iter().map(|(text, shared)| {
            (text.to_string(), shared.search.take(), holders.remove(&text).unwrap_or_default())
        });
        ReleasedSelections { searches: searches.collect(), counting: self.counting.take() }
    }

    /// Adds the holders and searches of the previous store.
    pub(super) fn adopt(self: &Rc<Self>, released: ReleasedSelections) {
        self.counting.replace(released.counting);
        for (text, search, holders) in released.searches {
            let shared = self.share(text.into(), search);
            shared.holders.set(holders.len());
            shared.update_charge();
            self.searches.borrow_mut().insert(Rc::clone(&shared.text), Rc::clone(&shared));
            if holders.is_empty() {
                self.retire(&shared);
            }
            self.holders.borrow_mut().extend(holders.into_iter().map(|holder| (holder, Rc::clone(&shared))));
        }
    }

    fn share(&self, text: Rc<str>, search: Search) -> Rc<SharedSearch> {
        let memory = RefCell::new(self.pool.empty_charge(&Owner::BROKER));
        Rc::new(SharedSearch { search: RefCell::new(search), text, holders: Cell::new(0), memory })
    }

    /// Drops a search without holders, now or after its idle lifetime.
    fn retire(self: &Rc<Self>, shared: &SharedSearch) {
        if shared.search.borrow().examined <= RECORDS_PER_STEP as u64 || !self.has_spare_memory() {
            self.searches.borrow_mut().remove(&shared.text);
            return;
        }
        self.idle.borrow_mut().push_back((Rc::clone(&shared.text), reactor::now() + IDLE_SEARCH_LIFETIME));
        self.drop_idle();
        if !self.has_timer.replace(true) {
            let this = Rc::downgrade(self);
            endpoint::spawn("idle-searches", async move {
                while let Some(due) = this.upgrade().and_then(|this| this.drop_idle()) {
                    reactor::sleep_until(due).await;
                }
                if let Some(this) = this.upgrade() {
                    this.has_timer.set(false);
                }
            })
            .detach();
        }
    }

    /// Forgets all holders and searches.
    pub(super) fn clear(&self) {
        self.holders.take();
        self.counting.take();
        self.searches.take();
        self.idle.take();
    }

    pub(super) fn has_searches(&self) -> bool {
        !self.searches.borrow().is_empty()
    }

    /// Returns the search of a holder that has a selector.
    pub(super) fn search_of(&self, holder: HolderId) -> Option<Rc<SharedSearch>> {
        self.holders.borrow().get(&holder).cloned()
    }

    pub(super) fn has_counts(&self, holder: HolderId) -> bool {
        self.counting.borrow().contains(&holder)
    }

    /// Returns the number of steps that the searches of holders have completed.
    pub(super) fn steps(&self) -> u64 {
        self.steps.get()
    }

    /// Implements [`Store::take`](super::Store::take) for a holder with a selector, and returns `None` for any other.
    pub(super) fn take<'a>(
        &'a self,
        store: &'a dyn Searchable,
        holder: HolderId,
        limits: TakeLimits,
    ) -> Option<StoreFuture<'a, Vec<StoredMessage>>> {
        let shared = self.search_of(holder)?;
        let request = Request { holder: Some(holder), limits, has_counts: self.has_counts(holder) };
        Some(Box::pin(async move {
            let found = store.search(&shared.search, request).await?;
            self.steps.set(self.steps.get() + u64::from(found.status != Status::Stalled));
            shared.update_charge();
            Ok(found.messages)
        }))
    }

    /// Makes all searches examine messages of a level again, because they are about to return to the queue.
    pub(super) fn note_returned(&self, level: u8, offsets: Range<i64>) {
        for shared in self.searches.borrow().values() {
            let ranges_max = if self.has_spare_memory() { RETURNED_RANGES_MAX } else { 0 };
            shared.search.borrow_mut().note_returned(level, offsets.clone(), ranges_max);
            shared.update_charge();
        }
    }

    /// Returns whether memory may be spent on avoiding rescans. Half of the pool is left for new consumers.
    fn has_spare_memory(&self) -> bool {
        self.pool.used() < self.pool.limit() / 2
    }

    /// Drops the idle searches that are too old or too many. Returns when the next one is due.
    fn drop_idle(&self) -> Option<Instant> {
        let mut idle = self.idle.borrow_mut();
        loop {
            let (text, due) = idle.front()?;
            if *due > reactor::now() && idle.len() <= IDLE_SEARCHES_MAX {
                return Some(*due);
            }
            self.searches.borrow_mut().remove(text);
            idle.pop_front();
        }
    }
}

impl SharedSearch {
    fn update_charge(&self) {
        let search = self.search.borrow();
        let selector_bytes = self.text.len() + search.selector.as_ref().map_or(0, JmsSelector::memory_bytes);
        let position_bytes =
            search.levels.len() * size_of::<Position>() + search.returned_ranges() * RETURNED_RANGE_BYTES;
        self.memory.borrow_mut().resize(SEARCH_BYTES + selector_bytes + position_bytes);
    }
}
