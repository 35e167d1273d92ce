//! Reports the broker's state to systemd (`Type=notify`) by sending datagrams to the socket named in
//! `NOTIFY_SOCKET` (`sd_notify(3)`). Does nothing if the variable is not set.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use tracing::warn;

/// The broker is serving clients.
pub(super) const READY: &str = "READY=1\nSTATUS=serving clients";
/// The broker is shutting down and accepts no new work.
pub(super) const STOPPING: &str = "STOPPING=1\nSTATUS=finishing in-flight requests and flushing segments";

/// Sends a state notification. A failure is logged but does not stop the broker.
pub(super) fn notify(state: &str) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) else { return };
    if let Err(error) = send(&socket, state) {
        warn!(%error, "failed to notify the service manager");
    }
}

/// Sends one datagram. A socket name that starts with `@` is in the abstract namespace.
fn send(socket: &OsStr, state: &str) -> io::Result<()> {
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notifies_path_and_abstract_sockets() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let abstract_name = format!("corelane-notify-{}", std::process::id());
        let listening = [
            (path.as_os_str().to_owned(), UnixDatagram::bind(&path).unwrap()),
            (
                format!("@{abstract_name}").into(),
                UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&abstract_name).unwrap()).unwrap(),
            ),
        ];
        for (name, socket) in listening {
            send(&name, READY).unwrap();
            let mut received = [0; 200];
            let length = socket.recv(&mut received).unwrap();
            assert_eq!(&received[..length], READY.as_bytes());
        }
        assert!(send(OsStr::new("/nowhere/at/all"), READY).is_err());
    }
}
