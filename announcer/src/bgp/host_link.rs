//! Adds VIPs to a local interface, from which a routing daemon on the node (Talos, Cilium, FRR or BIRD) redistributes
//! them. The addresses have a finite lifetime, so the kernel removes them if the agent stays down.
//!
//! The node must not treat the VIPs as local. Their routes are deleted from the `local` table, so that they expose no
//! host port on unserved interfaces and no interface answers ARP for them. IPv4 addresses have link scope, which makes
//! Talos exclude them from the node's addresses. The interface is a bridge without ports, because Cilium treats
//! addresses on dummy interfaces as node addresses but ignores bridges.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use announcer_core::bgp::HOST_LINK;
use futures::{StreamExt, TryStreamExt};
use rtnetlink::{
    Error, Handle, LinkBridge, LinkUnspec, RouteMessageBuilder, new_connection,
    packet_route::{
        address::{AddressAttribute, AddressFlags, AddressMessage, AddressScope, CacheInfo},
        link::{LinkAttribute, LinkFlags, LinkMessage},
        route::{RouteProtocol, RouteScope, RouteType},
    },
};
use tokio::time::sleep;

/// The interface alias (`IFLA_IFALIAS`) that marks the VIP export interface as created by announcer. An interface
/// without this alias is never deleted.
const ALIAS: &str = "announcer";
/// Polling interval while waiting for the local route of a new IPv6 address. The kernel adds the route asynchronously,
/// even if duplicate address detection is disabled.
const LOCAL_ROUTE_POLL_INTERVAL: Duration = Duration::from_millis(2);
const MAX_LOCAL_ROUTE_POLLS: u32 = 100;

/// A failure to configure [`HOST_LINK`].
#[derive(Debug, thiserror::Error)]
pub(super) enum HostLinkError {
    #[error("cannot configure interface {HOST_LINK}: {0}")]
    Netlink(#[from] Error),
    #[error("cannot open a netlink socket to configure interface {HOST_LINK}: {0}")]
    Io(#[from] std::io::Error),
    #[error("interface {HOST_LINK} was deleted while it was being configured")]
    Gone,
    #[error(
        "cannot create interface {HOST_LINK}: the kernel has no bridge support; load the bridge module, or create \
         {HOST_LINK} as a dummy interface in the node's configuration"
    )]
    NoBridge,
}

struct HostLink {
    handle: Handle,
    index: u32,
    /// Whether announcer created the interface.
    is_own: bool,
    is_up: bool,
}

/// Sets the addresses of the VIP export interface to exactly `wanted`, and creates the interface if necessary. Renews
/// an address once a quarter of its `lifetime` has passed.
pub(super) async fn set(wanted: &BTreeSet<IpAddr>, lifetime: Duration) -> Result<(), HostLinkError> {
    let handle = connect()?;
    let link = match HostLink::find(&handle).await? {
        Some(link) => link,
        None => HostLink::create(&handle).await?,
    };
    if !link.is_up {
        handle.link().set(LinkUnspec::new_with_index(link.index).up().build()).execute().await?;
    }
    let present = link.addresses().await?;
    for (_, message) in present.iter().filter(|(ip, _)| !wanted.contains(ip)).map(|(ip, (_, message))| (ip, message)) {
        handle.address().del(message.clone()).execute().await?;
    }
    for ip in wanted {
        let left = present.get(ip).map(|(left, _)| *left);
        if left.is_none_or(|left| left < lifetime * 3 / 4) {
            link.add(*ip, lifetime).await?;
        }
        link.remove_local_route(*ip, left.is_none()).await?;
    }
    Ok(())
}

/// Deletes the VIP export interface if announcer created it. Otherwise, removes only the addresses that announcer
/// added. Returns whether anything was removed.
pub(super) async fn remove() -> Result<bool, HostLinkError> {
    let handle = connect()?;
    let Some(link) = HostLink::find(&handle).await? else { return Ok(false) };
    if link.is_own {
        handle.link().del(link.index).execute().await?;
        return Ok(true);
    }
    let present = link.addresses().await?;
    for (_, message) in present.values() {
        handle.address().del(message.clone()).execute().await?;
    }
    Ok(!present.is_empty())
}

/// Opens a netlink connection, which closes when the last handle is dropped.
fn connect() -> std::io::Result<Handle> {
    let (connection, handle, _) = new_connection()?;
    tokio::spawn(connection);
    Ok(handle)
}

fn has_code(error: &Error, code: i32) -> bool {
    matches!(error, Error::NetlinkError(message) if message.raw_code() == -code)
}

impl HostLink {
    async fn find(handle: &Handle) -> Result<Option<Self>, Error> {
        let mut found = std::pin::pin!(handle.link().get().match_name(HOST_LINK).execute());
        match found.next().await {
            Some(Ok(message)) => Ok(Some(Self::read(handle.clone(), &message))),
            Some(Err(error)) if !has_code(&error, libc::ENODEV) => Err(error),
            _ => Ok(None),
        }
    }

    fn read(handle: Handle, message: &LinkMessage) -> Self {
        let is_own =
            message.attributes.iter().any(|one| matches!(one, LinkAttribute::IfAlias(alias) if alias == ALIAS));
        Self { handle, index: message.header.index, is_own, is_up: message.header.flags.contains(LinkFlags::Up) }
    }

    async fn create(handle: &Handle) -> Result<Self, HostLinkError> {
        handle
            .link()
            .add(LinkBridge::new(HOST_LINK).build())
            .execute()
            .await
            .map_err(|error| if has_code(&error, libc::EOPNOTSUPP) { HostLinkError::NoBridge } else { error.into() })?;
        let link = Self::find(handle).await?.ok_or(HostLinkError::Gone)?;
        // The kernel ignores the alias in the request that creates an interface.
        handle.link().set(LinkUnspec::new_with_index(link.index).alias(ALIAS).up().build()).execute().await?;
        Ok(Self { is_own: true, is_up: true, ..link })
    }

    /// Returns the addresses that announcer added to the interface, with their remaining lifetimes. They are recognized
    /// by their finite valid lifetime and a preferred lifetime of 0.
    async fn addresses(&self) -> Result<BTreeMap<IpAddr, (Duration, AddressMessage)>, Error> {
        let all: Vec<AddressMessage> =
            self.handle.address().get().set_link_index_filter(self.index).execute().try_collect().await?;
        let ours = all.into_iter().filter_map(|message| {
            let ip = message.attributes.iter().find_map(|one| match one {
                AddressAttribute::Address(ip) => Some(*ip),
                _ => None,
            })?;
            let left = message.attributes.iter().find_map(|one| match one {
                AddressAttribute::CacheInfo(info) if info.ifa_preferred == 0 => Some(info.ifa_valid),
                _ => None,
            })?;
            let is_ours = left != u32::MAX && message.header.prefix_len == max_prefix_len(ip);
            is_ours.then(|| (ip, (Duration::from_secs(left.into()), message)))
        });
        Ok(ours.collect())
    }

    /// Adds an address, or renews its lifetime.
    async fn add(&self, ip: IpAddr, lifetime: Duration) -> Result<(), Error> {
        let mut request = self.handle.address().add(self.index, ip, max_prefix_len(ip)).replace();
        let message = request.message_mut();
        message.header.scope = AddressScope::Link;
        // No prefix route and a preferred lifetime of 0: the node must not route to this interface or use the VIP as a
        // source.
        message.attributes.push(AddressAttribute::Flags(AddressFlags::Noprefixroute | AddressFlags::Nodad));
        let mut info = CacheInfo::default();
        info.ifa_valid = u32::try_from(lifetime.as_secs()).unwrap_or(u32::MAX - 1);
        message.attributes.push(AddressAttribute::CacheInfo(info));
        request.execute().await
    }

    /// Deletes the address's route from the `local` table. The kernel adds the route again when the interface flaps.
    ///
    /// If `is_new` is true, the address has just been added, so this call first waits for the route to appear.
    async fn remove_local_route(&self, ip: IpAddr, is_new: bool) -> Result<(), Error> {
        for _ in 0..MAX_LOCAL_ROUTE_POLLS {
            let route = RouteMessageBuilder::<IpAddr>::new().destination_prefix(ip, max_prefix_len(ip));
            let Ok(route) = route else { return Ok(()) };
            let route = route
                .output_interface(self.index)
                .table_id(libc::RT_TABLE_LOCAL.into())
                .protocol(RouteProtocol::Kernel)
                .scope(if ip.is_ipv4() { RouteScope::Host } else { RouteScope::Universe })
                .kind(RouteType::Local);
            match self.handle.route().del(route.build()).execute().await {
                Err(error) if !has_code(&error, libc::ESRCH) => return Err(error),
                Err(_) if is_new => sleep(LOCAL_ROUTE_POLL_INTERVAL).await,
                _ => return Ok(()),
            }
        }
        Ok(())
    }
}

fn max_prefix_len(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { 32 } else { 128 }
}
