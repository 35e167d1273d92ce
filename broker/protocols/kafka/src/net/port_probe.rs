//! Probes whether a port that is in use belongs to a live process, or to a killed broker whose sockets the
//! kernel has not released yet.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use wire::kafka::api_versions::ApiVersionsRequest;
use wire::kafka::frame;

/// The timeout for each step of the probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns whether a process responds at `address`, in any protocol. Blocks the calling thread.
pub fn is_responsive(address: SocketAddr) -> bool {
    let probe = || -> io::Result<usize> {
        let mut stream = TcpStream::connect_timeout(&address, PROBE_TIMEOUT)?;
        stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
        stream.set_write_timeout(Some(PROBE_TIMEOUT))?;
        // Every broker version supports `ApiVersions` v0.
        stream.write_all(&frame::request(0, 1, None, &ApiVersionsRequest::default()).into_contiguous())?;
        stream.read(&mut [0])
    };
    probe().is_ok_and(|bytes| bytes > 0)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn silent_port_is_not_responsive() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        assert!(!is_responsive(address));
        let server = std::thread::spawn(move || {
            // The connection from the first probe is still in the backlog.
            for _ in 0..2 {
                let _ = listener.accept().unwrap().0.write_all(b"x");
            }
        });
        assert!(is_responsive(address));
        server.join().unwrap();
        assert!(!is_responsive(address), "the listener is closed");
    }
}
