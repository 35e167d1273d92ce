//! Reads the layout of CPUs and disks from sysfs. Without that information, all CPUs are treated as equivalent.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use broker_config::cpu_list::CpuList;

/// A logical CPU, that is, one hardware thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Cpu {
    pub(super) id: usize,
    /// The physical core, identified by its first CPU.
    pub(super) core: usize,
    pub(super) socket: Option<u32>,
    /// The NUMA node.
    pub(super) node: Option<u32>,
}

/// Describes the CPUs in `list`. `sysfs` is the mount point of sysfs.
pub(super) fn read_cpus(sysfs: &Path, list: &CpuList) -> Vec<Cpu> {
    let describe = |&id: &usize| {
        let dir = sysfs.join(format!("devices/system/cpu/cpu{id}"));
        let siblings =
            read(&dir.join("topology/thread_siblings_list")).and_then(|text| CpuList::parse(&text));
        Cpu {
            id,
            core: siblings.and_then(|siblings| siblings.0.first().copied()).unwrap_or(id),
            socket: read(&dir.join("topology/physical_package_id")).and_then(|text| text.parse().ok()),
            node: entries(&dir)
                .find_map(|path| path.file_name()?.to_str()?.strip_prefix("node")?.parse().ok()),
        }
    };
    list.0.iter().map(describe).collect()
}

/// Returns the NUMA node of the disk that holds `dir`, or will hold it once it is created.
pub(super) fn disk_node(sysfs: &Path, dir: &Path) -> Option<u32> {
    let device = std::fs::metadata(reactor::fs::nearest_existing_path(dir).ok()?).ok()?.dev();
    // Linux stores the 12 bits of the major number between the two parts of the minor number.
    let (major, minor) = ((device >> 8) & 0xfff, (device & 0xff) | ((device >> 12) & 0xf_ff00));
    device_node(&sysfs.join(format!("dev/block/{major}:{minor}")))
}

/// Returns the NUMA node of a block device. A composite device has one only if all of its members are on that node.
pub(super) fn device_node(device: &Path) -> Option<u32> {
    for dir in device.canonicalize().ok()?.ancestors() {
        // RAID and device mapper volumes list their members. An NVMe subsystem links to its controllers.
        let mut members: Vec<PathBuf> = entries(&dir.join("slaves")).collect();
        if dir.parent().is_some_and(|parent| parent.ends_with("nvme-subsystem")) {
            members.extend(entries(dir).filter(|entry| entry.join("numa_node").exists()));
        }
        if !members.is_empty() {
            let nodes: BTreeSet<_> = members.iter().map(|member| device_node(member)).collect();
            return nodes.first().copied().flatten().filter(|_| nodes.len() == 1);
        }
        if let Some(node) = read(&dir.join("numa_node")) {
            // An unknown node is -1.
            return node.parse().ok();
        }
    }
    None
}

fn read(path: &Path) -> Option<String> {
    std::fs::read_to_string(path).ok().map(|text| text.trim().to_owned())
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}
