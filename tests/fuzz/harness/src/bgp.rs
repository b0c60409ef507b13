//! The BGP speaker: decodes a peer's TCP stream, negotiates the session, and encodes the UPDATE messages for it.
//!
//! The first byte of the input is the size of the TCP segments, and the rest is the stream.

#[path = "../../../../announcer/src/bgp/codec.rs"]
mod codec;
#[path = "../../../../announcer/src/bgp/open.rs"]
mod open;
#[path = "../../../../announcer/src/bgp/updates.rs"]
mod updates;

use std::sync::Arc;

use announcer_core::{
    bgp::{Routes, SessionSettings},
    state::{Family, RouteAttributes},
};
use netgauze_bgp_pkt::BgpMessage;
use tokio_util::{
    bytes::BytesMut,
    codec::{Decoder, Encoder},
};

use self::{
    codec::{Codec, Received},
    updates::{AdjRibOut, Context},
};
use crate::{Target, cluster::net};

pub const TARGET: Target = Target { name: "bgp", run, seeds };

/// Maximum length of a BGP message (RFC 4271 section 4.1).
const MAX_LEN: usize = 4_096;

fn run(input: &[u8]) -> bool {
    let Some((&segment_size, stream)) = input.split_first() else { return false };
    let (mut codec, mut buffer, mut is_negotiated) = (Codec::new(), BytesMut::new(), false);
    for segment in stream.chunks(usize::from(segment_size) + 1) {
        buffer.extend_from_slice(segment);
        loop {
            let before = buffer.len();
            match codec.decode(&mut buffer) {
                Err(error) => {
                    drop(error.to_string());
                    return is_negotiated;
                }
                Ok(None) => break,
                // The session ignores a second OPEN.
                Ok(Some(Received::Open(open))) if !is_negotiated => {
                    let Ok(negotiated) = open::negotiate(&settings(64_513), &open) else { return false };
                    advertise(
                        &mut codec,
                        &Context { negotiated, local_asn: 64_513, local: net("2001:db8::1/64").addr() },
                    );
                    is_negotiated = true;
                }
                Ok(Some(Received::Notification(notification))) => {
                    assert!(!notification.to_string().contains(char::is_control), "a peer can forge log lines");
                }
                Ok(Some(_)) => {}
            }
            assert!(buffer.len() < before, "a message was decoded but not consumed");
        }
        assert!(buffer.len() < MAX_LEN, "more than one message is buffered");
    }
    is_negotiated
}

/// Advertises and withdraws routes. No OPEN that was accepted may make this fail.
fn advertise(codec: &mut Codec, context: &Context) {
    let prefixes = ["192.0.2.200/32", "2001:db8::101/128"].map(|prefix| (net(prefix), RouteAttributes::default()));
    let (none, routes) = (AdjRibOut::new(), Routes { prefixes: Arc::new(prefixes.into()), ..Routes::default() });
    let wanted = updates::wanted(context, &routes);
    let changes = [updates::messages(context, &none, &wanted), updates::messages(context, &wanted, &none)];
    let markers = context.negotiated.families.iter().copied().map(updates::end_of_rib);
    for message in changes.into_iter().flatten().chain(markers) {
        codec.encode(message, &mut BytesMut::new()).expect("an UPDATE can be encoded");
    }
}

fn settings(local_asn: u32) -> SessionSettings {
    SessionSettings {
        router_id: [192, 0, 2, 1].into(),
        local_asn,
        peer_asn: None,
        address: [192, 0, 2, 254].into(),
        scope: 0,
        port: 179,
        source: None,
        password: None,
        connect_retry: 10,
        hold_time: 90,
        keepalive: 30,
        ttl: 255,
        families: [Family::V4, Family::V6].into(),
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let session = |asn, restart_time| {
        let mut stream = BytesMut::new();
        let open = open::message(&settings(asn), restart_time, false);
        for message in [open, BgpMessage::KeepAlive, updates::end_of_rib(Family::V6)] {
            Codec::new().encode(message, &mut stream).expect("the message can be encoded");
        }
        let shutdown = [&[0xFF; 16][..], &[0, 25, 3, 6, 2, 3], b"bye"].concat();
        [&[u8::MAX][..], &stream, &shutdown].concat()
    };
    vec![session(64_513, None), session(4_200_000_000, Some(120))]
}
