//! Runs a command that cannot use `io_uring`, as in a container with the default seccomp profile:
//!
//! ```text
//! cargo run --example forbid_io_uring -p reactor -- COMMAND [ARGUMENT...]
//! ```

use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

fn main() -> io::Result<()> {
    let mut arguments = std::env::args_os().skip(1);
    let program = arguments.next().ok_or_else(|| io::Error::other("expected a command to run"))?;
    reactor::process::forbid_io_uring()?;
    Err(Command::new(program).args(arguments).exec())
}
