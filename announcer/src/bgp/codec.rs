//! BGP message framing for an advertise-only speaker. A peer's table may be large, so its UPDATE messages are discarded
//! without being parsed.

use netgauze_bgp_pkt::{BgpMessage, codec::BgpCodec, open::BgpOpenMessage, wire::serializer::BgpMessageWritingError};
use tokio_util::{
    bytes::{Buf, BytesMut},
    codec::{Decoder, Encoder},
};

/// Length of the BGP message header: marker, length and type (RFC 4271 section 4.1).
const HEADER_LEN: usize = 19;
/// Maximum message length. Extended messages (RFC 8654) are not negotiated.
const MAX_LEN: usize = 4_096;

const OPEN: u8 = 1;
const NOTIFICATION: u8 = 3;
const ROUTE_REFRESH: u8 = 5;

/// A message received from the peer.
#[derive(Debug)]
pub(super) enum Received {
    Open(BgpOpenMessage),
    Notification(Notification),
    /// ROUTE-REFRESH: the peer requests all routes again (RFC 2918).
    RouteRefresh,
    /// A KEEPALIVE, an UPDATE or a message of unknown type. Its only effect is to restart the hold timer.
    Other,
}

/// A NOTIFICATION message, with which the peer closes the session (RFC 4271 section 4.5).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Notification {
    pub(super) code: u8,
    pub(super) subcode: u8,
    /// The Shutdown Communication, if any (RFC 9003).
    pub(super) text: Option<String>,
}

/// A failure to read or write a BGP message.
#[derive(Debug, thiserror::Error)]
pub(super) enum CodecError {
    #[error("{0}")]
    Io(#[from] std::io::Error),
    #[error(
        "peer sent an invalid BGP message header; check that transport.peerPort in the BGPPeerConfig is the router's \
         BGP port"
    )]
    NotBgp,
    #[error("cannot parse the peer's OPEN message: {0}")]
    Open(String),
    #[error("cannot encode a BGP message: {0}")]
    Write(#[from] BgpMessageWritingError),
}

/// The message codec for a session with 4-octet AS numbers.
pub(super) struct Codec(BgpCodec);

impl Codec {
    pub(super) fn new() -> Self {
        Self(BgpCodec::new(true))
    }
}

impl Decoder for Codec {
    type Item = Received;
    type Error = CodecError;

    fn decode(&mut self, buffer: &mut BytesMut) -> Result<Option<Received>, CodecError> {
        let Some(header) = buffer.first_chunk::<HEADER_LEN>() else { return Ok(None) };
        let (len, kind) = (usize::from(u16::from_be_bytes([header[16], header[17]])), header[18]);
        if header[..16] != [0xFF; 16] || !(HEADER_LEN..=MAX_LEN).contains(&len) {
            return Err(CodecError::NotBgp);
        }
        if buffer.len() < len {
            buffer.reserve(len - buffer.len());
            return Ok(None);
        }
        if kind == OPEN {
            return match self.0.decode(buffer) {
                Ok(Some((BgpMessage::Open(open), _))) => Ok(Some(Received::Open(open))),
                Ok(_) => Err(CodecError::NotBgp),
                Err(error) => Err(CodecError::Open(error.to_string())),
            };
        }
        let received = match kind {
            NOTIFICATION => Received::Notification(Notification::read(&buffer[HEADER_LEN..len])),
            ROUTE_REFRESH => Received::RouteRefresh,
            _ => Received::Other,
        };
        buffer.advance(len);
        Ok(Some(received))
    }
}

impl Encoder<BgpMessage> for Codec {
    type Error = CodecError;

    fn encode(&mut self, message: BgpMessage, buffer: &mut BytesMut) -> Result<(), CodecError> {
        Ok(self.0.encode(message, buffer)?)
    }
}

impl Notification {
    fn read(body: &[u8]) -> Self {
        let (code, subcode) = (body.first().copied().unwrap_or(0), body.get(1).copied().unwrap_or(0));
        let text = body.get(2..).and_then(|data| data.split_first()).filter(|_| code == 6 && matches!(subcode, 2 | 4));
        let text = text.and_then(|(len, text)| std::str::from_utf8(text.get(..usize::from(*len))?).ok());
        let text = text.filter(|text| !text.is_empty()).map(|text| text.chars().filter(|c| !c.is_control()).collect());
        Self { code, subcode, text }
    }
}

/// Returns the name of a NOTIFICATION's error subcode. If the subcode has no name, returns the name of the error code.
///
/// Sources: RFC 4271 section 4.5, RFC 4486, RFC 5492, RFC 6608, RFC 7313, RFC 8538, RFC 9234 and RFC 9384.
const fn error_name(code: u8, subcode: u8) -> &'static str {
    match (code, subcode) {
        (1, 1) => "Connection Not Synchronized",
        (1, 2) => "Bad Message Length",
        (1, 3) => "Bad Message Type",
        (1, _) => "Message Header Error",
        (2, 1) => "Unsupported Version Number",
        (2, 2) => "Bad Peer AS",
        (2, 3) => "Bad BGP Identifier",
        (2, 4) => "Unsupported Optional Parameter",
        (2, 6) => "Unacceptable Hold Time",
        (2, 7) => "Unsupported Capability",
        (2, 11) => "Role Mismatch",
        (2, _) => "OPEN Message Error",
        (3, 1) => "Malformed Attribute List",
        (3, 2) => "Unrecognized Well-known Attribute",
        (3, 3) => "Missing Well-known Attribute",
        (3, 4) => "Attribute Flags Error",
        (3, 5) => "Attribute Length Error",
        (3, 6) => "Invalid ORIGIN Attribute",
        (3, 8) => "Invalid NEXT_HOP Attribute",
        (3, 9) => "Optional Attribute Error",
        (3, 10) => "Invalid Network Field",
        (3, 11) => "Malformed AS_PATH",
        (3, _) => "UPDATE Message Error",
        (4, _) => "Hold Timer Expired",
        (5, 1) => "Receive Unexpected Message in OpenSent State",
        (5, 2) => "Receive Unexpected Message in OpenConfirm State",
        (5, 3) => "Receive Unexpected Message in Established State",
        (5, _) => "Finite State Machine Error",
        (6, 1) => "Maximum Number of Prefixes Reached",
        (6, 2) => "Administrative Shutdown",
        (6, 3) => "Peer De-configured",
        (6, 4) => "Administrative Reset",
        (6, 5) => "Connection Rejected",
        (6, 6) => "Other Configuration Change",
        (6, 7) => "Connection Collision Resolution",
        (6, 8) => "Out of Resources",
        (6, 9) => "Hard Reset",
        (6, 10) => "BFD Down",
        (6, _) => "Cease",
        (7, _) => "ROUTE-REFRESH Message Error",
        _ => "unknown error code",
    }
}

/// Returns the suggested remedy for a NOTIFICATION code and subcode, if there is one.
const fn remedy(code: u8, subcode: u8) -> Option<&'static str> {
    Some(match (code, subcode) {
        (2, 2) => "check that localASN matches remote-as on the router",
        (2, 3) => "check that no other router uses this node's first IPv4 address as its router ID",
        (2, 6) => "check timers.holdTimeSeconds",
        (2, 7) => "in spec.families, list only the address families that the peer supports",
        (3, _) => "this is a bug in announcer; please report it",
        (4, _) => "check connectivity from this node to the peer",
        (6, 0) => "if the peer uses BFD, set bfd.enabled in the BGPPeerConfig",
        (6, 1) => "raise maximum-prefix on the router, or aggregate routes",
        (6, 3 | 5) => "add this node as a neighbor on the router",
        (6, 7) => "check for another BGP speaker on this node",
        (6, 10) => "if this persists, set bfd.enabled in the BGPPeerConfig",
        _ => return None,
    })
}

impl std::fmt::Display for Notification {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { code, subcode, text } = self;
        write!(f, "peer sent NOTIFICATION {code}/{subcode} ({})", error_name(*code, *subcode))?;
        if let Some(text) = text {
            write!(f, ": {text:?}")?;
        }
        remedy(*code, *subcode).map_or(Ok(()), |remedy| write!(f, "; {remedy}"))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
        let len = u16::try_from(HEADER_LEN + body.len()).unwrap().to_be_bytes();
        [&[0xFF; 16][..], &len, &[kind], body].concat()
    }

    #[test]
    fn bgp_decoder_discards_updates_even_if_received_byte_by_byte() {
        let mut codec = Codec::new();
        let mut buffer = BytesMut::new();
        let mut seen = Vec::new();
        for byte in [frame(2, &[9; 4_000]), frame(4, &[]), frame(5, &[0, 1, 0, 1])].concat() {
            buffer.extend_from_slice(&[byte]);
            seen.extend(codec.decode(&mut buffer).unwrap());
        }
        assert!(matches!(seen[..], [Received::Other, Received::Other, Received::RouteRefresh]), "{seen:?}");
        assert!(buffer.is_empty());
    }

    #[test]
    fn bgp_header_with_invalid_marker_or_length_is_rejected() {
        let mut buffer = BytesMut::from(&b"HTTP/1.1 400 Bad Request\r\n"[..]);
        assert!(matches!(Codec::new().decode(&mut buffer), Err(CodecError::NotBgp)));
        for len in [18_u16, 4_097] {
            let mut buffer = BytesMut::from(&frame(2, &[])[..]);
            buffer[16..18].copy_from_slice(&len.to_be_bytes());
            assert!(matches!(Codec::new().decode(&mut buffer), Err(CodecError::NotBgp)));
        }
    }

    proptest! {
        #[test]
        fn bgp_decoder_does_not_panic_on_malformed_open_message(
            fixed: [u8; 8],
            capabilities in prop::collection::vec((1..80_u8, prop::collection::vec(any::<u8>(), 0..20)), 0..6),
            cut in 0..4_usize,
        ) {
            let all = capabilities.iter().flat_map(|(code, value)| [&[*code, value.len() as u8][..], value].concat());
            let all: Vec<u8> = all.collect();
            let parameter = [&[2, all.len().saturating_sub(cut) as u8][..], &all].concat();
            let body = [&[4][..], &fixed, &[parameter.len() as u8], &parameter].concat();
            let read = Codec::new().decode(&mut BytesMut::from(&frame(OPEN, &body)[..]));
            prop_assert!(matches!(read, Ok(Some(Received::Open(_))) | Err(CodecError::Open(_))), "{read:?}");
        }
    }

    #[test]
    fn notification_error_text_includes_code_name_and_shutdown_communication() {
        let message = |body: &[u8]| match Codec::new().decode(&mut BytesMut::from(&frame(3, body)[..])) {
            Ok(Some(Received::Notification(notification))) => notification.to_string(),
            other => panic!("{other:?}"),
        };
        assert!(message(&[2, 2]).contains("localASN"));
        assert!(message(&[6, 2, 4, b'n', b'i', b'c', b'e']).ends_with("(Administrative Shutdown): \"nice\""));
        assert!(message(&[6, 2, 200, b'n']).ends_with("6/2 (Administrative Shutdown)"));
        assert!(message(&[]).contains("0/0"));
    }
}
