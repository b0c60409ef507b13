//! Decides whether the datapath or the kernel handles a Service. Flows do not survive a change of path, so a change is
//! delayed.

use std::{collections::BTreeMap, fmt, time::Duration};

use crate::state::{Family, Moment, ObjectName};

/// How long a Service must require the other path (datapath or kernel path) before it is switched.
pub(super) const CHANGE_DELAY: Duration = Duration::from_secs(60);

/// The reason that a Service uses the kernel path (kube-proxy or Cilium). `Display` gives the user-facing text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum KernelPath {
    #[error("no endpoint is on a node that runs announcer")]
    NoAnnouncer,
    #[error("the Service belongs to a Cilium Gateway or Ingress, which Cilium serves on each node")]
    CiliumProxy,
    #[error("the endpoints are not on cluster nodes, so kube-proxy or Cilium forwards the traffic")]
    NoNode,
    #[error(
        "Cilium's XDP load balancer (loadBalancer.acceleration) handles the traffic first; announcer only \
         announces the VIPs"
    )]
    CiliumFirst,
    #[error("announcer does not handle SCTP")]
    Sctp,
}

/// A Service that moved from the datapath to the kernel path, or back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathChange {
    pub service: ObjectName,
    pub family: Family,
    /// The reason for using the kernel path, or `None` if the Service moved to the datapath.
    pub to: Option<KernelPath>,
}

impl fmt::Display for PathChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let family = match self.family {
            Family::V4 => "IPv4",
            Family::V6 => "IPv6",
        };
        match self.to {
            Some(why) => write!(f, "{} now takes the kernel path for {family}: {why}", self.service),
            None => write!(f, "{} is now handled by announcer for {family}", self.service),
        }
    }
}

/// Tracks whether a Service uses the datapath or the kernel path, for one address family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Path {
    current: Option<KernelPath>,
    /// When the Service first required a switch between the datapath and the kernel path, if one is pending.
    pending_since: Option<Moment>,
    /// Whether the current forwarding plan includes this Service.
    in_use: bool,
}

/// Tracks the path (datapath or kernel path) of every Service that has, or has had, endpoints.
#[derive(Debug, Clone, Default)]
pub(super) struct KernelPaths {
    now: Moment,
    paths: BTreeMap<(ObjectName, Family), Path>,
    changes: Vec<PathChange>,
    recheck_at: Option<Moment>,
}

impl KernelPaths {
    /// Begins a full recomputation of the forwarding plan, and marks all tracked Services as unused.
    pub(super) fn start_plan(&mut self, now: Moment) {
        self.now = now;
        self.paths.values_mut().for_each(|path| path.in_use = false);
    }

    /// Begins an incremental update of the forwarding plan. Services that the update does not look up stay tracked.
    pub(super) fn continue_plan(&mut self, now: Moment) {
        self.now = now;
    }

    /// Decides whether a Service uses the datapath or the kernel path, given that its endpoints require `wanted`. If
    /// `wanted` is `None`, the Service has no endpoints and does not switch.
    pub(super) fn decide(
        &mut self,
        service: &ObjectName,
        family: Family,
        wanted: Option<Option<KernelPath>>,
    ) -> Option<KernelPath> {
        let key = (service.clone(), family);
        let path = match (self.paths.get_mut(&key), wanted) {
            (Some(path), _) => path,
            (None, None) => return None,
            (None, Some(current)) => {
                self.paths.entry(key).or_insert(Path { current, pending_since: None, in_use: true })
            }
        };
        path.in_use = true;
        let wanted = wanted.unwrap_or(path.current);
        if wanted.is_some() == path.current.is_some() {
            (path.current, path.pending_since) = (wanted, None);
            return path.current;
        }
        let since = *path.pending_since.get_or_insert(self.now);
        if self.now.since(since) >= CHANGE_DELAY {
            (path.current, path.pending_since) = (wanted, None);
            self.changes.push(PathChange { service: service.clone(), family, to: wanted });
        } else {
            self.recheck_at = self.recheck_at.into_iter().chain([Moment(since.0 + CHANGE_DELAY)]).min();
        }
        path.current
    }

    /// Completes the forwarding plan and forgets Services that it does not include. Returns the Services that switched
    /// between the datapath and the kernel path, and the time at which the next pending switch is due.
    pub(super) fn finish_plan(&mut self) -> (Vec<PathChange>, Option<Moment>) {
        self.paths.retain(|_, path| path.in_use);
        (std::mem::take(&mut self.changes), self.recheck_at.take())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwarding_path_change_is_delayed_one_minute_and_reported_once() {
        let mut paths = KernelPaths::default();
        let web = ObjectName { namespace: "shop".into(), name: "web".into() };
        let mut at = |seconds, wanted| {
            paths.start_plan(Moment(Duration::from_secs(seconds)));
            let path = paths.decide(&web, Family::V4, wanted);
            assert_eq!(paths.decide(&web, Family::V4, wanted), path, "a second VIP gets the same path");
            let (changes, recheck_at) = paths.finish_plan();
            (path, changes.len(), recheck_at.map(|at| at.0.as_secs()))
        };
        let (kernel, here) = (Some(Some(KernelPath::NoAnnouncer)), Some(None));
        assert_eq!(at(0, None), (None, 0, None));
        assert_eq!(at(1, kernel), (Some(KernelPath::NoAnnouncer), 0, None), "the initial path applies immediately");
        assert_eq!(at(10, here), (Some(KernelPath::NoAnnouncer), 0, Some(70)));
        assert_eq!(at(20, kernel), (Some(KernelPath::NoAnnouncer), 0, None));
        assert_eq!(at(30, here), (Some(KernelPath::NoAnnouncer), 0, Some(90)));
        assert_eq!(
            at(40, None),
            (Some(KernelPath::NoAnnouncer), 0, None),
            "without endpoints the path does not matter"
        );
        assert_eq!(at(50, here), (Some(KernelPath::NoAnnouncer), 0, Some(110)));
        assert_eq!(at(110, here), (None, 1, None));
        assert_eq!(at(111, here), (None, 0, None));
    }
}
