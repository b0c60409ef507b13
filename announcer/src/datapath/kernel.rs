//! Describes the running kernel. Its version number does not decide whether the agent runs, because distributions such
//! as RHEL backport BPF features.

use std::{fs, path::Path};

/// The kernel's own type information. Without it, the verifier rejects the context arguments of global functions.
const BTF: &str = "/sys/kernel/btf/vmlinux";

/// Returns whether the kernel's version number is at least `first`, a major and a minor version. A kernel with an older
/// number can still have the features of that version.
#[must_use]
pub fn has_kernel_version(first: (u32, u32)) -> bool {
    version(&release()).is_some_and(|version| version >= first)
}

/// Describes what the kernel probably lacks if it has rejected a BPF object, and what to do about it.
pub(super) fn remedy() -> String {
    let advice = if !Path::new(BTF).exists() {
        format!("which has no BTF ({BTF} is missing); use a kernel that was built with CONFIG_DEBUG_INFO_BTF")
    } else if has_kernel_version((6, 1)) {
        "and versions from 6.1 are tested; check that no security module such as SELinux denies bpf()".to_owned()
    } else {
        "and the oldest tested version is 6.1; upgrade the kernel".to_owned()
    };
    format!("this node runs Linux {}, {advice}, or exclude the node with the DaemonSet's nodeSelector", release())
}

fn release() -> String {
    fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim().to_owned()
}

fn version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_version_of_distribution_kernels() {
        assert_eq!(version("5.14.0-570.12.1.el9_6.x86_64"), Some((5, 14)));
        assert_eq!(version("6.12.47+rpt-rpi-2712"), Some((6, 12)));
        assert_eq!(version("custom"), None);
    }
}
