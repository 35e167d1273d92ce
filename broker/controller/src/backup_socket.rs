//! The address of the Unix socket through which `corelane backup` freezes a running broker.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::Path;

use reactor::process::peer_uid;

const SOCKET: &str = "backup-socket";

/// Generates the address of the backup socket for a data directory and records it there.
///
/// The address is in the abstract namespace, so it disappears with the process. Any user can bind an abstract
/// name, so the name includes random bytes. They overwrite the previous ones in place, which also works on a
/// full disk.
pub fn create_socket_address(dir: &Path) -> io::Result<SocketAddr> {
    let mut file =
        File::options().write(true).create(true).truncate(false).mode(0o600).open(dir.join(SOCKET))?;
    file.write_all(&reactor::blocking::random_bytes::<8>()?)?;
    socket_address(dir)
}

/// Returns the effective user ID of this process.
pub fn current_uid() -> io::Result<u32> {
    peer_uid(&UnixStream::pair()?.0)
}

/// Reads the address of a data directory's backup socket. The address includes the directory's device and
/// inode, so a copy of the directory has a different one.
pub fn socket_address(dir: &Path) -> io::Result<SocketAddr> {
    let (mut nonce, dir_metadata) = ([0; 8], dir.metadata()?);
    File::open(dir.join(SOCKET))?.read_exact_at(&mut nonce, 0)?;
    SocketAddr::from_abstract_name(format!(
        "corelane-backup-{}-{}-{:x}",
        dir_metadata.dev(),
        dir_metadata.ino(),
        u64::from_le_bytes(nonce)
    ))
}
