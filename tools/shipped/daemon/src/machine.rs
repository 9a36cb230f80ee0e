//! What a node finds out about its machine to keep durable data safe: whether a folder lasts, and which machine it is.

use crate::host_check::nearest_existing;
use std::{env, fs, os::unix::fs::MetadataExt as _, path::Path};

const TMPFS_MAGIC: i128 = 0x0102_1994;
const RAMFS_MAGIC: i128 = 0x8584_58f6;
const OVERLAYFS_MAGIC: i128 = 0x794c_7630;
const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";

/// Whether `folder` is, or would be, in memory or in the own layer of this container.
pub(crate) fn is_volatile(folder: &Path) -> bool {
    // An overlay alone proves nothing: some machines boot from one, and a volume may lie on one.
    let is_own_layer = || is_in_container() && is_on_root_device(nearest_existing(folder));
    is_in_memory(folder) || file_system(folder) == Some(OVERLAYFS_MAGIC) && is_own_layer()
}

/// Whether `folder` is, or would be, on tmpfs or ramfs.
#[must_use]
pub fn is_in_memory(folder: &Path) -> bool {
    matches!(file_system(folder), Some(TMPFS_MAGIC | RAMFS_MAGIC))
}

/// `None` if the folder cannot be examined. Opening it then fails with a better message.
fn file_system(folder: &Path) -> Option<i128> {
    rustix::fs::statfs(nearest_existing(folder)).ok().map(|found| found.f_type.into())
}

/// Whether Docker, Podman or Kubernetes has left its mark.
fn is_in_container() -> bool {
    Path::new("/.dockerenv").exists()
        || Path::new("/run/.containerenv").exists()
        || env::var_os("KUBERNETES_SERVICE_HOST").is_some()
}

fn is_on_root_device(folder: &Path) -> bool {
    matches!((fs::metadata(folder), fs::metadata("/")), (Ok(own), Ok(root)) if own.dev() == root.dev())
}

/// A label that all processes of this machine share until it reboots.
///
/// It comes from the kernel's boot ID. The host name and `/etc/machine-id` differ between the containers of one
/// machine, and can be equal on cloned machines.
pub(crate) fn host_label() -> String {
    match fs::read_to_string(BOOT_ID_FILE) {
        Ok(id) => format!("boot-{id:.8}"),
        Err(error) => {
            tracing::warn!(%error, file = BOOT_ID_FILE, "the machine is unknown: set labels.host if it runs several data nodes");
            String::new()
        }
    }
}
