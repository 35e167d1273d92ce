//! Where the long work of consumer groups is done: plans on the shard, with pauses; expressions on threads of their own. A shard does one
//! of each kind at a time, and clients take turns.

use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};

use reactor::SideThread;
use storage::Origin;
use storage::fair_turns::{FairTurn, FairTurns};
use wire::kafka::{ErrorCode, Str};

use super::group::consumer::{Matched, Refused, Unmatched, expression};
use super::limits;
use crate::session::Session;
use crate::shard::shard::Shard;

/// Three, so that no heartbeat waits while all topics are gone over, and no quick expression for a slow one of another shard.
static TRIES: SideThread = SideThread::new("regex-try", limits::EXPRESSION_CALLS_MAX);
static COMPILES: SideThread = SideThread::new("regex-compile", limits::EXPRESSION_CALLS_MAX);
static MATCHES: SideThread = SideThread::new("regex-match", limits::EXPRESSION_CALLS_MAX);

/// The turns of one shard.
pub struct Jobs {
    pub(super) plans: Rc<FairTurns>,
    compiles: Rc<FairTurns>,
    matches: Rc<FairTurns>,
    lists: Rc<FairTurns>,
}

impl Jobs {
    pub(super) fn new() -> Self {
        let [plans, compiles, matches, lists] = [1; _].map(FairTurns::new);
        Self { plans, compiles, matches, lists }
    }

    /// Whether members may subscribe by this expression.
    pub async fn check(&self, origin: Origin, text: Str) -> Result<(), Refused> {
        let _turn = self.compiles.take(origin).await;
        let compiled = aside(&COMPILES, move |_| expression::compile(&text).map(drop)).await;
        let invalid = |why| {
            Refused::new(
                ErrorCode::InvalidRegularExpression,
                format!("The regular expression is not valid: {why}."),
            )
        };
        compiled.map_err(|_| ErrorCode::CoordinatorLoadInProgress)?.map_err(invalid)
    }

    /// To keep a list for [`Self::filter`]. Nobody waits for this with the turn of long answers.
    pub async fn turn_to_list(&self, origin: Origin) -> FairTurn {
        self.lists.take(origin).await
    }

    /// Those things whose names match, for who lists them.
    pub async fn filter<T: Send + 'static>(
        &self,
        origin: Origin,
        text: Str,
        all: Vec<T>,
        name: fn(&T) -> &str,
    ) -> Result<Vec<T>, ErrorCode> {
        let _turn = self.matches.take(origin).await;
        let work = move |began: Instant| {
            let (expression, mut kept) = (expression::compile(&text).ok()?, Vec::new());
            for one in all {
                if began.elapsed() > Duration::from_millis(limits::FILTER_MS_MAX) {
                    return None;
                }
                kept.extend(expression.is_match(name(&one).as_bytes()).then_some(one));
            }
            Some(kept)
        };
        aside(&MATCHES, work)
            .await
            .map_err(|_| ErrorCode::CoordinatorLoadInProgress)?
            .ok_or(ErrorCode::InvalidRegularExpression)
    }

    /// Among the topics that the client may know of; not if it `is_wanted` no more when its turn has come.
    pub(super) async fn matching(
        &self,
        shard: &Shard,
        (origin, session): (Origin, Session),
        text: Str,
        is_wanted: impl Fn() -> bool,
    ) -> Result<Matched, Unmatched> {
        let within = async |thread: &SideThread, patience: Duration| {
            let _turn = self.matches.take_for(origin, patience).await;
            if !is_wanted() {
                return Err(Unmatched::NotNow);
            }
            let (image, session, text) = (shard.image(), session.clone(), text.clone());
            let work = move |began: Instant| {
                let names = image.seen_by(&session).all_from("").flatten().map(|topic| topic.name.as_str());
                expression::matching(&text, image.version(), names, || began.elapsed() > patience)
            };
            aside(thread, work).await.unwrap_or(Err(Unmatched::NotNow))
        };
        match within(&TRIES, Duration::from_millis(limits::MATCH_FIRST_MS)).await {
            outcome @ (Ok(_) | Err(Unmatched::NotNow)) => outcome,
            Err(_) => within(&MATCHES, Duration::from_millis(limits::MATCH_MS_MAX)).await,
        }
    }
}

/// The thread shares its core with a shard, so it rests for as long as it has worked.
async fn aside<T: Send + 'static>(
    thread: &SideThread,
    work: impl FnOnce(Instant) -> T + Send + 'static,
) -> io::Result<T> {
    let call = move || {
        let began = Instant::now();
        let result = work(began);
        std::thread::sleep(began.elapsed());
        Ok(result)
    };
    thread.call(call).await
}
