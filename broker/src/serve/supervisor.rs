//! Tells systemd how far the broker is, with `Type=notify`: datagrams to the socket that `NOTIFY_SOCKET` names
//! (`sd_notify(3)`). Without the variable nobody wants to know.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use tracing::warn;

/// Clients are served.
pub(super) const READY: &str = "READY=1\nSTATUS=clients are served";
/// Nothing new is accepted.
pub(super) const STOPPING: &str = "STOPPING=1\nSTATUS=answering what is in flight, writing back";

/// Tells a state. A supervisor that does not listen is no reason to stop.
pub(super) fn notify(state: &str) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) else { return };
    if let Err(error) = send(&socket, state) {
        warn!(%error, "the supervisor is not told how far the broker is");
    }
}

/// A name that begins with `@` is of the abstract namespace, where files have no part.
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
    fn a_state_reaches_sockets_with_a_path_and_abstract_ones() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("notify");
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
            let mut told = [0; 200];
            let length = socket.recv(&mut told).unwrap();
            assert_eq!(&told[..length], READY.as_bytes());
        }
        assert!(send(OsStr::new("/nowhere/at/all"), READY).is_err());
    }
}
