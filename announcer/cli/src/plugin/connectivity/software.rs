//! Recognizes software and its version without copying any text, because registries, tags and kernel releases can
//! contain private names.

use std::fmt;

/// The end of the image repository of each known CNI and service proxy, and its name.
const IMAGES: [(&str, &str); 12] = [
    ("/antrea-agent-ubuntu", "Antrea"),
    ("calico/node", "Calico"),
    ("/hardened-calico", "Calico"),
    ("cilium", "Cilium"),
    ("flannel", "Flannel"),
    ("/kindnetd", "kindnet"),
    ("/kube-ovn", "Kube-OVN"),
    ("/kube-proxy", "kube-proxy"),
    ("/kube-proxy-amd64", "kube-proxy"),
    ("/kube-proxy-arm64", "kube-proxy"),
    ("/kube-router", "kube-router"),
    ("multus-cni", "Multus"),
];
const OPERATING_SYSTEMS: [&str; 11] =
    ["AlmaLinux", "Alpine", "Arch", "Debian", "Fedora", "Flatcar", "NixOS", "Red Hat", "Rocky", "Talos", "Ubuntu"];

/// One to three numbers, or none if the version is unknown.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version(Vec<u16>);

impl Version {
    /// Parses the first run of digits and dots in `text`.
    pub(super) fn find(text: &str) -> Self {
        let run = text.split(|c: char| !c.is_ascii_digit() && c != '.').find(|run| !run.is_empty());
        let numbers: Vec<_> = run.unwrap_or_default().split('.').map_while(|number| number.parse().ok()).collect();
        // Four numbers could be an IPv4 address.
        if numbers.len() > 3 { Self::default() } else { Self(numbers) }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some((major, rest)) = self.0.split_first() else { return write!(f, "unknown") };
        write!(f, "{major}")?;
        rest.iter().try_for_each(|number| write!(f, ".{number}"))
    }
}

/// A CNI, a service proxy or an operating system.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Software {
    name: &'static str,
    version: Version,
}

impl Software {
    /// Recognizes the container image of a CNI or a service proxy.
    pub(super) fn of_image(image: &str) -> Option<Self> {
        let image = image.split('@').next()?;
        let (repository, tag) = image.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).unwrap_or((image, ""));
        let (_, name) = IMAGES.into_iter().find(|(end, _)| repository.ends_with(end))?;
        Some(Self { name, version: Version::find(tag) })
    }

    /// Recognizes a Node's `status.nodeInfo.osImage`.
    pub(super) fn of_os(os_image: &str) -> Self {
        match OPERATING_SYSTEMS.into_iter().find(|name| os_image.starts_with(name)) {
            Some(name) => Self { name, version: Version::find(os_image) },
            None => Self { name: "unknown", version: Version::default() },
        }
    }
}

impl fmt::Display for Software {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, version } = self;
        if version.0.is_empty() { write!(f, "{name}") } else { write!(f, "{name} {version}") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_names_and_version_numbers_are_kept() {
        for (image, expected) in [
            ("quay.io/cilium/cilium:v1.18.2-acme@sha256:85", Some("Cilium 1.18.2")),
            ("192.0.2.1:5000/calico/node", Some("Calico")),
            ("acme.example/flannel:192.0.2.1", Some("Flannel")),
            ("quay.io/cilium/cilium-envoy:v1.34.7", None),
        ] {
            assert_eq!(Software::of_image(image).map(|found| found.to_string()).as_deref(), expected);
        }
        assert_eq!(Software::of_os("Talos (v1.11.2)").to_string(), "Talos 1.11.2");
        assert_eq!(Software::of_os("Acme Linux 7").to_string(), "unknown");
        assert_eq!(Version::find("6.12.48-1-acme").to_string(), "6.12.48");
    }
}
