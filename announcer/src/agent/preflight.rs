//! Checks the node before the agent starts (kernel, capabilities), and the ways of requests and replies while it runs.
//! Each message names the remedy.

use std::path::Path;

use announcer_core::{
    explain::connections::strict_filter,
    forwarding::tunnels,
    state::{Family, Link, PortFirewall},
};

/// What the node lacks.
#[derive(Debug, thiserror::Error)]
pub(super) enum CheckError {
    #[error(
        "this process lacks the capabilities {0}: run it as root, or in a pod add them under \
         securityContext.capabilities.add"
    )]
    Capabilities(String),
    #[error(
        "Linux {0} is too old: announcer needs 6.1 or newer; start the node with a newer kernel, or keep announcer off \
         it with the DaemonSet's nodeSelector"
    )]
    Kernel(String),
}

/// Capability numbers of linux/capability.h with the names that Kubernetes uses.
const NEEDED: [(u32, &str); 4] = [(39, "BPF"), (12, "NET_ADMIN"), (38, "PERFMON"), (13, "NET_RAW")];
/// Includes BPF and PERFMON.
const SYS_ADMIN: u32 = 21;
/// Oldest kernel on which the programs are tested.
const OLDEST: (u32, u32) = (6, 1);

/// Checks the kernel's version and this process's capabilities. Whatever `/proc` does not show is not checked: the
/// system calls that need it will fail.
///
/// # Errors
/// [`CheckError`].
pub(super) fn node() -> Result<(), CheckError> {
    if let Some(release) = read("/proc/sys/kernel/osrelease") {
        kernel(release.trim())?;
    }
    let status = read("/proc/self/status").unwrap_or_default();
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    match effective.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()) {
        Some(mask) => capabilities(mask),
        None => Ok(()),
    }
}

fn read(path: &str) -> Option<String> {
    std::fs::read_to_string(Path::new(path)).ok()
}

fn kernel(release: &str) -> Result<(), CheckError> {
    match version(release) {
        Some(version) if version < OLDEST => Err(CheckError::Kernel(release.to_owned())),
        _ => Ok(()),
    }
}

fn version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

/// Whether the kernel is this version or a later one.
pub(super) fn has_kernel(first: (u32, u32)) -> bool {
    read("/proc/sys/kernel/osrelease").and_then(|release| version(&release)).is_some_and(|version| version >= first)
}

fn capabilities(mask: u64) -> Result<(), CheckError> {
    let has = |number: u32| mask & (1 << number) != 0;
    let missing: Vec<&str> = NEEDED
        .iter()
        .filter(|(number, name)| !has(*number) && (!matches!(*name, "BPF" | "PERFMON") || !has(SYS_ADMIN)))
        .map(|(_, name)| *name)
        .collect();
    if missing.is_empty() { Ok(()) } else { Err(CheckError::Capabilities(missing.join(", "))) }
}

/// Value of `rp_filter` with which a packet is dropped if the route back to its sender leads through another link (RFC
/// 3704, strict mode).
const STRICT: u8 = 1;

/// Warning about a served link whose rp_filter drops packets; None: it drops none.
pub(super) fn reverse_path_problem(link: &str) -> Option<String> {
    let read_setting = |name: &str| {
        let text = std::fs::read_to_string(format!("/proc/sys/net/ipv4/conf/{name}/rp_filter")).ok()?;
        text.trim().parse().ok()
    };
    is_strict(read_setting("all")?, read_setting(link)?).then(|| strict_filter(link))
}

/// Warning about a flow table that fills; None: it has room. `limit`: its most flows.
pub(super) fn full_flow_table(flows: u64, limit: u32) -> Option<&'static str> {
    (flows > u64::from(limit / 5) * 4).then_some(
        "the flow table is 80 % full; once it is full, new connections may break when pods come and go: set a larger \
         `--flows`, and run `announcer cleanup` on this node before the agent starts again",
    )
}

/// Warnings about other tables that fill. Each table: what it holds, how much of it, for how much it has room, and the remedy.
pub(super) fn full_tables<const N: usize>(
    tables: [(&'static str, usize, u32, &'static str); N],
) -> impl Iterator<Item = String> {
    let is_filling = |(_, used, most, _): &(_, usize, u32, _)| *used > (*most / 5 * 4) as usize;
    tables.into_iter().filter(is_filling).map(|(of, used, most, remedy)| {
        format!(
            "this node's datapath holds {used} {of} and has room for {most}, and will leave out what is more: {remedy}"
        )
    })
}

/// Warning about a firewall at the nodes' ports; None: it refuses nothing that matters. `refused`: see [`announcer_core::forwarding::tunnels`].
pub(super) fn port_firewall_problem(refused: PortFirewall, uses_tunnels: bool) -> Option<String> {
    (refused.refuses() && !uses_tunnels).then(|| tunnels::missing(refused))
}

/// Warning about nodes that do not reach each other in UDP; None: they do. `found`: by this node.
pub(super) fn datagrams_problem(found: PortFirewall, port: u16) -> Option<String> {
    (found == PortFirewall::Tunnels).then(|| {
        format!(
            "no other node is reached in UDP, from port {port} to port {port}: agents cannot talk to each other, and there is no way round firewalls \
             at the nodes' ports. Open that port between the nodes"
        )
    })
}

/// Warning about connections that do not outlive their leader; None: they do, or there was none to judge by.
pub(super) fn takeover_problem(breaks: bool) -> Option<&'static str> {
    breaks.then_some(
        "most connections broke when another node took their address over: a firewall at that node's port drops connections that it has not seen \
         begin, or remembers them from an earlier time. On the hypervisors, set nf_conntrack_tcp_loose=1 and nf_conntrack_tcp_be_liberal=1, or \
         switch NSX' \"TCP strict\" off",
    )
}

/// Warning about replies that cannot leave by the link of their requests. `links`: of this node, all served.
pub(super) fn return_path_problem<'l>(links: impl Iterator<Item = &'l Link>) -> String {
    let lacks_router = |link: &&Link| [Family::V4, Family::V6].iter().any(|family| link.gateway(*family).is_none());
    let without: Vec<&str> = links.filter(lacks_router).map(|link| link.name.as_str()).collect();
    format!(
        "replies to clients behind a router leave by another link than their requests came by, and a router that checks \
         sources or keeps state drops them; give {} a default route of the clients' IP version too, with a high metric: \
         the node's own traffic keeps its way",
        without.join(" and ")
    )
}

/// The greater of the two settings counts (kernel documentation, ip-sysctl).
fn is_strict(all: u8, link: u8) -> bool {
    all.max(link) == STRICT
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_is_told_of_before_it_is_full() {
        assert!(full_flow_table(800, 1_000).is_none() && full_flow_table(801, 1_000).is_some());
        let tables = [("addresses", 800, 1_000, "share them"), ("ports", 9, 10, "use fewer")];
        let expected =
            "this node's datapath holds 9 ports and has room for 10, and will leave out what is more: use fewer";
        assert_eq!(full_tables(tables).collect::<Vec<_>>(), [expected]);
    }

    #[test]
    fn missing_capabilities_are_named() {
        assert!(capabilities(u64::MAX).is_ok());
        assert!(capabilities(1 << SYS_ADMIN | 1 << 12 | 1 << 13).is_ok());
        let error = capabilities(1 << 12).unwrap_err().to_string();
        assert!(error.contains("BPF, PERFMON, NET_RAW"), "{error}");
    }

    #[test]
    fn an_old_kernel_is_named_and_an_odd_name_let_through() {
        assert!(kernel("5.15.0-139-generic").unwrap_err().to_string().contains("5.15.0-139-generic"));
        for release in ["6.1.0-33-amd64", "6.6.0", "6.12.0-41-cloud-amd64", "7.2", "custom"] {
            assert!(kernel(release).is_ok(), "{release}");
        }
    }

    #[test]
    fn the_greater_of_both_settings_counts() {
        assert!(is_strict(0, 1) && is_strict(1, 0) && is_strict(1, 1));
        assert!(!is_strict(0, 0) && !is_strict(1, 2) && !is_strict(2, 1));
    }

    #[test]
    fn a_link_that_is_gone_is_no_problem() {
        assert_eq!(reverse_path_problem("no-such-link"), None);
    }
}
