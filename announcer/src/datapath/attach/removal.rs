//! Works around a virtio_net bug that prevents detaching XDP.
//!
//! Before Linux 6.3, virtio_net rejects every change of its XDP program, including removal, while the MTU exceeds what
//! fits in a page (`virtnet_xdp_set` in drivers/net/virtio_net.c). The kernel ignores that error, so the orphaned
//! program stays attached and the driver drops every large frame. The MTU is therefore lowered during the removal.

use aya::util::KernelVersion;
use tracing::{error, info, warn};

use super::interface::{Interface, name_of};
use crate::datapath::device;

/// The MTU to set temporarily while detaching an XDP program. At this MTU, virtio_net allows any XDP program to be
/// attached, replaced or detached.
const LOWERED_MTU: u32 = 1_500;
/// Largest MTU at which virtio_net is known to allow attaching, replacing or detaching an XDP program. The driver's
/// actual limit is slightly higher.
const LARGEST_SAFE_MTU: u32 = 3_500;

/// Returns the name and MTU of the interface with this index, if it has an XDP program and the bug applies at that MTU.
pub(super) fn excessive_mtu(index: u32) -> Option<(String, u32)> {
    let is_old = KernelVersion::current().is_ok_and(|version| version < KernelVersion::new(6, 3, 0));
    if !is_old || !Interface::read(index).is_ok_and(|link| link.has_native_xdp()) {
        return None;
    }
    let link = name_of(index)?;
    let mtu = device::mtu(&link).ok()?;
    (mtu > LARGEST_SAFE_MTU && device::is_virtio(&link)).then_some((link, mtu))
}

/// A guard that restores the original MTUs of the listed interfaces when it is dropped.
#[derive(Debug)]
pub(super) struct LoweredMtu(Vec<(String, u32)>);

impl LoweredMtu {
    /// Lowers the MTU of the interface with this index if the driver cannot detach the XDP program at the current MTU.
    /// Returns `None` if the MTU was not changed.
    pub(super) fn for_removal(index: u32) -> Option<Self> {
        let (link, mtu) = excessive_mtu(index)?;
        // The kernel also lowers the MTUs of the interface's VLANs, and does not restore them.
        let vlans =
            device::vlans_on(&link).into_iter().filter_map(|vlan| device::mtu(&vlan).ok().map(|mtu| (vlan, mtu)));
        let original = [(link.clone(), mtu)].into_iter().chain(vlans).collect();
        match device::set_mtu(&link, LOWERED_MTU) {
            Ok(()) => {
                info!(link, mtu, "temporarily lowering the MTU so that virtio_net can detach the XDP program");
                Some(Self(original))
            }
            Err(error) => {
                warn!(
                    link,
                    mtu,
                    %error,
                    "cannot lower the MTU; virtio_net will keep the XDP program and drop large frames until the \
                     node reboots"
                );
                None
            }
        }
    }
}

impl Drop for LoweredMtu {
    fn drop(&mut self) {
        for (link, mtu) in &self.0 {
            if let Err(error) = device::set_mtu(link, *mtu) {
                error!(link, %error, "cannot restore the MTU after detaching XDP; set it to {mtu} manually");
            }
        }
    }
}
