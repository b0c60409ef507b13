//! The argument that selects a Service by its name or IP address.

use std::net::IpAddr;

use announcer_cli::cluster::ClusterAccess;
use announcer_core::state::ObjectName;
use announcer_kube::view::{ClusterView, ServiceView};
use anyhow::{Context, ensure};

use crate::views;

/// A Service or an IP address on the command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Target {
    Address(IpAddr),
    Service { namespace: Option<String>, name: String },
}

impl std::str::FromStr for Target {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Ok(address) = text.parse() {
            return Ok(Self::Address(address));
        }
        match text.split('/').collect::<Vec<_>>()[..] {
            [name] | ["svc" | "service" | "services", name] if !name.is_empty() => {
                Ok(Self::Service { namespace: None, name: name.to_owned() })
            }
            [namespace, name] if !namespace.is_empty() && !name.is_empty() => {
                Ok(Self::Service { namespace: Some(namespace.to_owned()), name: name.to_owned() })
            }
            _ => Err("expected NAME, svc/NAME, NAMESPACE/NAME or an IP address"),
        }
    }
}

impl Target {
    /// Whether the target is `service` or one of its `addresses`. A bare name matches in `default_namespace`, or in
    /// every namespace if that is `None`.
    pub(crate) fn matches(&self, service: &ObjectName, addresses: &[IpAddr], default_namespace: Option<&str>) -> bool {
        match self {
            Self::Address(address) => addresses.contains(address),
            Self::Service { namespace, name } => {
                let namespace = namespace.as_deref().or(default_namespace);
                service.name == *name && namespace.is_none_or(|namespace| namespace == service.namespace)
            }
        }
    }

    /// Returns the first Service that the target [matches](Self::matches).
    ///
    /// # Errors
    /// Fails if there is none.
    pub(crate) fn find<'v>(&self, view: &'v ClusterView, namespace: Option<&str>) -> anyhow::Result<&'v ServiceView> {
        view.services.iter().find(|one| self.matches(&one.object_name(), &one.addresses, namespace)).with_context(
            || {
                let service = self.describe(namespace);
                format!("announcer manages no Service {service}; `kubectl announcer services` lists all of them")
            },
        )
    }

    /// Returns the IP address, or those of the Service.
    ///
    /// # Errors
    /// Fails if the target is a Service that cannot be found or has no IP.
    pub(crate) async fn addresses(&self, access: &ClusterAccess) -> anyhow::Result<Vec<IpAddr>> {
        if let Self::Address(address) = self {
            return Ok(vec![*address]);
        }
        let api = access.connect().await?;
        let view = views::read(&api, access).await?;
        let service = self.find(&view, Some(&access.namespace(&api)))?;
        let name = service.object_name();
        ensure!(!service.addresses.is_empty(), "Service {name} has no IP; `kubectl announcer pools` shows why");
        Ok(service.addresses.clone())
    }

    fn describe(&self, default_namespace: Option<&str>) -> String {
        match self {
            Self::Address(address) => format!("with the IP address {address}"),
            Self::Service { namespace, name } => match namespace.as_deref().or(default_namespace) {
                Some(namespace) => format!("{name} in namespace {namespace}"),
                None => format!("{name} in any namespace"),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_match_by_name_namespace_and_address() {
        let service = ObjectName { namespace: "media".to_owned(), name: "web".to_owned() };
        let matches = |text: &str, namespace| {
            text.parse::<Target>().unwrap().matches(&service, &["2001:db8::1".parse().unwrap()], namespace)
        };
        for text in ["web", "svc/web", "service/web"] {
            assert!(matches(text, Some("media")) && matches(text, None) && !matches(text, Some("default")), "{text}");
        }
        assert!(matches("media/web", Some("default")) && matches("2001:db8:0::1", Some("default")));
        assert!(!matches("default/web", None) && !matches("192.0.2.1", None));
        assert!(["", "svc/", "a/b/c"].iter().all(|text| text.parse::<Target>().is_err()));
    }
}
