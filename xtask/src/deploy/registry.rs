//! Image references, and pushing with skopeo, which reads the credentials of `skopeo login`, `podman login` and
//! `docker login`.

use std::path::Path;
use std::process::Command;
use std::str::FromStr;
use std::{fmt, fs};

use super::error::Error;
use crate::progress;

/// A tagged image reference.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Image {
    /// The registry and path, such as `registry.example.com:5000/announcer`.
    pub(super) repository: String,
    pub(super) tag: String,
}

impl FromStr for Image {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "expected REGISTRY/NAME[:TAG] with a lowercase name and no scheme or digest, such as \
                                registry.example.com/announcer";
        let (registry, rest) = text.split_once('/').ok_or(EXPECTED)?;
        let (path, tag) = rest.split_once(':').unwrap_or((rest, env!("CARGO_PKG_VERSION")));
        let is_word = |word: &str, punctuation: &str| {
            !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
        };
        let is_valid = is_word(registry, "._-:[]")
            && path.split('/').all(|segment| is_word(segment, "._-") && segment == segment.to_lowercase())
            && is_word(tag, "._-");
        is_valid.then(|| Self { repository: format!("{registry}/{path}"), tag: tag.to_owned() }).ok_or(EXPECTED)
    }
}

impl fmt::Display for Image {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.repository, self.tag)
    }
}

/// Pushes all platforms of an OCI archive and returns the image's digest in the registry, which skopeo writes to
/// `digest_file`.
///
/// # Errors
/// Fails if the registry is unreachable or rejects the image.
pub(super) fn push(archive: &Path, image: &Image, insecure: bool, digest_file: &Path) -> Result<String, Error> {
    let failed = |cause| Error::Push { image: image.to_string(), cause };
    let mut command = Command::new("skopeo");
    // The signature policy applies to the source, which is an unsigned local file. It does not affect TLS.
    command.args(["--insecure-policy", "copy", "--all", "--digestfile"]).arg(digest_file);
    command.args(insecure.then_some("--dest-tls-verify=false"));
    command.arg(format!("oci-archive:{}", archive.display())).arg(format!("docker://{image}"));
    progress::step(&format!("pushing {image}"), &mut command).map_err(|error| failed(format!("{error:#}")))?;
    let digest = fs::read_to_string(digest_file)
        .map_err(|error| failed(format!("cannot read {}: {error}", digest_file.display())))?;
    Ok(digest.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use rstest::rstest;

    use super::*;

    #[rstest]
    #[case::default_tag("ghcr.io/team/announcer", "ghcr.io/team/announcer", env!("CARGO_PKG_VERSION"))]
    #[case::port_is_not_a_tag("localhost:5000/announcer", "localhost:5000/announcer", env!("CARGO_PKG_VERSION"))]
    #[case::port_and_tag("localhost:5000/announcer:RC-1", "localhost:5000/announcer", "RC-1")]
    fn parses_image_reference(#[case] text: &str, #[case] repository: &str, #[case] tag: &str) {
        assert_eq!(text.parse(), Ok(Image { repository: repository.to_owned(), tag: tag.to_owned() }));
    }

    #[rstest]
    #[case::no_registry("announcer")]
    #[case::no_name("ghcr.io/")]
    #[case::scheme("https://ghcr.io/announcer")]
    #[case::uppercase("ghcr.io/Team/announcer")]
    #[case::digest("ghcr.io/announcer@sha256:abc")]
    #[case::empty_tag("ghcr.io/announcer:")]
    fn rejects_invalid_image_reference(#[case] text: &str) {
        assert!(text.parse::<Image>().is_err());
    }
}
