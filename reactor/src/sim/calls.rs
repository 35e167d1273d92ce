//! Implements the [blocking](crate::blocking) file API on the simulated disk.
//!
//! Each call advances virtual time immediately, and power may fail before any call. From then on, the
//! machine's calls fail without effect until the test notices and cuts the power.

use std::io;
use std::path::Path;
use std::time::Duration;

use super::disk::Handle;
use super::{MachineDisk, clock, current, current_disk, world::World};
use crate::OpenOptions;
use crate::file::AllocateMode;

/// Accounts for one call and returns the disk that it acts on, or `None` outside a simulation.
fn disk() -> Option<io::Result<MachineDisk>> {
    let world = current()?;
    let disk = current_disk()?;
    let machine = &disk.0;
    match machine.calls_left.get() {
        Some(0) => return Some(Err(io::Error::from_raw_os_error(libc::EIO))),
        Some(remaining) => machine.calls_left.set(Some(remaining - 1)),
        None => {}
    }
    clock::set(World::now_ns() + world.disk_random.range(1_000..50_000));
    world.trace.note("call", u64::from(machine.id), 0);
    Some(Ok(disk))
}

pub(crate) fn open(path: &Path, options: OpenOptions) -> Option<io::Result<Handle>> {
    Some(disk()?.and_then(|disk| {
        let number = disk.borrow_mut().open(path, options.flags())?;
        Ok(Handle { machine: disk.0.id, boot: disk.0.boot.get(), number })
    }))
}

fn with_handle<T>(handle: &Handle, f: impl FnOnce(&MachineDisk, u32) -> io::Result<T>) -> io::Result<T> {
    let disk = disk().unwrap_or_else(|| Err(io::ErrorKind::NotConnected.into()))?;
    // A file opened before the machine's last restart is no longer valid.
    if disk.0.boot.get() != handle.boot {
        return Err(io::Error::from_raw_os_error(libc::EBADF));
    }
    f(&disk, handle.number)
}

pub(crate) fn write(handle: &Handle, bytes: &[u8], position: u64) -> io::Result<()> {
    with_handle(handle, |disk, number| disk.borrow_mut().write(number, position, bytes, 1).map(drop))
}

pub(crate) fn length(handle: &Handle) -> io::Result<u64> {
    with_handle(handle, |disk, number| disk.borrow().length(number))
}

pub(crate) fn set_length(handle: &Handle, length: u64) -> io::Result<()> {
    with_handle(handle, |disk, number| disk.borrow_mut().set_length(number, length))
}

pub(crate) fn reserve_space(handle: &Handle, up_to: u64) -> io::Result<()> {
    with_handle(handle, |disk, number| disk.borrow_mut().allocate(number, up_to, AllocateMode::KeepSize))
}

pub(crate) fn sync(handle: &Handle) -> io::Result<()> {
    with_handle(handle, |disk, number| {
        disk.0.blocked_ns.update(|ns| ns + disk.0.sync_delay_ns.get());
        let up_to = disk.borrow().last_sequence();
        disk.borrow_mut().sync(number, up_to)
    })
}

/// Returns the time that [`Simulation::delay_syncs`](super::Simulation::delay_syncs) has added to the machine's
/// blocking syncs since the last call. Those cannot wait themselves, because all machines share one thread.
pub fn take_blocked_time() -> Duration {
    Duration::from_nanos(current_disk().map_or(0, |disk| disk.0.blocked_ns.take()))
}

pub(crate) fn read(path: &Path) -> Option<io::Result<Vec<u8>>> {
    let handle = match open(path, OpenOptions::new().read(true))? {
        Ok(handle) => handle,
        Err(error) => return Some(Err(error)),
    };
    Some(with_handle(&handle, |disk, number| {
        let length = disk.borrow().length(number)?;
        disk.borrow_mut().read(number, 0, length as usize)
    }))
}

pub(crate) fn create_dir_all(path: &Path) -> Option<io::Result<()>> {
    Some(disk()?.and_then(|disk| {
        let dirs: Vec<&Path> = path.ancestors().filter(|path| path.file_name().is_some()).collect();
        for dir in dirs.into_iter().rev() {
            match disk.borrow_mut().make_dir(dir) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }))
}

pub(crate) fn rename(from: &Path, to: &Path) -> Option<io::Result<()>> {
    Some(disk()?.and_then(|disk| disk.borrow_mut().rename(from, to)))
}

pub(crate) fn remove_file(path: &Path) -> Option<io::Result<()>> {
    Some(disk()?.and_then(|disk| disk.borrow_mut().unlink(path, false)))
}

/// Fills `bytes` from the seeded generator. Returns `false` outside a simulation.
pub(crate) fn fill_random(bytes: &mut [u8]) -> bool {
    let Some(world) = current() else { return false };
    for byte in bytes {
        *byte = world.schedule.next() as u8;
    }
    true
}
