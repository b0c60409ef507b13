//! Parses announcer's pools and L2 announcement policies.
//!
//! They are watched as untyped objects and parsed individually, so that one object written for an older or newer CRD
//! version does not make the whole list fail.

use announcer_core::state::{Policy, Pool};
use kube::{
    Resource,
    api::{ApiResource, DynamicObject},
};
use serde::de::DeserializeOwned;

use crate::crd::{self, L2AnnouncementPolicy, LoadBalancerIPPool};

pub(super) fn pools() -> ApiResource {
    ApiResource::erase::<LoadBalancerIPPool>(&())
}

pub(super) fn policies() -> ApiResource {
    ApiResource::erase::<L2AnnouncementPolicy>(&())
}

pub(super) fn read_pool(object: &DynamicObject) -> Pool {
    match typed::<LoadBalancerIPPool>(object) {
        Ok(pool) => Pool::from(&pool),
        Err(error) => crd::unreadable_pool(&object.metadata, &error),
    }
}

pub(super) fn read_policy(object: &DynamicObject) -> Policy {
    match typed::<L2AnnouncementPolicy>(object) {
        Ok(policy) => Policy::from(&policy),
        Err(error) => crd::unreadable_policy(&object.metadata, &error),
    }
}

fn typed<K: Resource + DeserializeOwned>(object: &DynamicObject) -> Result<K, serde_json::Error> {
    serde_json::from_value(serde_json::to_value(object)?)
}
