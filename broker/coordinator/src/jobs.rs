//! Schedules the long-running work of consumer groups.
//!
//! Target assignments are computed on the shard with cooperative yields, and regexes are evaluated on
//! dedicated threads. A shard runs one job of each kind at a time, and clients are queued fairly.

use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};

use broker_filter::regex::LinearRegex;
use broker_metadata::session::Session;
use broker_shard::shard::Shard;
use reactor::BlockingThread;
use reactor::resource::ClientKey;
use reactor::resource::{FairPermit, FairSemaphore};
use wire::kafka::{ErrorCode, Str};

use super::group::consumer::{GroupError, ResolveError, ResolvedRegex, subscription_regex};
use super::limits;

/// Runs the short first attempt at each regex. Using three threads keeps heartbeats from waiting for a scan
/// of all topics, and fast regexes from waiting for another shard's slow one.
static FIRST_ATTEMPT_THREAD: BlockingThread = BlockingThread::new("regex-try", limits::REGEX_QUEUE_LEN_MAX);
static COMPILE_THREAD: BlockingThread = BlockingThread::new("regex-compile", limits::REGEX_QUEUE_LEN_MAX);
static MATCH_THREAD: BlockingThread = BlockingThread::new("regex-match", limits::REGEX_QUEUE_LEN_MAX);

/// The job queues of one shard.
pub struct JobScheduler {
    pub(super) assignments: Rc<FairSemaphore>,
    compiles: Rc<FairSemaphore>,
    matches: Rc<FairSemaphore>,
    lists: Rc<FairSemaphore>,
}

impl JobScheduler {
    pub(super) fn new() -> Self {
        let [assignments, compiles, matches, lists] = [1; _].map(FairSemaphore::new);
        Self { assignments, compiles, matches, lists }
    }

    /// Checks that `pattern` is a valid subscription regex.
    pub async fn validate_regex(&self, client_key: ClientKey, pattern: Str) -> Result<(), GroupError> {
        let _permit = self.compiles.acquire(client_key).await;
        let compiled = run_on_thread(&COMPILE_THREAD, move |_| LinearRegex::kafka(&pattern).map(drop)).await;
        let invalid = |reason| {
            GroupError::new(
                ErrorCode::InvalidRegularExpression,
                format!("The regular expression is invalid: {reason}."),
            )
        };
        compiled.map_err(|_| ErrorCode::CoordinatorLoadInProgress)?.map_err(invalid)
    }

    /// Acquires the permit to hold a list for [`Self::filter`]. The caller must not hold a large-response
    /// permit while waiting.
    pub async fn acquire_list_permit(&self, client_key: ClientKey) -> FairPermit {
        self.lists.acquire(client_key).await
    }

    /// Returns the items whose `name` matches `pattern`. Used by listing requests.
    pub async fn filter<T: Send + 'static>(
        &self,
        client_key: ClientKey,
        pattern: Str,
        items: Vec<T>,
        name: fn(&T) -> &str,
    ) -> Result<Vec<T>, ErrorCode> {
        let _permit = self.matches.acquire(client_key).await;
        let work = move |started: Instant| {
            let (regex, mut matching) = (LinearRegex::kafka(&pattern).ok()?, Vec::new());
            for item in items {
                if started.elapsed() > Duration::from_millis(limits::REGEX_FILTER_TIMEOUT_MS) {
                    return None;
                }
                matching.extend(regex.is_match(name(&item).as_bytes()).then_some(item));
            }
            Some(matching)
        };
        run_on_thread(&MATCH_THREAD, work)
            .await
            .map_err(|_| ErrorCode::CoordinatorLoadInProgress)?
            .ok_or(ErrorCode::InvalidRegularExpression)
    }

    /// Resolves a subscription regex against the topics that `session` may describe.
    ///
    /// The work is skipped if `is_wanted` returns false once the job reaches the front of the queue.
    pub(super) async fn resolve_regex(
        &self,
        shard: &Shard,
        client_key: ClientKey,
        session: Session,
        pattern: Str,
        is_wanted: impl Fn() -> bool,
    ) -> Result<ResolvedRegex, ResolveError> {
        let attempt = async |thread: &BlockingThread, timeout: Duration| {
            let _permit = self.matches.acquire_for(client_key, timeout).await;
            if !is_wanted() {
                return Err(ResolveError::Skipped);
            }
            let (image, session, pattern) = (shard.image(), session.clone(), pattern.clone());
            let work = move |started: Instant| {
                let names = image.view_for(&session).iter_from("").flatten().map(|topic| topic.name.as_str());
                subscription_regex::resolve(&pattern, image.version(), names, || started.elapsed() > timeout)
            };
            run_on_thread(thread, work).await.unwrap_or(Err(ResolveError::Skipped))
        };
        match attempt(&FIRST_ATTEMPT_THREAD, Duration::from_millis(limits::REGEX_FIRST_ATTEMPT_TIMEOUT_MS))
            .await
        {
            outcome @ (Ok(_) | Err(ResolveError::Skipped)) => outcome,
            Err(_) => attempt(&MATCH_THREAD, Duration::from_millis(limits::REGEX_TIMEOUT_MS)).await,
        }
    }
}

/// Runs `work` on `thread`, which then sleeps for as long as it worked because it shares a core with a shard.
async fn run_on_thread<T: Send + 'static>(
    thread: &BlockingThread,
    work: impl FnOnce(Instant) -> T + Send + 'static,
) -> io::Result<T> {
    let call = move || {
        let started = Instant::now();
        let result = work(started);
        std::thread::sleep(started.elapsed());
        Ok(result)
    };
    thread.call(call).await
}
