//! Writes VIP Leases. Creating a VIP's Lease is the atomic step that assigns the address to a Service.

use std::{collections::BTreeMap, net::IpAddr};

use announcer_core::{ipam::Users, names};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use kube::{
    Api, Client,
    api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions},
};
use serde_json::{Value, json};

use super::error::{Found, WriteError, send};

/// Creates, changes and deletes VIP Leases.
#[derive(Clone)]
pub(super) struct VipLeases(Api<Lease>);

impl VipLeases {
    pub(super) fn new(client: Client, namespace: &str) -> Self {
        Self(Api::namespaced(client, namespace))
    }

    /// Creates the VIP Lease that reserves `address` for the Services in `users`. The Lease initially has no holder.
    ///
    /// # Errors
    /// Returns [`WriteError::Stale`] if the Lease already exists, or another variant if the request fails.
    pub(super) async fn create(&self, address: IpAddr, users: &Users) -> Result<(), WriteError> {
        let action = || format!("reserve {address} for {}", names::format_services(&users.services));
        let lease: Lease = match serde_json::from_value(lease(address, users)) {
            Ok(lease) => lease,
            Err(error) => return Err(WriteError::Refused { action: action(), message: error.to_string() }),
        };
        let params = PostParams { field_manager: Some(names::MANAGER_IPAM.to_owned()), ..PostParams::default() };
        match send(action, self.0.create(&params, &lease)).await? {
            Found::Yes => Ok(()),
            Found::No => Err(WriteError::Refused {
                action: action(),
                message: "the Lease namespace does not exist; create it, or set --namespace".to_owned(),
            }),
        }
    }

    /// Updates the Services listed in the VIP Lease for `address`, if the Lease still has `resource_version`.
    ///
    /// The holder is unchanged. `is_freed` means that the Lease was marked as released before this update. In that
    /// case, its records of an address conflict and a failover are outdated and are removed.
    ///
    /// # Errors
    /// Returns [`WriteError::Stale`] if the Lease has changed or was deleted, or another variant if the request fails.
    pub(super) async fn change(
        &self,
        address: IpAddr,
        users: &Users,
        resource_version: &str,
        is_freed: bool,
    ) -> Result<(), WriteError> {
        let action = || format!("reserve {address} for {}", names::format_services(&users.services));
        let params = PatchParams { field_manager: Some(names::MANAGER_IPAM.to_owned()), ..PatchParams::default() };
        let mut annotations = annotations(address, users);
        if is_freed {
            annotations.insert(names::CONFLICT_ANNOTATION, None);
            annotations.insert(names::FAILOVER_ANNOTATION, None);
        }
        let metadata = json!({"resourceVersion": resource_version, "annotations": annotations});
        let patch = Patch::Merge(json!({"metadata": metadata}));
        match send(action, self.0.patch(&names::vip_lease(address), &params, &patch)).await? {
            Found::Yes => Ok(()),
            Found::No => Err(WriteError::Stale { action: action() }),
        }
    }

    /// Marks the Lease for `address` as released and clears its holder, if the Lease still has `resource_version`.
    ///
    /// The Lease is kept so that a re-created Service gets its previous address back. `released_at` is the time of the
    /// release, in Unix seconds.
    ///
    /// # Errors
    /// Returns [`WriteError::Stale`] if the Lease has changed or was deleted, or another variant if the request fails.
    pub(super) async fn release(
        &self,
        address: IpAddr,
        released_at: i64,
        resource_version: &str,
    ) -> Result<(), WriteError> {
        let action = || format!("release {address}");
        let params = PatchParams { field_manager: Some(names::MANAGER_IPAM.to_owned()), ..PatchParams::default() };
        let annotations = json!({names::RELEASED_ANNOTATION: released_at.to_string()});
        let patch = Patch::Merge(json!({
            "metadata": {"resourceVersion": resource_version, "annotations": annotations},
            "spec": {"holderIdentity": null},
        }));
        match send(action, self.0.patch(&names::vip_lease(address), &params, &patch)).await? {
            Found::Yes => Ok(()),
            Found::No => Err(WriteError::Stale { action: action() }),
        }
    }

    /// Renews the Lease that makes this node the IP allocator. Renewal shows the other nodes that this node can still
    /// write to the API server.
    ///
    /// # Errors
    /// Fails if the request is unsuccessful or times out.
    pub(super) async fn renew_allocator(&self) -> Result<(), WriteError> {
        let params = PatchParams { field_manager: Some(names::MANAGER_IPAM.to_owned()), ..PatchParams::default() };
        let patch = Patch::Merge(json!({"spec": {"renewTime": format!("{:.6}", Timestamp::now())}}));
        let renewed = self.0.patch(names::ALLOCATOR_LEASE, &params, &patch);
        send(|| format!("renew Lease {}", names::ALLOCATOR_LEASE), renewed).await.map(|_| ())
    }

    /// Deletes the Lease for `address`, if it still has `resource_version`. Succeeds if the Lease does not exist.
    ///
    /// # Errors
    /// Returns [`WriteError::Stale`] if the Lease has changed, or another variant if the request fails.
    pub(super) async fn delete(&self, address: IpAddr, resource_version: &str) -> Result<(), WriteError> {
        let preconditions = Preconditions { resource_version: Some(resource_version.to_owned()), uid: None };
        let params = DeleteParams::default().preconditions(preconditions);
        let lease = names::vip_lease(address);
        send(|| format!("release {address}"), self.0.delete(&lease, &params)).await.map(|_| ())
    }
}

fn lease(address: IpAddr, users: &Users) -> Value {
    let annotations: BTreeMap<_, _> =
        annotations(address, users).into_iter().filter(|(_, text)| text.is_some()).collect();
    json!({
        "metadata": {
            "name": names::vip_lease(address),
            "labels": {names::KIND_LABEL: names::KIND_VIP},
            "annotations": annotations,
        },
        "spec": {},
    })
}

fn annotations(address: IpAddr, users: &Users) -> BTreeMap<&'static str, Option<String>> {
    BTreeMap::from([
        (names::ADDRESS_ANNOTATION, Some(address.to_string())),
        (names::SERVICES_ANNOTATION, Some(names::format_services(&users.services))),
        // None removes the annotation.
        (names::RELEASED_ANNOTATION, None),
        (names::DHCP_ANNOTATION, users.dhcp.as_ref().map(|lease| json!(lease).to_string())),
        (names::TERMS_ANNOTATION, Some(names::format_terms(&users.sharing_terms)).filter(|text| !text.is_empty())),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vip_lease_records_address_and_service_without_expiry() {
        let services = names::parse_services("shop/web");
        let users = Users { services, ..Users::default() };
        let lease: Lease = serde_json::from_value(lease("10.25.150.222".parse().unwrap(), &users)).unwrap();
        assert_eq!(lease.metadata.name.as_deref(), Some("vip-10-25-150-222"));
        let annotations = lease.metadata.annotations.unwrap();
        assert_eq!(annotations[names::ADDRESS_ANNOTATION], "10.25.150.222");
        assert_eq!(annotations[names::SERVICES_ANNOTATION], "shop/web");
        let spec = lease.spec.unwrap();
        assert_eq!((spec.holder_identity, spec.lease_duration_seconds), (None, None));
    }
}
