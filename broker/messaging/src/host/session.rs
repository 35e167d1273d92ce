//! The hosts' end of a session.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::{Rc, Weak};

use broker_config::ids::ShardAddress;
use futures_util::future::select;
use reactor::Instant;
use reactor::sync::Semaphore;
use wire::amqp::Exception;

use super::queue::{Host, Job, Resumption};
use super::{Response, registry};
use crate::consume::endpoint::{self, Endpoint};
use crate::consume::protocol::{Batch, Command, Event, Reply, RequestId, Resume, SubscriptionId};
use crate::limits::{
    SESSION_FENCED_TIMEOUT, SESSION_KEEP_ALIVE_INTERVAL, SESSION_TIMEOUT, SESSION_WINDOW_BYTES,
};
use crate::store::HolderId;
use crate::topology::QueuePart;
use crate::{Messaging, consume};

/// The subscriptions of one gateway at the hosts on this shard.
pub(super) struct Session {
    pub(super) endpoint: Endpoint<Event>,
    /// The bytes that hosts may still take from their stores for this session.
    pub(super) window: Semaphore,
    pub(super) subscriptions: RefCell<BTreeMap<SubscriptionId, (Weak<Host>, HolderId)>>,
    pub(super) last_contact: Cell<Instant>,
}

/// Sends the reply to a command. If it is dropped first, the reply is [`Reply::Unavailable`].
pub(super) struct Responder {
    pub(super) session: Rc<Session>,
    request: RequestId,
    reply: Reply,
}

impl Responder {
    pub(super) fn respond(mut self, reply: Reply) {
        self.reply = reply;
    }

    pub(super) fn reject(self, exception: Exception) {
        self.respond(Reply::Rejected(exception.code as u16, exception.reason));
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        self.session
            .endpoint
            .send(Event::Reply(self.request, std::mem::replace(&mut self.reply, Reply::Unavailable)));
    }
}

/// Opens a session, and returns its ID.
pub(super) fn open(messaging: &Rc<Messaging>, gateway: ShardAddress) -> u64 {
    let id = messaging.hosts.next_id();
    let session = Rc::new(Session {
        endpoint: Endpoint::new(gateway, messaging.context.address()),
        window: Semaphore::new(SESSION_WINDOW_BYTES),
        subscriptions: RefCell::default(),
        last_contact: Cell::new(reactor::now()),
    });
    messaging.hosts.sessions.borrow_mut().insert(id, Rc::downgrade(&session));
    endpoint::spawn("host-session", session.run(Rc::clone(messaging), id)).detach();
    id
}

/// Applies a batch of commands, unless it is a repetition.
pub(super) fn receive(messaging: &Rc<Messaging>, batch: Batch<Command>) -> Response {
    let sessions = &messaging.hosts.sessions;
    let session = sessions.borrow().get(&batch.session).and_then(Weak::upgrade);
    let Some(session) = session.filter(|session| !session.endpoint.is_ended()) else {
        return Response::UnknownSession;
    };
    if session.endpoint.is_remote {
        session.last_contact.set(reactor::now());
    }
    if session.endpoint.accept(batch.sequence) {
        if batch.sequence == 0 {
            // The gateway has given up its earlier sessions. Their consumers must leave before they subscribe again.
            let sessions = sessions.borrow();
            let earlier = sessions.range(..batch.session).filter_map(|(_, earlier)| earlier.upgrade());
            earlier
                .filter(|earlier| earlier.endpoint.peer == session.endpoint.peer)
                .for_each(|earlier| earlier.end());
        }
        batch.items.into_iter().for_each(|command| session.apply(messaging, command));
    }
    Response::Accepted
}

impl Session {
    /// Applies credit and settlements at once. Commands that must not overlap with a read become jobs of their host.
    fn apply(self: &Rc<Self>, messaging: &Rc<Messaging>, command: Command) {
        let responder = |request| Responder { session: Rc::clone(self), request, reply: Reply::Unavailable };
        match command {
            Command::KeepAlive => {}
            Command::Subscribe(request, subscribe) => {
                let responder = responder(request);
                if let Ok(host) = registry::host(messaging, subscribe.part) {
                    let holder = HolderId(messaging.hosts.next_id());
                    self.subscriptions
                        .borrow_mut()
                        .insert(subscribe.subscription, (Rc::downgrade(&host), holder));
                    host.push(holder, Job::Subscribe(subscribe, responder));
                }
            }
            Command::Resume(request, resume) => {
                let responder = responder(request);
                // A reassignment starts a new host on the same shard, and either node may learn of it first.
                if let Ok(host) = registry::host(messaging, resume.part)
                    && host.term == resume.host_term
                {
                    let is_accepted = self.resume(messaging, &host, *resume);
                    responder.respond(Reply::Resumed { is_accepted, instance: host.instance });
                }
            }
            Command::Credit(id, credit) => self.with_host(id, |host, holder| host.add_credit(holder, credit)),
            Command::Settle { subscription, start, end, settlement } => {
                self.with_host(subscription, |host, holder| host.settle(holder, start..end, settlement));
            }
            Command::Annotate(id, annotated) => {
                self.with_host(id, |host, holder| host.annotate(holder, *annotated));
            }
            Command::SetPrefetch(id, prefetch) => {
                self.with_host(id, |host, holder| host.set_prefetch(holder, prefetch));
            }
            Command::Progress(id) => self.with_host(id, Host::note_progress),
            Command::Pause(id) => self.push(id, Job::Pause),
            Command::Drain(request, id) => {
                let responder = responder(request);
                self.with_host(id, |host, holder| host.request_drain(holder, responder));
            }
            Command::Get(request, id) => self.push(id, Job::Take(None, responder(request))),
            Command::Take(request, id, wanted) => self.push(id, Job::Take(Some(wanted), responder(request))),
            Command::Cancel(request, id) => self.push(id, Job::Cancel(responder(request))),
            Command::Close(request, id) => {
                self.push(id, Job::Close(request.map(responder)));
                self.subscriptions.borrow_mut().remove(&id);
            }
            Command::Disconnect(request, id) => {
                self.push(id, Job::Disconnect(Some(responder(request))));
                self.subscriptions.borrow_mut().remove(&id);
            }
            Command::Synchronize(request) => responder(request).respond(Reply::Done),
            Command::Commit { request, part, instance } => {
                commit(messaging, part, instance, responder(request));
            }
        }
    }

    /// Adds the subscriptions of a previous host, and returns `true`, if `host` is still waiting for them.
    fn resume(self: &Rc<Self>, messaging: &Messaging, host: &Rc<Host>, resume: Resume) -> bool {
        let (mut state, mut known) = (host.state.borrow_mut(), self.subscriptions.borrow_mut());
        let Resume { epoch, settlements, annotations, subscriptions, .. } = resume;
        if state.resumptions.is_none()
            || subscriptions.iter().any(|(it, _)| known.contains_key(&it.subscription))
        {
            return false;
        }
        let mut holders = Vec::new();
        for (subscribe, held) in subscriptions {
            let holder = HolderId(messaging.hosts.next_id());
            known.insert(subscribe.subscription, (Rc::downgrade(host), holder));
            state.add_subscriber(holder, self, subscribe);
            holders.push((holder, held));
        }
        state.resumptions.get_or_insert_default().push(Resumption {
            gateway: self.endpoint.peer,
            epoch,
            settlements,
            annotations,
            holders,
        });
        host.resumed.notify_all();
        true
    }

    fn with_host(&self, id: SubscriptionId, apply: impl FnOnce(&Host, HolderId)) {
        let entry =
            self.subscriptions.borrow().get(&id).and_then(|(host, holder)| Some((host.upgrade()?, *holder)));
        if let Some((host, holder)) = entry {
            apply(&host, holder);
        }
    }

    fn push(&self, id: SubscriptionId, job: Job) {
        self.with_host(id, |host, holder| host.push(holder, job));
    }

    async fn run(self: Rc<Self>, messaging: Rc<Messaging>, id: u64) {
        let from = messaging.context.address();
        let is_accepted = |response| matches!(response, consume::Response::Accepted);
        let send_events =
            self.endpoint.run(&messaging, id, |batch| consume::Request { from, batch }, is_accepted);
        if self.endpoint.is_remote {
            select(pin!(send_events), pin!(self.wait_for_silence(&messaging))).await;
        } else {
            send_events.await;
        }
        self.end();
        messaging.hosts.sessions.borrow_mut().remove(&id);
    }

    async fn wait_for_silence(&self, messaging: &Messaging) {
        loop {
            reactor::sleep(SESSION_KEEP_ALIVE_INTERVAL).await;
            let is_live = messaging.topology().image.is_live(self.endpoint.peer.node);
            if self.last_contact.get().elapsed()
                > if is_live { SESSION_TIMEOUT } else { SESSION_FENCED_TIMEOUT }
            {
                return;
            }
        }
    }

    fn end(&self) {
        self.endpoint.end();
        for (host, holder) in self.subscriptions.take().into_values() {
            if let Some(host) = host.upgrade() {
                host.push(holder, Job::Disconnect(None));
            }
        }
    }
}

fn commit(messaging: &Messaging, part: QueuePart, instance: u64, responder: Responder) {
    let Some(host) = messaging.hosts.running(part).filter(|host| host.instance == instance) else { return };
    endpoint::spawn("host-commit", async move {
        if let Ok(store) = host.loaded().await
            && store.commit().await.is_ok()
        {
            responder.respond(Reply::Done);
        }
    })
    .detach();
}
