use std::{fs, path::Path};

use anyhow::{Context, anyhow};
use base64::{Engine, engine::general_purpose::STANDARD};
use ring::{
    rand::{SecureRandom, SystemRandom},
    signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair},
};

/// The DER prefix that turns a raw P-256 public key into a `SubjectPublicKeyInfo` (RFC 5480).
const P256_HEAD: [u8; 26] = [
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce,
    0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00,
];

/// Generates the key pair that the API server uses to sign ServiceAccount tokens.
pub(super) fn signing_key(private: &Path, public: &Path) -> anyhow::Result<()> {
    let random = SystemRandom::new();
    let key = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &random)
        .map_err(|_| anyhow!("cannot generate a key"))?;
    let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, key.as_ref(), &random)
        .map_err(|_| anyhow!("cannot parse the generated key"))?;
    write_pem(private, "PRIVATE KEY", key.as_ref())?;
    write_pem(public, "PUBLIC KEY", &[&P256_HEAD, pair.public_key().as_ref()].concat())
}

/// Generates a random base64-encoded token.
pub fn token() -> anyhow::Result<String> {
    let mut bytes = [0; 24];
    SystemRandom::new().fill(&mut bytes).map_err(|_| anyhow!("cannot generate random bytes"))?;
    Ok(STANDARD.encode(bytes))
}

fn write_pem(path: &Path, label: &str, der: &[u8]) -> anyhow::Result<()> {
    let text = STANDARD.encode(der);
    let lines: Vec<&str> = (0..text.len()).step_by(64).map(|at| &text[at..text.len().min(at + 64)]).collect();
    let pem = format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"));
    fs::write(path, pem).with_context(|| format!("writing {}", path.display()))
}
