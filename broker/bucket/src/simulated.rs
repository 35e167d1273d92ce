//! An object store in memory for the deterministic simulator, whose calls can be lost, late or ambiguous.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use reactor::Priority;

use crate::bucket::{Bucket, BucketOptions};
use crate::error::BucketError;
use crate::limits::{LIST_KEYS_MAX, QUEUED_CALLS_MAX};
use crate::object::{Block, verify_blocks};
use crate::request::{Call, Listed, Request, Response};

thread_local! {
    /// The buckets of `sim://` URLs. All machines of a simulation run on one thread.
    static REGISTERED: RefCell<BTreeMap<String, Bucket>> = RefCell::default();
}

/// The kind of a simulated call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Writes or copies an object.
    Put,
    /// Writes an object unless it exists.
    Create,
    /// Reads an object or its size.
    Get,
    /// Deletes an object.
    Delete,
    /// Lists a directory.
    List,
}

/// The outcome of a simulated call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// The call takes effect after the delay, and returns its result.
    Normal(Duration),
    /// The call fails after the delay, and has no effect.
    Lost(Duration),
    /// The call takes effect after the delay, but fails.
    Ambiguous(Duration),
    /// The call fails at once, but takes effect after the delay.
    Late(Duration),
}

/// The probabilities with which calls meet each [`Fate`].
#[derive(Debug, Clone, Copy, Default)]
pub struct Faults {
    /// The probability of [`Fate::Lost`].
    pub lost: f64,
    /// The probability of [`Fate::Ambiguous`].
    pub ambiguous: f64,
    /// The probability of [`Fate::Late`].
    pub late: f64,
    /// The longest delay of any call.
    pub delay_max: Duration,
}

type Hook = Rc<dyn Fn(Operation, &str) -> Fate>;

/// A simulated store. Its clones share their objects.
#[derive(Clone, Default)]
pub struct SimulatedStore {
    /// The contents and the modification time of each object.
    objects: Rc<RefCell<BTreeMap<String, (Bytes, i64)>>>,
    hook: Rc<RefCell<Option<Hook>>>,
}

impl SimulatedStore {
    /// Returns a bucket whose calls run on the current reactor, so they survive a crash of the caller's machine.
    pub fn connect(&self) -> Bucket {
        let (store, (calls, received)) = (self.clone(), async_channel::bounded(QUEUED_CALLS_MAX));
        let serving = async move {
            while let Ok(call) = received.recv().await {
                reactor::spawn(Priority::Latency, "bucket-call", store.clone().run(call)).detach();
            }
        };
        reactor::spawn(Priority::Latency, "bucket", serving).detach();
        Bucket { url: "sim://".into(), options: Arc::default(), backend: None, calls }
    }

    /// Like [`Self::connect`], but makes the bucket available to [`Self::open`] as `sim://NAME`.
    pub fn register(&self, name: &str) {
        let url = format!("sim://{name}");
        let bucket = Bucket { url: url.as_str().into(), ..self.connect() };
        REGISTERED.with_borrow_mut(|registered| registered.insert(url, bucket));
    }

    /// Opens a bucket that was [registered](Self::register) on this thread.
    pub fn open(url: &str, _options: &BucketOptions) -> Result<Bucket, BucketError> {
        let bucket = REGISTERED.with_borrow(|registered| registered.get(url).cloned());
        bucket.ok_or_else(|| BucketError::Config(format!("no simulated store is registered as {url}")))
    }

    /// Lets `hook` decide the fate of each call from its kind and its key.
    pub fn set_hook(&self, hook: impl Fn(Operation, &str) -> Fate + 'static) {
        self.hook.replace(Some(Rc::new(hook)));
    }

    /// Chooses the fate of each call at random.
    pub fn set_faults(&self, faults: Faults) {
        let random = || (reactor::random_u64() >> 11) as f64 / (1_u64 << 53) as f64;
        self.set_hook(move |_, _| match (random(), faults.delay_max.mul_f64(random())) {
            (draw, delay) if draw < faults.lost => Fate::Lost(delay),
            (draw, delay) if draw < faults.lost + faults.ambiguous => Fate::Ambiguous(delay),
            (draw, delay) if draw < faults.lost + faults.ambiguous + faults.late => Fate::Late(delay),
            (_, delay) => Fate::Normal(delay),
        });
    }

    /// Returns all keys in order.
    pub fn keys(&self) -> Vec<String> {
        self.objects.borrow().keys().cloned().collect()
    }

    /// Returns the contents of an object.
    pub fn get(&self, key: &str) -> Option<Bytes> {
        self.objects.borrow().get(key).map(|(contents, _)| contents.clone())
    }

    /// Creates or replaces an object.
    pub fn insert(&self, key: &str, contents: Bytes) {
        self.objects.borrow_mut().insert(key.to_owned(), (contents, reactor::wall_clock_ms()));
    }

    /// Deletes an object.
    pub fn remove(&self, key: &str) {
        self.objects.borrow_mut().remove(key);
    }

    async fn run(self, Call { key, request, reply, .. }: Call) {
        let operation = match request {
            Request::Put(_) | Request::PutObject(_) | Request::CopyFrom(_) => Operation::Put,
            Request::Create(_) => Operation::Create,
            Request::Get(_) | Request::GetBlocks(_) | Request::Size => Operation::Get,
            Request::Delete => Operation::Delete,
            Request::List { .. } | Request::ListDirectories => Operation::List,
        };
        let hook = self.hook.borrow().clone();
        let fate = hook.map_or(Fate::Normal(Duration::ZERO), |hook| hook(operation, &key));
        let (Fate::Normal(delay) | Fate::Lost(delay) | Fate::Ambiguous(delay) | Fate::Late(delay)) = fate;
        // The caller gets `BucketError::Unavailable` when the sender is dropped.
        let reply = (!matches!(fate, Fate::Late(_))).then_some(reply);
        reactor::sleep(delay).await;
        if !matches!(fate, Fate::Lost(_)) {
            let result = self.execute(&key, request);
            if let (Fate::Normal(_), Some(reply)) = (fate, reply) {
                let _ = reply.send(result);
            }
        }
    }

    fn execute(&self, key: &str, request: Request) -> Result<Response, BucketError> {
        let get = |key: &str| self.get(key).ok_or_else(|| BucketError::NotFound(key.to_owned()));
        let get_range = |range: Range<u64>| {
            get(key)
                .map(|all| all.slice(all.len().min(range.start as usize)..all.len().min(range.end as usize)))
        };
        let dir = if key.is_empty() { String::new() } else { format!("{key}/") };
        let mut response = Response::default();
        match request {
            Request::Create(_) if get(key).is_ok() => return Err(BucketError::AlreadyExists(key.to_owned())),
            Request::Put(contents) | Request::Create(contents) => self.insert(key, contents),
            Request::PutObject(parts) => self.insert(key, parts.concat().into()),
            Request::Get(range) => response.data.push(get_range(range.unwrap_or(0..u64::MAX))?),
            Request::GetBlocks(blocks) => {
                let read = |block: &Block| get_range(block.position..block.position + u64::from(block.bytes));
                response.data = blocks.iter().map(read).collect::<Result<_, _>>()?;
                verify_blocks(key, &blocks, &response.data)?;
            }
            Request::Size => response.size = get(key)?.len() as u64,
            Request::Delete => self.remove(key),
            Request::CopyFrom(from) => self.insert(key, get(&from)?),
            Request::List { after } => {
                let objects = self.objects.borrow();
                let found =
                    objects.iter().filter(|(key, _)| key.starts_with(&dir) && Some(*key) > after.as_ref());
                for (key, (contents, modified_ms)) in found.take(LIST_KEYS_MAX) {
                    let bytes = contents.len() as u64;
                    response.listed.push(Listed { key: key.clone(), bytes, modified_ms: *modified_ms });
                }
            }
            Request::ListDirectories => {
                let child = |key: &String| Some(key.strip_prefix(&dir)?.split_once('/')?.0.to_owned());
                response.directories = self.keys().iter().filter_map(child).collect();
                response.directories.dedup();
            }
        }
        Ok(response)
    }
}
