use super::*;
use crate::{
    plan::tests::plan,
    state::{
        AllocatorLease, Condition, Ingress, Leadership, Lease, Service, StateEvent, WatchUpdate,
        fixtures::{Observer, VIP},
    },
};

fn web() -> ObjectName {
    ObjectName { namespace: "shop".to_owned(), name: "web".to_owned() }
}

fn lease() -> VipLease {
    VipLease { services: [web()].into(), holder: Some("n2".to_owned()), term: 7, ..VipLease::default() }
}

fn load_balancer() -> Service {
    let condition = Condition {
        kind: names::CONDITION_IPAM.to_owned(),
        status: true,
        reason: String::new(),
        message: String::new(),
        observed_generation: None,
        last_transition: None,
    };
    let ingress = vec![Ingress { ip: VIP, ip_mode: None }];
    Service { load_balancer: true, ingress, conditions: vec![condition], ..Service::default() }
}

fn after_deletion(service: Service) -> Observer {
    let mut n1 = Observer::start();
    n1.apply(StateEvent::Services(WatchUpdate::Apply(web(), service)));
    n1.write_vip_lease(lease());
    let change = n1.delete_lease(names::vip_lease(VIP));
    assert!(
        change.allocates() && !change.is_urgent() && n1.state.objects.vip_leases.is_empty(),
        "the allocator must re-create it"
    );
    n1
}

#[test]
fn vip_stays_served_by_same_leader_while_its_lease_is_deleted() {
    let mut n1 = after_deletion(load_balancer());
    n1.run_until(600);
    let plan = plan(&n1.state, n1.now);
    assert!(plan.election().vips.contains_key(&VIP) && plan.forwarding().vips.contains_key(&VIP));
    n1.write_vip_lease(VipLease { holder: None, term: 0, ..lease() });
    assert_eq!(
        (n1.state.objects.served_vip_leases().count(), n1.state.leader(VIP)),
        (1, Leadership { node: Some("n2"), term: 7 })
    );
}

#[test]
fn vip_with_deleted_lease_is_withdrawn_when_service_stops_using_it() {
    let services = [
        Service { ingress: Vec::new(), ..load_balancer() },
        Service { conditions: Vec::new(), ..load_balancer() },
        Service { load_balancer: false, ..load_balancer() },
        Service { deleting: true, ..load_balancer() },
    ];
    let updates = services.map(|service| WatchUpdate::Apply(web(), service));
    for update in updates.into_iter().chain([WatchUpdate::Delete(web())]) {
        let mut n1 = after_deletion(load_balancer());
        assert!(n1.apply(StateEvent::Services(update)).is_urgent() && n1.state.objects.served_vip_lease(VIP).is_none());
    }
}

#[test]
fn vip_is_served_if_status_arrives_after_deletion_of_its_lease() {
    let mut n1 = Observer::start();
    n1.write_vip_lease(lease());
    n1.delete_lease(names::vip_lease(VIP));
    assert!(n1.apply(StateEvent::Services(WatchUpdate::Apply(web(), load_balancer()))).needs_snapshot);
    assert_eq!(n1.state.objects.served_vip_lease(VIP), Some(&lease()));
}

#[test]
fn released_address_is_not_served_despite_outdated_service_status() {
    let mut n1 = after_deletion(load_balancer());
    assert!(n1.write_vip_lease(VipLease { released_at: Some(1), ..lease() }).is_urgent());
    assert_eq!(n1.state.objects.served_vip_lease(VIP), None);
}

#[test]
fn external_ip_is_withdrawn_if_allocator_does_not_recreate_deleted_lease() {
    let mut n1 = after_deletion(Service { external_ips: [VIP].into(), ..Service::default() });
    n1.run_until(600);
    assert_eq!(n1.state.objects.served_vip_lease(VIP), Some(&lease()), "there is no allocator");
    let mut renew_allocator = |seconds: u64| {
        n1.run_until(seconds);
        let lease = AllocatorLease { renew_time: Some(seconds.to_string()), ..AllocatorLease::default() };
        n1.apply(StateEvent::Leases(WatchUpdate::Apply(names::ALLOCATOR_LEASE.to_owned(), Lease::Allocator(lease))));
        n1.state.objects.served_vip_lease(VIP).is_some()
    };
    assert_eq!([601, 606, 611].map(&mut renew_allocator), [true, true, false]);
}
