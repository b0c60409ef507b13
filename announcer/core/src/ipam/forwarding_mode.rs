//! Reports a forwarding mode annotation that is invalid or has no effect, or a Service that is not admitted to the
//! datapath, in the Service's IPAM condition.

use super::{assignments::Assignments, refusal::Refusal};
use crate::{
    names,
    state::{ClusterState, ForwardingMode, Passthrough, Resolver, Service, admission::Fallback},
};

impl Assignments<'_, '_> {
    /// Records a refusal for each Service that does not get the forwarding mode that it requests. The Service keeps its
    /// addresses.
    pub(super) fn check_forwarding_modes(&mut self, state: &ClusterState) {
        for claim in &mut self.claims {
            match state.admission.over_limit(claim.named.service).filter(|over| over.fallback != Fallback::Unaffected) {
                // The first refusal gives the condition its reason, on which admission relies.
                Some(over) => claim.refusals.insert(0, Refusal::over_limit(over)),
                None => claim.refusals.extend(refusal(state, claim.named.service)),
            }
        }
    }
}

fn refusal(state: &ClusterState, service: &Service) -> Option<Refusal> {
    let passthrough = Resolver::new(state).passthrough(service);
    let mode = if passthrough.is_some() { ForwardingMode::Passthrough } else { ForwardingMode::Dsr };
    let requested = match service.requested_mode() {
        Ok(requested) => requested.filter(|requested| *requested != mode)?,
        Err(text) => {
            let message = format!("must be dsr or passthrough; falling back to {mode}");
            return Some(Refusal::malformed(&message).at(names::FORWARDING_ANNOTATION, text));
        }
    };
    let why = match passthrough {
        None | Some(Passthrough::Setting) => format!("the agents enforce {mode} mode (--enforce-forwarding)"),
        Some(reason) => reason.to_string(),
    };
    Some(Refusal::mode_overridden(mode, &why).at(names::FORWARDING_ANNOTATION, &requested.to_string()))
}

#[cfg(test)]
mod tests {
    use crate::{
        ipam::fixtures::{condition, name, pool, service, settle, state},
        names,
        state::{CiliumXdp, ForwardingMode, ForwardingSettings},
    };

    #[test]
    fn invalid_or_overridden_mode_is_reported_and_service_keeps_its_address() {
        let (dsr, passthrough) = (ForwardingMode::Dsr, ForwardingMode::Passthrough);
        for (mode, is_enforced, xdp, value, reason) in [
            (dsr, false, CiliumXdp::Unused, "passthrough", "Satisfied"),
            (dsr, false, CiliumXdp::Unused, "nat", "MalformedRequest"),
            (dsr, true, CiliumXdp::Unused, "dsr", "Satisfied"),
            (dsr, true, CiliumXdp::Unused, "passthrough", "ForwardingModeOverridden"),
            (passthrough, true, CiliumXdp::Unused, "dsr", "ForwardingModeOverridden"),
            (dsr, false, CiliumXdp::Used, "dsr", "ForwardingModeOverridden"),
        ] {
            let mut state = state([("p", pool(&["10.0.0.0/28"]))]);
            (state.host.forwarding, state.objects.cilium.xdp) = (Some(ForwardingSettings { mode, is_enforced }), xdp);
            let mut web = service();
            web.annotations.insert(names::FORWARDING_ANNOTATION.into(), value.into());
            state.objects.services.insert(name("web"), web);
            settle(&mut state);
            assert_eq!(condition(&state, "web").0, reason, "{mode} {is_enforced} {value}");
            assert_eq!(state.objects.services[&name("web")].ingress.len(), 1);
        }
    }

    #[test]
    fn passthrough_service_cannot_use_proxy_ip_mode() {
        let mut state = state([("p", pool(&["10.0.0.0/28"]))]);
        let mut web = service();
        web.annotations.insert(names::FORWARDING_ANNOTATION.into(), "passthrough".into());
        web.annotations.insert(names::IP_MODE_ANNOTATION.into(), "Proxy".into());
        state.objects.services.insert(name("web"), web);
        settle(&mut state);
        assert_eq!(state.objects.services[&name("web")].ingress[0].ip_mode.as_deref(), Some("VIP"));
    }
}
