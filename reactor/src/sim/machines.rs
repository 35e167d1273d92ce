//! Multi-node simulation controls: addresses, links, pauses, clock skew and disk swaps.

use std::net::IpAddr;
use std::time::Duration;

use super::clock::WallClock;
use super::disk::Disk;
use super::links::{Link, Route};
use super::world::{Event, World};
use super::{MachineId, Simulation};
use crate::time;

/// A disk that is not attached to any machine.
pub struct DetachedDisk(Disk);

impl Simulation {
    /// Assigns an address to a stopped machine, which gives it its own loopback and [links](Link) to all
    /// other machines with addresses.
    ///
    /// The address may be one that another machine no longer uses.
    pub fn set_address(&self, machine: MachineId, address: IpAddr) {
        assert!(!self.world.is_running(machine.0), "machine must be stopped");
        assert!(!address.is_loopback() && !address.is_unspecified(), "{address} is not a unique address");
        assert!(
            self.world.owner_of(address).is_none_or(|owner| owner == machine.0),
            "{address} is already in use"
        );
        self.world.machine(machine.0).address.set(Some(address));
    }

    /// Sets the link from one machine to another. Both must have addresses.
    pub fn set_link(&self, from: MachineId, to: MachineId, link: Link) {
        self.world.set_link(Route { from: from.0, to: to.0 }, link);
    }

    /// Sets the links in both directions between two machines.
    pub fn set_links(&self, one: MachineId, other: MachineId, link: Link) {
        self.set_link(one, other, link);
        self.set_link(other, one, link);
    }

    /// Sets the links in both directions between `machine` and every other machine.
    pub fn set_all_links(&self, machine: MachineId, link: Link) {
        let count = self.world.machines.borrow().len() as u32;
        for other in (0..count).filter(|other| self.world.is_linked(Route { from: machine.0, to: *other })) {
            self.set_links(machine, MachineId(other), link);
        }
    }

    /// Suspends a machine's process, like SIGSTOP, until [`Self::resume`] is called or the process is
    /// stopped.
    ///
    /// The OS keeps running: writes complete, connections are established, data arrives and time passes. To
    /// model a frozen virtual machine, also [partition it](Self::set_all_links).
    pub fn pause(&self, machine: MachineId) {
        self.world.trace.note("pause", u64::from(machine.0), 1);
        self.world.machine(machine.0).is_paused.set(true);
    }

    /// Resumes a paused process.
    pub fn resume(&self, machine: MachineId) {
        self.world.trace.note("pause", u64::from(machine.0), 0);
        self.world.machine(machine.0).is_paused.set(false);
    }

    /// Adds `delay` to every later operation on a machine's disk.
    pub fn delay_disk(&self, machine: MachineId, delay: Duration) {
        self.world.machine(machine.0).disk_delay_ns.set(delay.as_nanos() as u64);
    }

    /// Adds `delay` to every later sync on a machine's disk. For blocking syncs, see
    /// [`take_blocked_time`](super::take_blocked_time).
    pub fn delay_syncs(&self, machine: MachineId, delay: Duration) {
        self.world.machine(machine.0).sync_delay_ns.set(delay.as_nanos() as u64);
    }

    /// Makes a machine's disk flush serially, like one with a volatile cache. Each flush takes the
    /// [sync delay](Self::delay_syncs), and the syncs that arrive during it share the next one, as in Linux.
    ///
    /// By default, syncs proceed in parallel, as on cloud block storage.
    pub fn serialize_syncs(&self, machine: MachineId) {
        self.world.machine(machine.0).serial_flush_start_ns.set(Some(0));
    }

    /// Steps a machine's wall clock to `skew_ms` ahead of the others, and makes it gain `drift_ppm`
    /// microseconds per second from now on.
    ///
    /// Both values may be negative. All machines share the monotonic clock.
    pub fn set_wall_clock(&self, machine: MachineId, skew_ms: i64, drift_ppm: i64) {
        self.world.trace.note("wall clock", u64::from(machine.0), skew_ms as u64);
        self.world.machine(machine.0).wall_clock.set(WallClock {
            skew_ms,
            drift_ppm,
            since_ns: World::now_ns(),
        });
    }

    /// Replaces a stopped machine's disk with an empty one and returns the old disk. This models a lost or
    /// unmounted disk.
    pub fn take_disk(&self, machine: MachineId) -> DetachedDisk {
        let empty = self.disk(machine, |disk| disk.empty_like());
        self.put_disk(machine, DetachedDisk(empty))
    }

    /// Attaches a disk to a stopped machine and returns the previous one.
    pub fn put_disk(&self, machine: MachineId, new: DetachedDisk) -> DetachedDisk {
        assert!(!self.world.is_running(machine.0), "machine must be stopped");
        self.world.trace.note("disk", u64::from(machine.0), 0);
        self.disk(machine, |disk| {
            disk.apply_late_writes(u64::MAX);
            DetachedDisk(std::mem::replace(disk, new.0))
        })
    }

    /// Returns a crash-consistent snapshot of a machine's disk, as a power cut at this moment might leave it.
    /// The machine may be running.
    pub fn clone_disk(&self, machine: MachineId) -> DetachedDisk {
        let mut clone = self.disk(machine, |disk| disk.clone());
        clone.faults.clear();
        clone.power_cut(&self.world.disk_random);
        DetachedDisk(clone)
    }

    /// Runs the simulation for `duration` of virtual time, even if no events occur.
    pub fn run_for(&self, duration: Duration) {
        let until = time::now() + duration;
        self.world.schedule_at(until.as_ns(), Event::Tick);
        self.run_until(until, || false);
    }
}

#[cfg(test)]
mod tests;
