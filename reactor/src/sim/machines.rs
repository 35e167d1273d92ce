//! The test bed of several nodes: what can be done to machines and between them, beside kills and power cuts.

use std::net::IpAddr;
use std::time::Duration;

use super::clock::WallClock;
use super::disk::Disk;
use super::links::{Link, Route};
use super::world::{Event, World};
use super::{MachineId, Simulation};
use crate::time;

/// A disk that is in no machine.
pub struct LooseDisk(Disk);

impl Simulation {
    /// Gives a machine an address, and with it a loopback of its own and [links](Link) to all others that have one. Nothing may run on
    /// it. The address may be one that another machine has had, and has given up for another.
    pub fn set_address(&self, machine: MachineId, address: IpAddr) {
        assert!(!self.world.runs(machine.0), "something runs on it");
        assert!(!address.is_loopback() && !address.is_unspecified(), "{address} is every machine's");
        assert!(self.world.owner_of(address).is_none_or(|owner| owner == machine.0), "{address} is taken");
        self.world.machine(machine.0).address.set(Some(address));
    }

    /// Sets the direction from one machine to another; both have addresses.
    pub fn set_link(&self, from: MachineId, to: MachineId, link: Link) {
        self.world.set_link(Route { from: from.0, to: to.0 }, link);
    }

    /// Sets both directions.
    pub fn set_links(&self, one: MachineId, other: MachineId, link: Link) {
        self.set_link(one, other, link);
        self.set_link(other, one, link);
    }

    /// Sets both directions between a machine and all others: its cable.
    pub fn set_cable(&self, machine: MachineId, link: Link) {
        let count = self.world.machines.borrow().len() as u32;
        for other in (0..count).filter(|other| self.world.is_linked(Route { from: machine.0, to: *other })) {
            self.set_links(machine, MachineId(other), link);
        }
    }

    /// Stops the process on a machine, as SIGSTOP does, until [`Self::resume`] or its end. Its system goes on: writes end, connections
    /// are made, bytes arrive, and so does time. With a silent [cable](Self::set_cable) it is a virtual machine that stands still.
    pub fn pause(&self, machine: MachineId) {
        self.world.trace.note("pause", u64::from(machine.0), 1);
        self.world.machine(machine.0).is_paused.set(true);
    }

    /// Lets it go on.
    pub fn resume(&self, machine: MachineId) {
        self.world.trace.note("pause", u64::from(machine.0), 0);
        self.world.machine(machine.0).is_paused.set(false);
    }

    /// What is asked of a machine's disk from now on takes so much longer.
    pub fn delay_disk(&self, machine: MachineId, delay: Duration) {
        self.world.machine(machine.0).disk_delay_ns.set(delay.as_nanos() as u64);
    }

    /// Lets one machine's wall clock jump: now it is `wrong_ms` ahead of the others', and from now on it gains `drift_ppm` microseconds
    /// a second. Both may be negative. The monotonic clock is one for all.
    pub fn set_wall_clock(&self, machine: MachineId, wrong_ms: i64, drift_ppm: i64) {
        self.world.trace.note("wall clock", u64::from(machine.0), wrong_ms as u64);
        self.world.machine(machine.0).wall_clock.set(WallClock {
            wrong_ms,
            drift_ppm,
            since_ns: World::now_ns(),
        });
    }

    /// Takes the disk out of a machine on which nothing runs, and leaves an empty one like it: a disk that is lost, or not mounted.
    pub fn take_disk(&self, machine: MachineId) -> LooseDisk {
        let empty = self.disk(machine, |disk| disk.empty_like());
        self.put_disk(machine, LooseDisk(empty))
    }

    /// Puts a disk into a machine on which nothing runs; answers the one that was there.
    pub fn put_disk(&self, machine: MachineId, new: LooseDisk) -> LooseDisk {
        assert!(!self.world.runs(machine.0), "something runs on it");
        self.world.trace.note("disk", u64::from(machine.0), 0);
        self.disk(machine, |disk| {
            disk.land_until(u64::MAX);
            LooseDisk(std::mem::replace(disk, new.0))
        })
    }

    /// A snapshot of a machine's disk, which may be in use: what a power cut at this moment might leave.
    pub fn clone_disk(&self, machine: MachineId) -> LooseDisk {
        let mut clone = self.disk(machine, |disk| disk.clone());
        clone.faults.clear();
        clone.cut(&self.world.disk_random);
        LooseDisk(clone)
    }

    /// Steps for so long, also when nothing happens.
    pub fn run_for(&self, time: Duration) {
        let until = time::now() + time;
        self.world.at(until.as_ns(), Event::Nothing);
        self.run_until(until, || false);
    }
}

#[cfg(test)]
mod tests;
