//! Checks the process's capabilities at startup. The kernel itself decides whether it can run the datapath.

/// The error for capabilities that the process lacks. Contains their names.
#[derive(Debug, thiserror::Error)]
#[error(
    "missing capabilities {0}; run as root, or add the capabilities to the container's securityContext.capabilities.add"
)]
pub(super) struct MissingCapabilities(String);

/// Required capabilities: the number from linux/capability.h and the name used by Kubernetes.
const REQUIRED_CAPABILITIES: [(u32, &str); 4] = [(39, "BPF"), (12, "NET_ADMIN"), (38, "PERFMON"), (13, "NET_RAW")];
/// `CAP_SYS_ADMIN`, which implies `CAP_BPF` and `CAP_PERFMON`.
const SYS_ADMIN: u32 = 21;

/// Checks this process's capabilities. The check is skipped if `/proc` lacks the information; the affected system calls
/// then fail later.
///
/// # Errors
/// Fails if a capability is missing.
pub(super) fn check_capabilities() -> Result<(), MissingCapabilities> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    match effective.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()) {
        Some(mask) => capabilities(mask),
        None => Ok(()),
    }
}

fn capabilities(mask: u64) -> Result<(), MissingCapabilities> {
    let has = |number: u32| mask & (1 << number) != 0;
    let missing: Vec<&str> = REQUIRED_CAPABILITIES
        .iter()
        .filter(|(number, name)| !has(*number) && (!matches!(*name, "BPF" | "PERFMON") || !has(SYS_ADMIN)))
        .map(|(_, name)| *name)
        .collect();
    if missing.is_empty() { Ok(()) } else { Err(MissingCapabilities(missing.join(", "))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capability_error_lists_missing_capabilities() {
        assert!(capabilities(u64::MAX).is_ok());
        assert!(capabilities(1 << SYS_ADMIN | 1 << 12 | 1 << 13).is_ok());
        let error = capabilities(1 << 12).unwrap_err().to_string();
        assert!(error.contains("BPF, PERFMON, NET_RAW"), "{error}");
    }
}
