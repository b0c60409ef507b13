//! Gives the decisions in [`announcer_ebpf::steering`] access to the BPF maps.

use core::cell::{Ref, RefCell};

use announcer_ebpf::{
    abi::{NodeEntry, Runtime, ServiceEntry, Ticks},
    steering::{Maps, OwnerSummary, Role, for_each_owner},
};

use crate::{
    kernel::{Shared, Tables, global_function},
    programs::lookup::{self, tables},
};

/// The BPF maps that are needed to decide which node gets a packet.
pub(super) struct SteeringMaps<'a> {
    tables: Tables,
    runtime: Shared<Runtime>,
    /// Space for [`Maps::summarize`], whose result does not fit on the stack.
    owners: RefCell<&'a mut OwnerSummary>,
}

impl<'a> SteeringMaps<'a> {
    #[inline(always)]
    pub(super) fn new(tables: Tables, owners: &'a mut OwnerSummary) -> Self {
        Self { tables, runtime: tables.runtime(), owners: RefCell::new(owners) }
    }

    /// Returns the summary that [`Maps::summarize`] has last left in the packet's context.
    #[inline(always)]
    pub(super) fn owners(&self) -> Ref<'_, &'a mut OwnerSummary> {
        self.owners.borrow()
    }
}

impl Maps for SteeringMaps<'_> {
    #[inline(always)]
    fn runtime(&self) -> &Runtime {
        &self.runtime
    }

    #[inline(always)]
    fn not_up_at(&self) -> Ticks {
        *self.tables.not_up_at()
    }

    #[inline(always)]
    fn slot(&self, index: u32) -> u16 {
        lookup::slot(index)
    }

    #[inline(always)]
    fn node(&self, index: u16) -> NodeEntry {
        *lookup::node(self.tables, index)
    }

    #[inline(always)]
    fn summarize(&self, service: &ServiceEntry, hash: u32, summary: OwnerSummary) -> OwnerSummary {
        let mut owners = self.owners.borrow_mut();
        **owners = summary;
        add_owners(&mut owners, service, hash);
        **owners
    }
}

global_function!(
    /// Adds every node that may have a flow (its owners) to `summary`.
    fn add_owners(summary: &mut OwnerSummary, service: &ServiceEntry, hash: u32) {
        for_each_owner(service, hash, lookup::slot, |node, role| {
            add_owner(summary, node, role.is_newest, role.is_primary);
        });
    }
);

global_function!(
    /// Adds one owner to `summary`. If this function were inlined, the verifier would check its branches for each
    /// owner, and a flow can have up to 161 owners.
    fn add_owner(summary: &mut OwnerSummary, node: u16, is_newest: bool, is_primary: bool) {
        let Some(tables) = tables() else { return };
        summary.add(node, &lookup::node(tables, node), Role { is_newest, is_primary });
    }
);
