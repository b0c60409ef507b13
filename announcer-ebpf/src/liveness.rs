//! The datapath's response to authenticated liveness messages; see [`crate::packet::liveness`] for their format.

use crate::abi::{Runtime, TICK_SHIFT, Ticks, VipEntry, elapsed};
use crate::packet::liveness::{ALIVE, LivenessMessage, TAKEOVER, YIELDED};

/// Turns a probe or a takeover into its reply. `vip` is this node's entry for the VIP of a takeover, if it has one.
///
/// A takeover with a higher election term ends this node's leadership. The function then returns true, and the agent
/// must be notified. If this node's term is equal or higher, it remains the leader and the reply carries that term.
#[inline(always)]
pub fn turn_into_reply(
    message: &mut LivenessMessage,
    vip: Option<&mut VipEntry>,
    runtime: &Runtime,
    now: Ticks,
) -> bool {
    message.silence = agent_silence(runtime, now);
    if message.kind != TAKEOVER {
        message.kind = ALIVE;
        return false;
    }
    message.kind = YIELDED;
    let Some(vip) = vip.filter(|vip| vip.leader_links != 0) else { return false };
    if vip.term >= message.term {
        (message.kind, message.term) = (ALIVE, vip.term);
        return false;
    }
    (vip.leader_links, vip.term) = (0, message.term);
    true
}

/// Returns the time since this node's agent last wrote its timestamp.
#[inline(always)]
#[must_use]
pub const fn agent_silence(runtime: &Runtime, now: Ticks) -> Ticks {
    elapsed(now, (runtime.agent_heartbeat >> TICK_SHIFT) as Ticks)
}
