//! A Service's settings for sharing an IP address. The allocator decides which Services may share one.

use std::{collections::BTreeSet, fmt::Write as _};

use sha2::{Digest, Sha256};

use crate::names;
use crate::state::{ObjectName, Protocol, Service, VipLease};

/// The settings that determine whether a Service may share its IP address: sharing key, allowed namespaces and ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sharing {
    pub(crate) key: String,
    /// Other namespaces whose Services may share the address. `*` allows all namespaces.
    namespaces: BTreeSet<String>,
    pub(crate) ports: BTreeSet<(Protocol, u16)>,
}

impl Sharing {
    /// Parses the Service's sharing settings. Returns `None` if it has no sharing key.
    #[must_use]
    pub fn of(service: &Service) -> Option<Self> {
        let value = |key: &&str| service.annotations.get(*key).map(|text| text.trim()).filter(|text| !text.is_empty());
        let key = names::SHARING_KEY_ANNOTATIONS.iter().find_map(value)?;
        let namespaces =
            names::SHARING_NAMESPACES_ANNOTATIONS.iter().filter_map(value).flat_map(|text| text.split(','));
        Some(Self {
            key: key.to_owned(),
            namespaces: namespaces.map(|part| part.trim().to_owned()).collect(),
            ports: service.ports.iter().map(|port| (port.protocol, port.port)).collect(),
        })
    }

    /// Returns a short hash of these sharing settings. The hash is stored in the VIP Lease, to detect which Service was
    /// edited after the address was allocated.
    ///
    /// If another version of announcer computes the hash differently, all Services appear to have been edited. In that
    /// case, no Service takes precedence over another.
    #[must_use]
    pub fn terms(&self) -> String {
        let digest = Sha256::digest(format!("{self:?}"));
        digest[..8].iter().fold(String::new(), |mut text, byte| {
            // Writing to a String cannot fail.
            _ = write!(text, "{byte:02x}");
            text
        })
    }

    /// Whether the Service's sharing settings still match the hash recorded in the Lease.
    #[must_use]
    pub fn is_unchanged(lease: &VipLease, name: &ObjectName, service: &Service) -> bool {
        lease.sharing_terms.get(name) == Self::of(service).map(|sharing| sharing.terms()).as_ref()
    }

    /// Whether the Service allows sharing its address with Services in `namespace`.
    pub(crate) fn consents_to(&self, namespace: &str) -> bool {
        self.namespaces.contains("*") || self.namespaces.contains(namespace)
    }
}
