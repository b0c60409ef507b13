//! Parses the key file that authenticates traffic between nodes. It contains one key, or two during a key rotation.

use std::fmt;

use ring::hmac;

/// Minimum length of a key, in characters.
const MIN_LENGTH: usize = 32;

/// Key derivation labels, one for each use of a peer key. Changing them breaks compatibility.
const DATAGRAM_LABEL: &[u8] = b"announcer: datagrams between agents, version 1";
const PROBE_LABEL: &[u8] = b"announcer: frames between data paths, version 1";

/// Why a key file cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error("cannot read the peer key file {path}: {reason}")]
    Read { path: String, reason: String },
    #[error("the peer key file has {0} lines; it must contain one key, or two during a key rotation")]
    Lines(usize),
    #[error(
        "a key in the peer key file is too short ({0} characters, minimum {min}); generate one with `openssl rand \
         -hex 32`",
        min = MIN_LENGTH
    )]
    Short(usize),
}

/// The peer keys: one key, or two during a key rotation. The first key is used for signing, and both are accepted.
#[derive(Clone)]
pub struct Keys {
    datagram_keys: Vec<hmac::Key>,
    probe_keys: [[u64; 2]; 2],
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Keys({})", self.datagram_keys.len())
    }
}

impl Keys {
    /// Parses one key per line, ignoring blank lines.
    ///
    /// # Errors
    /// Fails if there is no key, there are more than two keys, or a key is too short.
    pub fn parse(text: &str) -> Result<Self, KeyError> {
        let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
        if lines.is_empty() || lines.len() > 2 {
            return Err(KeyError::Lines(lines.len()));
        }
        if let Some(short) = lines.iter().find(|line| line.len() < MIN_LENGTH) {
            return Err(KeyError::Short(short.len()));
        }
        let mut probe_keys = [[0; 2]; 2];
        for (key, line) in probe_keys.iter_mut().zip(&lines) {
            *key = probe_key(line);
        }
        Ok(Self { datagram_keys: lines.into_iter().map(datagram_key).collect(), probe_keys })
    }

    /// Returns the keys that sign liveness probes between datapaths, in file order, for use as
    /// [`Runtime::peer_keys`](announcer_ebpf::abi::Runtime::peer_keys). A missing second key is all zeros.
    #[must_use]
    pub fn probe_keys(&self) -> [[u64; 2]; 2] {
        self.probe_keys
    }

    /// Signs `data` with the first key.
    #[must_use]
    pub(super) fn sign(&self, data: &[u8]) -> hmac::Tag {
        hmac::sign(&self.datagram_keys[0], data)
    }

    /// Whether `tag` is a valid HMAC of `data` under any of the keys.
    #[must_use]
    pub(super) fn verify(&self, data: &[u8], tag: &[u8]) -> bool {
        self.datagram_keys.iter().any(|key| hmac::verify(key, data, tag).is_ok())
    }
}

fn derive(line: &str, label: &[u8]) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, line.as_bytes()), label)
}

fn datagram_key(line: &str) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, derive(line, DATAGRAM_LABEL).as_ref())
}

fn probe_key(line: &str) -> [u64; 2] {
    let tag = derive(line, PROBE_LABEL);
    let (words, _) = tag.as_ref().as_chunks::<8>();
    match [0, 1].map(|at| words.get(at).copied().map_or(0, u64::from_le_bytes)) {
        // All zeros would mean that there is no key.
        [0, 0] => [1, 0],
        key => key,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = "0123456789abcdef0123456789abcdef";
    const NEW: &str = "fedcba9876543210fedcba9876543210";

    fn keys(lines: &[&str]) -> Keys {
        Keys::parse(&lines.join("\n")).unwrap()
    }

    #[test]
    fn nodes_one_key_rotation_step_apart_still_authenticate_each_other() {
        let steps = [keys(&[OLD]), keys(&[OLD, NEW]), keys(&[NEW, OLD]), keys(&[NEW])];
        for pair in steps.windows(2) {
            for (from, to) in [(&pair[0], &pair[1]), (&pair[1], &pair[0])] {
                assert!(to.verify(b"x", from.sign(b"x").as_ref()));
            }
        }
        assert!(!steps[3].verify(b"x", steps[0].sign(b"x").as_ref()));
    }

    #[test]
    fn each_line_of_key_file_yields_one_liveness_probe_key() {
        let [old, none] = keys(&[OLD]).probe_keys();
        let [new, _] = keys(&[NEW]).probe_keys();
        assert_eq!(none, [0, 0]);
        assert!(old != [0, 0] && new != [0, 0] && old != new);
        assert_eq!(keys(&[NEW, OLD]).probe_keys(), [new, old]);
        // Nodes of different versions must derive the same key: hmac.new(line, label, sha256) in Python.
        assert_eq!(old, [0x5E06_5550_CE81_6CF1, 0x36F6_BDA4_66A0_5FFD]);
    }

    #[test]
    fn invalid_key_file_is_rejected_with_actionable_error() {
        assert_eq!(Keys::parse("\n \n").unwrap_err(), KeyError::Lines(0));
        assert_eq!(Keys::parse(&[OLD, NEW, OLD].join("\n")).unwrap_err(), KeyError::Lines(3));
        let error = Keys::parse("secret").unwrap_err();
        assert_eq!(error, KeyError::Short(6));
        assert!(error.to_string().contains("openssl rand -hex 32"), "{error}");
    }
}
