//! Reads and writes announcer's nftables table in the kernel.

use std::{collections::BTreeSet, io};

use announcer_core::forwarding::Frontend;
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
    nftables::{GenAttribute, GenMessage, NfTablesMessage},
};
use rtnetlink::{
    packet_core::{NLM_F_DUMP, NLM_F_REQUEST},
    sys::protocols::NETLINK_NETFILTER,
};

use super::{
    Error,
    netlink::{Netlink, Request},
    rules::{self, EndpointKey, Installed},
    services, sets,
};

/// Maximum number of endpoints that one transaction adds or removes. This bounds the memory that it needs.
const MAX_TRANSACTION_ENDPOINTS: usize = 3_000;
/// Maximum number of endpoints in the transaction that replaces the table. Their replies are exempt without a gap, so
/// this is far more than a node normally has. Further endpoints are added right afterwards.
const MAX_INSTALL_ENDPOINTS: usize = 16_384;

/// Sends one request to nf_tables.
pub(super) fn request(
    flags: u16,
    family: NetfilterProtoFamily,
    message: NfTablesMessage,
) -> io::Result<Vec<NetfilterMessage>> {
    let message = NetfilterMessage::new(NetfilterHeader::new(family, 0, 0), message);
    Netlink::open(NETLINK_NETFILTER)?.request(vec![(NLM_F_REQUEST | flags, message)])
}

/// Returns the ruleset generation ID, which the kernel increments on every change to any table.
pub(super) fn generation() -> io::Result<u32> {
    let get_generation = NfTablesMessage::GetGen(GenMessage { attributes: Vec::new() });
    let answers = request(0, NetfilterProtoFamily::Unspec, get_generation)?;
    let found = answers.iter().find_map(|answer| match &answer.inner {
        NetfilterMessageInner::NfTables(NfTablesMessage::NewGen(generation)) => {
            generation.attributes.iter().find_map(|attribute| match attribute {
                GenAttribute::Id(id) => Some(*id),
                _ => None,
            })
        }
        _ => None,
    });
    found.ok_or_else(|| io::Error::other("the nf_tables response contains no generation ID"))
}

/// Returns whether other software has a NAT chain that may masquerade packets.
pub(super) fn others_masquerade() -> io::Result<bool> {
    Ok(rules::others_masquerade(&request(NLM_F_DUMP, NetfilterProtoFamily::Unspec, rules::all_chains())?))
}

/// Returns which rules of the nftables table that exempts replies from masquerading are installed.
pub(super) fn installed() -> io::Result<Option<Installed>> {
    Ok(rules::installed(&request(NLM_F_DUMP, NetfilterProtoFamily::Inet, rules::own_rules())?))
}

/// Installs the nftables table that exempts replies from masquerading, replacing an existing one.
pub(super) fn install(endpoints: &BTreeSet<EndpointKey>) -> Result<(), Error> {
    let first = rules::elements(endpoints.iter().copied().take(MAX_INSTALL_ENDPOINTS));
    let installed = transact(rules::install(&first)).and_then(|()| update_endpoints(endpoints));
    installed.map_err(|source| Error::Chain { doing: "install", source })
}

/// Updates the nftables sets of local endpoints to match `wanted`. The current contents are read from the kernel, so
/// external changes are reverted too.
pub(super) fn update_endpoints(wanted: &BTreeSet<EndpointKey>) -> io::Result<()> {
    let mut installed = BTreeSet::new();
    for set in rules::set_names() {
        for_each_key(rules::TABLE, &set, |key| installed.extend(sets::decode(key, 0)))?;
    }
    let mut changed = wanted.difference(&installed).chain(installed.difference(wanted)).copied().peekable();
    while changed.peek().is_some() {
        let (added, removed): (Vec<_>, _) =
            changed.by_ref().take(MAX_TRANSACTION_ENDPOINTS).partition(|endpoint| wanted.contains(endpoint));
        transact(rules::change(&rules::elements(removed), &rules::elements(added)))?;
    }
    Ok(())
}

/// Reads the UDP frontends that the installed table translates.
pub(super) fn udp_frontends() -> io::Result<BTreeSet<Frontend>> {
    let mut frontends = BTreeSet::new();
    if exists(services::TABLE)? {
        for map in services::map_names() {
            for_each_key(services::TABLE, &map, |key| frontends.extend(services::udp_frontend(key)))?;
        }
    }
    Ok(frontends)
}

/// Calls `visit` with each key of a set or map.
fn for_each_key(table: &str, set: &str, mut visit: impl FnMut(&[u8])) -> io::Result<()> {
    let dump = (NLM_F_REQUEST | NLM_F_DUMP, rules::inet(sets::get_elements(table, set)));
    Netlink::open(NETLINK_NETFILTER)?
        .request_each(vec![dump], |answer| sets::keys(&answer).into_iter().for_each(&mut visit))
}

/// Sends `requests` to nf_tables as one transaction.
pub(super) fn transact(requests: Vec<Request<NetfilterMessage>>) -> io::Result<()> {
    Netlink::open(NETLINK_NETFILTER)?.request(requests).map(drop)
}

/// Whether the inet table with this name exists.
pub(super) fn exists(table: &str) -> io::Result<bool> {
    match request(0, NetfilterProtoFamily::Inet, rules::get_table(table)) {
        Ok(_) => Ok(true),
        // In this order: there is no such table, no nf_tables, no netfilter at all.
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EINVAL | libc::EPROTONOSUPPORT)) => {
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// Removes one of announcer's tables. Returns whether it existed; false on a kernel without nf_tables.
///
/// # Errors
/// Fails if the kernel rejects the request.
pub(super) fn remove(table: &str) -> io::Result<bool> {
    if !exists(table)? {
        return Ok(false);
    }
    transact(rules::remove(table))?;
    Ok(true)
}
