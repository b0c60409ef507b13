//! Keeps VLAN tags visible to XDP.
//!
//! Most NICs strip the tag from a frame and pass it as metadata. XDP would then mistake a frame of another VLAN for an
//! untagged one. This offload (`rx-vlan-offload` in `ethtool -k`) is therefore disabled while XDP is attached. A marker
//! directory among the interface's pins records that it was enabled.

use std::{fs, path::Path};

use tracing::{info, warn};

use crate::datapath::device;

/// Name of a marker directory. It exists if `rx-vlan-offload` was enabled before the agent disabled it.
pub(super) const MARKER: &str = "rx-vlan-offload";

/// Whether `rx-vlan-offload` hides VLAN tags from XDP on this interface. This is the case if the offload is enabled and
/// the interface is the parent of a VLAN interface.
pub(super) fn hides_tags(link: &str) -> bool {
    device::has_rx_vlan_offload(link) && !device::vlans_on(link).is_empty()
}

/// Whether VLAN tags are hidden from XDP regardless of the `rx-vlan-offload` setting.
pub(super) fn always_hides_tags(link: &str) -> bool {
    !device::can_change_rx_vlan_offload(link) && hides_tags(link)
}

/// Disables `rx-vlan-offload` if possible. Returns whether XDP can then distinguish VLAN frames from untagged ones.
pub(super) fn disable(link: &str, dir: &Path) -> bool {
    if device::has_rx_vlan_offload(link) && device::can_change_rx_vlan_offload(link) {
        match device::set_rx_vlan_offload(link, false) {
            Ok(()) => {
                info!(link, "disabled rx-vlan-offload so that XDP sees VLAN tags");
                if let Err(error) = fs::create_dir(dir.join(MARKER)) {
                    warn!(link, %error, "cannot record the original rx-vlan-offload setting; cleanup will not re-enable it");
                }
            }
            Err(error) => info!(link, %error, "cannot disable rx-vlan-offload"),
        }
    }
    !hides_tags(link)
}

/// Re-enables `rx-vlan-offload` if [`disable`] disabled it.
pub(super) fn restore(link: &str, dir: &Path) {
    let was_on = fs::remove_dir(dir.join(MARKER)).is_ok();
    if was_on && let Err(error) = device::set_rx_vlan_offload(link, true) {
        // The interface may no longer exist.
        info!(link, %error, "cannot re-enable rx-vlan-offload");
    }
}
