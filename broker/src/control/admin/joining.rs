//! The admin port of a node that has no metadata yet: it may wait for the others, or for `cluster replace`, for any time.

use std::io;

use axum::Router;
use axum::http::header;
use axum::routing::get;
use tokio::sync::oneshot;

use super::listener::Bounded;
use super::{ADMIN_ANSWER_WITHIN, ADMIN_CONNECTIONS_MAX, PLAIN_TEXT, health};

const WAITS: &str = "starting: it waits for its place in the cluster; its log says why";
const METRICS: &str =
    "# HELP corelane_ready 1 while `/health/ready` is 200\n# TYPE corelane_ready gauge\ncorelane_ready 0\n";

/// Until it is dropped.
pub(super) type Answering = oneshot::Sender<()>;

pub(super) fn answer(listener: std::net::TcpListener) -> io::Result<Answering> {
    let (answering, mut ended) = oneshot::channel();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let serve = async move {
        // Most starts are quicker, and have more to say.
        if tokio::time::timeout(ADMIN_ANSWER_WITHIN, &mut ended).await.is_ok() {
            return Ok(());
        }
        let router = Router::new()
            .route("/metrics", get(([(header::CONTENT_TYPE, PLAIN_TEXT)], METRICS)))
            .route("/health/live", get(async || health(std::iter::empty())))
            .fallback(async || health(std::iter::once(WAITS.to_owned())));
        let listener = Bounded::new(tokio::net::TcpListener::from_std(listener)?, ADMIN_CONNECTIONS_MAX);
        axum::serve(listener, router).with_graceful_shutdown(async { drop(ended.await) }).await
    };
    std::thread::Builder::new().name("admin".to_owned()).spawn(move || runtime.block_on(serve))?;
    Ok(answering)
}
