//! Checks that XDP sees VLAN tags on a NIC with RX VLAN offload.

use std::{net::Ipv4Addr, time::Duration};

use announcer::datapath::{has_rx_vlan_offload, monotonic};
use announcer_core::{
    forwarding::{Forwarding, OwnLink, Vip},
    state::Moment,
};
use anyhow::ensure;

use super::{
    LIMIT,
    accelerator::Accelerator,
    attach::{clean, open},
    kernel::{KERNELS, Kernel},
    links::read,
    machine::{Machine, Nics, Place, VmConfig},
    protocol::Order,
};
use crate::support::{
    lab::{
        Namespace,
        foreign::{self, Foreign, vlan_tag_program},
        ip_batch, wire,
    },
    runner::{Case, Scope, Suite, Verdict},
    wait::wait_for,
};

const NAME: &str = "RX VLAN offload is disabled while XDP is attached";
const INTERFACE: &str = "eth0";
const VIP: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const VLAN: u16 = 7;
/// The node's IP in the VLAN.
const IN_VLAN: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 7);
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

const VM_CONFIG: VmConfig<'static> = VmConfig {
    // The NIC of the first driver becomes eth0.
    modules: &["vmxnet3", "virtio_pci", "virtio_net", "8021q", "sch_ingress", "cls_bpf"],
    programs: &["ip"],
    nics: Nics::Joined,
};

pub(super) fn cases() -> Vec<Case> {
    // vmxnet3 supports XDP since Linux 6.6.
    let kernel = KERNELS[1];
    vec![Case::new(Suite::Vm, format!("kernel {kernel}: {NAME}"), move |scope| boot(scope, kernel)).limit(300)]
}

fn boot(scope: &mut Scope, kernel: &str) -> anyhow::Result<()> {
    let kernel = Kernel::find(kernel)?;
    let accelerator = Accelerator::choose(scope, &kernel)?;
    let place = Place { run: scope.run, logs: &scope.logs, name: "vm" };
    let mut vm = Machine::boot(place, &kernel, accelerator, &VM_CONFIG)?;
    let (notes, verdict) = vm.order(&Order::Case(NAME.to_owned()), LIMIT)?;
    ensure!(verdict == Verdict::Passed, "{verdict:?}");
    scope.note(notes.join("\n"));
    vm.power_off()
}

/// Returns the part of the test case that runs inside the VM.
pub(super) fn inside() -> Case {
    Case::new(Suite::Vm, NAME, tags_are_seen)
}

fn tags_are_seen(scope: &mut Scope) -> anyhow::Result<()> {
    let client = Namespace::create(scope.run, &["client"])?.remove(0);
    ip_batch(
        None,
        &[
            format!("link set eth1 netns {} name eth0", client.name()),
            format!("link set {INTERFACE} up"),
            format!("link add link {INTERFACE} name vlan7 type vlan id {VLAN}"),
            format!("addr add {IN_VLAN}/24 dev vlan7"),
            "link set vlan7 up".to_owned(),
        ],
    )?;
    client.ip(&["addr add 192.0.2.9/24 dev eth0".to_owned(), "link set eth0 up".to_owned()])?;
    ensure!(has_rx_vlan_offload(INTERFACE), "RX VLAN offload is not enabled initially");

    let (mut datapath, link) = (open()?, read(INTERFACE)?);
    let mode = datapath.attach(&link)?;
    ensure!(mode.is_xdp(), "the mode is {mode:?}");
    let vip = Vip { leader_links: [INTERFACE.to_owned()].into(), term: 1, ..Vip::default() };
    let plan = Forwarding {
        cluster_uid: Some("cluster".to_owned()),
        vips: [(VIP.into(), vip)].into(),
        links: [(INTERFACE.to_owned(), OwnLink::from(&link))].into(),
        ..Forwarding::default()
    };
    datapath.apply(&plan, Moment(monotonic()))?;
    datapath.restart_datapath_timeout(4 * WAIT_TIMEOUT)?;

    let answers = |address| wire::arp_answers(&client, address, Duration::from_millis(500));
    wait_for("untagged ARP requests for the VIP are answered", WAIT_TIMEOUT, || Ok(!answers(VIP)?.is_empty()))?;
    let tags = vlan_tag_program(VLAN);
    let _tags = Foreign::attach_program(&client, "eth0", foreign::Place::TcxEgress, "tags", &tags)?;
    wait_for("the VLAN interface answers tagged ARP requests", WAIT_TIMEOUT, || Ok(!answers(IN_VLAN)?.is_empty()))?;
    let wrong = answers(VIP)?;
    ensure!(wrong.is_empty(), "ARP for the VIP was answered on another VLAN: {wrong:?}");
    ensure!(!has_rx_vlan_offload(INTERFACE), "RX VLAN offload is enabled while XDP is attached");

    clean()?;
    ensure!(has_rx_vlan_offload(INTERFACE), "cleanup did not restore RX VLAN offload");
    scope.note(mode.name());
    Ok(())
}
