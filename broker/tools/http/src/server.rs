//! Accepts HTTP/1.1 connections, closes the ones that stall, and drains them at shutdown.

use std::cell::Cell;
use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use broker_client::output::note;
use broker_security::auth::certificates::Certificates;
use futures_util::future::{Either, select};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_rustls::TlsAcceptor;

use crate::connection::Stream;
use crate::limits::{
    CONNECTIONS_MAX, DRAIN_TIMEOUT, FIRST_REQUEST_TIMEOUT, HEAD_BYTES_MAX, KEEP_ALIVE_TIMEOUT,
};
use crate::{Proxy, routes};

/// The pause after `accept` fails, usually for lack of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(2);

/// Serves requests until the proxy is stopped and the requests in progress have finished.
pub(crate) async fn serve(
    proxy: Proxy,
    listener: std::net::TcpListener,
    certificates: Option<Certificates>,
) -> io::Result<()> {
    let (proxy, permits) = (Rc::new(proxy), Arc::new(Semaphore::new(CONNECTIONS_MAX as usize)));
    let accepting = accept(&proxy, TcpListener::from_std(listener)?, certificates.as_ref(), &permits);
    select(pin!(accepting), pin!(maintain_until_stopped(&proxy, certificates.as_ref()))).await;
    let _ = timeout(DRAIN_TIMEOUT, permits.acquire_many(CONNECTIONS_MAX)).await;
    Ok(())
}

async fn accept(
    proxy: &Rc<Proxy>,
    listener: TcpListener,
    certificates: Option<&Certificates>,
    permits: &Arc<Semaphore>,
) {
    while let Ok(permit) = Arc::clone(permits).acquire_owned().await {
        let Ok((socket, _)) = listener.accept().await else {
            sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        let (proxy, tls) = (Rc::clone(proxy), certificates.map(|own| TlsAcceptor::from(own.server_config())));
        spawn_local(async move {
            proxy.metrics.connections.inc();
            let deadline = Cell::new(Some(Instant::now() + FIRST_REQUEST_TIMEOUT));
            select(pin!(serve_connection(&proxy, socket, tls, &deadline)), pin!(expiry(&deadline))).await;
            proxy.metrics.connections.dec();
            drop(permit);
        });
    }
}

/// Serves one connection. It clears `deadline` while a handler runs, because handlers have their own timeouts.
async fn serve_connection(
    proxy: &Proxy,
    socket: TcpStream,
    tls: Option<TlsAcceptor>,
    deadline: &Cell<Option<Instant>>,
) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let stream: Box<dyn Stream> = match tls {
        Some(tls) => Box::new(tls.accept(socket).await?),
        None => Box::new(socket),
    };
    let service = service_fn(|request| async move {
        deadline.set(None);
        let response = Box::pin(routes::respond(proxy, request)).await;
        deadline.set(Some(Instant::now() + KEEP_ALIVE_TIMEOUT));
        Ok::<_, Infallible>(response)
    });
    let mut builder = http1::Builder::new();
    // Without vectored writes, hyper would copy a response, and the copy would not count as buffered.
    builder.max_buf_size(HEAD_BYTES_MAX).writev(true).title_case_headers(true);
    let connection = pin!(builder.serve_connection(TokioIo::new(stream), service));
    match select(connection, pin!(stopped(proxy))).await {
        Either::Left((outcome, _)) => outcome.map_err(io::Error::other),
        Either::Right(((), mut connection)) => {
            connection.as_mut().graceful_shutdown();
            connection.await.map_err(io::Error::other)
        }
    }
}

/// Returns once the deadline is set and has passed.
async fn expiry(deadline: &Cell<Option<Instant>>) {
    while deadline.get().is_none_or(|at| Instant::now() < at) {
        sleep_until(deadline.get().unwrap_or_else(|| Instant::now() + KEEP_ALIVE_TIMEOUT)).await;
    }
}

async fn stopped(proxy: &Proxy) {
    let _ = proxy.stopping.clone().wait_for(|is_stopping| *is_stopping).await;
}

/// Periodically drops expired logins and producers, and reloads the certificate.
async fn maintain_until_stopped(proxy: &Proxy, certificates: Option<&Certificates>) {
    let mut was_failing = false;
    while timeout(MAINTENANCE_INTERVAL, stopped(proxy)).await.is_err() {
        proxy.brokers.idle.remove_expired();
        proxy.producers.remove_expired();
        proxy.remainders.batches.remove_expired();
        proxy.remainders.topics.remove_expired();
        let reloaded = certificates.map_or(Ok(false), Certificates::reload);
        match &reloaded {
            Ok(true) => note("reloaded the HTTPS certificate"),
            Err((_, reason)) if !was_failing => {
                note(&format!("keeping the previous HTTPS certificate: {reason}"));
            }
            _ => {}
        }
        was_failing = reloaded.is_err();
    }
}
