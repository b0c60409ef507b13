//! What a router sends, as far as a speaker needs it that only announces. A router's table may be large: its routes are taken
//! off the connection and never parsed.

use netgauze_bgp_pkt::{BgpMessage, codec::BgpCodec, open::BgpOpenMessage, wire::serializer::BgpMessageWritingError};
use tokio_util::{
    bytes::{Buf, BytesMut},
    codec::{Decoder, Encoder},
};

/// Marker, length and type (RFC 4271 4.1).
const HEADER_LEN: usize = 19;
/// This speaker does not offer longer ones (RFC 8654).
const MAX_LEN: usize = 4_096;

const OPEN: u8 = 1;
const NOTIFICATION: u8 = 3;
const ROUTE_REFRESH: u8 = 5;

/// A message from the router.
#[derive(Debug)]
pub(super) enum Received {
    Open(BgpOpenMessage),
    Notification(Notification),
    /// The router wants to hear all routes again (RFC 2918).
    RouteRefresh,
    /// Anything else only shows that the router lives.
    Other,
}

/// Why the router ends the session (RFC 4271 4.5).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Notification {
    pub(super) code: u8,
    pub(super) subcode: u8,
    /// What the router's administrator has to say (RFC 9003).
    pub(super) text: Option<String>,
}

/// The connection carries something else than BGP.
#[derive(Debug, thiserror::Error)]
pub(super) enum CodecError {
    #[error("{0}")]
    Io(#[from] std::io::Error),
    #[error("its message is not BGP: check the port")]
    NotBgp,
    #[error("its OPEN message cannot be read: {0}")]
    Open(String),
    #[error("a message cannot be written: {0}")]
    Write(#[from] BgpMessageWritingError),
}

/// Frames of a session with four-byte AS numbers.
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

impl std::fmt::Display for Notification {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { code, subcode, text } = self;
        match (code, subcode) {
            (2, 2) => f.write_str(
                "it expects another AS number from this node: correct localASN, or `remote-as` at the router",
            ),
            (2, 3) => f.write_str("another router has this node's BGP identifier, which is its first IPv4 address"),
            (2, 6) => f.write_str("it does not accept the hold time: correct timers.holdTimeSeconds"),
            (2, 7) => f.write_str("it does not speak one of the IP families: name the others in spec.families"),
            (3, _) => write!(f, "it does not accept a route (error 3/{subcode}); this is a bug, please report it"),
            (4, _) => f.write_str("it has not heard this node for the hold time"),
            (6, 0) => f.write_str(
                "it has ended the session without a reason; if it uses BFD, set bfd.enabled in the BGPPeerConfig",
            ),
            (6, 1) => f.write_str("it accepts no more routes: raise `maximum-prefix` there, or use aggregation"),
            (6, 2) => f.write_str("an administrator has shut the session down there"),
            (6, 3) => f.write_str("this node has been removed from its configuration"),
            (6, 5) => f.write_str("it does not accept this node: add the node's address to its neighbors"),
            (6, 4 | 6 | 9) => f.write_str("it was told to begin the session anew"),
            (6, 7) => f.write_str("it has another session with this node: another BGP speaker runs here"),
            (6, 10) => f.write_str("BFD has not heard this node: if that lasts, set bfd.enabled in the BGPPeerConfig"),
            _ => write!(f, "error {code}/{subcode} of RFC 4271"),
        }?;
        text.as_ref().map_or(Ok(()), |text| write!(f, " ({text:?})"))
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
    fn a_routers_routes_are_skipped_however_the_bytes_arrive() {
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
    fn another_protocol_is_no_session() {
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
        fn no_first_message_of_a_router_stops_the_agent(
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
    fn a_refusal_is_told_in_words_with_what_the_administrator_says() {
        let told = |body: &[u8]| match Codec::new().decode(&mut BytesMut::from(&frame(3, body)[..])) {
            Ok(Some(Received::Notification(notification))) => notification.to_string(),
            other => panic!("{other:?}"),
        };
        assert!(told(&[2, 2]).contains("localASN"));
        assert!(told(&[6, 2, 4, b'n', b'i', b'c', b'e']).ends_with("there (\"nice\")"));
        assert!(told(&[6, 2, 200, b'n']).ends_with("there"));
        assert!(told(&[]).contains("0/0"));
    }
}
