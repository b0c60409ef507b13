//! Downloads programs from upstream releases.

use std::io::Read as _;
use std::process::Command;

use anyhow::{Context as _, Result, bail};
use flate2::read::GzDecoder;
use sha2::{Digest as _, Sha512};

use crate::image::archive::sha256;

/// A released file that is the program itself or, if its name ends in `.tar.gz`, an archive that contains the program.
pub(super) struct Release<'a> {
    program: &'a str,
    url: &'a str,
    /// The SHA-256 or SHA-512 digest of the file, in hexadecimal.
    digest: &'a str,
}

pub(super) const RELEASES: [Release<'_>; 10] = [
    Release {
        program: "kube-apiserver",
        url: "https://dl.k8s.io/release/v1.34.3/bin/linux/amd64/kube-apiserver",
        digest: "3f676e71f2c933bc7cabb771f7c8d1c07803fcf1475affc9844587d780baee24",
    },
    Release {
        program: "kube-controller-manager",
        url: "https://dl.k8s.io/release/v1.34.3/bin/linux/amd64/kube-controller-manager",
        digest: "17fcb41d1dd2217b104d3069aeec173475a2cf06c26e69582ea3971093114df8",
    },
    Release {
        program: "kube-proxy",
        url: "https://dl.k8s.io/release/v1.34.3/bin/linux/amd64/kube-proxy",
        digest: "ed3f8752b6183e6ee257bc5dd41b83685673bd3effe72cfef48723402634ad87",
    },
    Release {
        program: "kube-scheduler",
        url: "https://dl.k8s.io/release/v1.34.3/bin/linux/amd64/kube-scheduler",
        digest: "0432f37ce0e55367dc291f6da8d5a81d0d8cdb0047d20dfefb8d795911852acd",
    },
    Release {
        program: "kubectl",
        url: "https://dl.k8s.io/release/v1.34.3/bin/linux/amd64/kubectl",
        digest: "ab60ca5f0fd60c1eb81b52909e67060e3ba0bd27e55a8ac147cbc2172ff14212",
    },
    Release {
        program: "kubelet",
        url: "https://dl.k8s.io/release/v1.34.3/bin/linux/amd64/kubelet",
        digest: "0e759f40bbc717c05227ae3994b77786f58f59ffa0137a34958c6b26fa5bcbbd",
    },
    // The Kubernetes project releases etcd for tests of controllers in this archive.
    Release {
        program: "etcd",
        url: "https://github.com/kubernetes-sigs/controller-tools/releases/download/envtest-v1.34.1/envtest-v1.34.1-linux-amd64.tar.gz",
        digest: "c8500090806ed5ce4064eeeb2a5666476a5168c1f4ff0eadd54fe59b22c4baa7",
    },
    Release {
        program: "helm",
        url: "https://get.helm.sh/helm-v3.19.0-linux-amd64.tar.gz",
        digest: "a7f81ce08007091b86d8bd696eb4d86b8d0f2e1b9f6c714be62f82f96a594496",
    },
    Release {
        program: "cosign",
        url: "https://github.com/sigstore/cosign/releases/download/v3.0.4/cosign-linux-amd64",
        digest: "10dab2fd2170b5aa0d5c0673a9a2793304960220b314f6a873bf39c2f08287aa",
    },
    Release {
        program: "actionlint",
        url: "https://github.com/rhysd/actionlint/releases/download/v1.7.12/actionlint_1.7.12_linux_amd64.tar.gz",
        digest: "8aca8db96f1b94770f1b0d72b6dddcb1ebb8123cb3712530b08cc387b349a3d8",
    },
];

/// The oldest supported Kubernetes version. The digests are from its `CHANGELOG-1.31.md`.
pub(super) const OLDEST: [Release<'_>; 2] = [
    Release {
        program: "kube-apiserver",
        url: "https://dl.k8s.io/v1.31.4/kubernetes-server-linux-amd64.tar.gz",
        digest: "00389c312f0f4564b7f684375ceeaf75b58db9a0b0a5a0131ff131dfc503a0171a5ff385c58b60ef913fcaae3878cf2dca36a6e4016c9eaf047afd458d478b16",
    },
    Release {
        program: "kubectl",
        url: "https://dl.k8s.io/v1.31.4/kubernetes-client-linux-amd64.tar.gz",
        digest: "1db18b863f11d507a11c394ec7705495f7baf476db31a0da8392d28d41a1ca88dc0105d3064c35178d9cc3e047354a418662c077f123ae19e6042be19c65fee9",
    },
];

/// The newest tested Kubernetes version. The digests are from its `CHANGELOG-1.37.md`.
pub(super) const NEWEST: [Release<'_>; 2] = [
    Release {
        program: "kube-apiserver",
        url: "https://dl.k8s.io/v1.37.2/kubernetes-server-linux-amd64.tar.gz",
        digest: "0956faf23fbe144f7b7d787bd3c9fa601a2916c30152d7788f4d5155168d1db353e252ee865f196c55c24b5c1e8ef9aa351ce5aa34afe2506ed5f88864f6ce0c",
    },
    Release {
        program: "kubectl",
        url: "https://dl.k8s.io/v1.37.2/kubernetes-client-linux-amd64.tar.gz",
        digest: "b09ee8f473b44ecd1689e80392dae203e4a0cce49fcd622e47e3b48c98afc78ce0600b6694d13903af4cffb059f90e0309772c4919de166bca30eacf40ee4273",
    },
];

/// Returns the contents of the program `name`, or `None` if it has no release, the release is unreachable, or its
/// digest does not match.
///
/// # Errors
/// Fails if the release is an archive that does not contain the program.
pub(super) fn download(releases: &[Release<'_>], name: &str) -> Result<Option<Vec<u8>>> {
    let Some(release) = releases.iter().find(|release| release.program == name) else { return Ok(None) };
    let Some(file) = get(release.url) else { return Ok(None) };
    if sha256(&file) != release.digest && sha512(&file) != release.digest {
        eprintln!("setup: ignoring {}: checksum mismatch", release.url);
        return Ok(None);
    }
    if !release.url.ends_with(".tar.gz") {
        return Ok(Some(file));
    }
    extract(&file, name).map(Some).with_context(|| format!("cannot unpack {}", release.url))
}

/// Returns the SHA-512 digest in hexadecimal.
fn sha512(bytes: &[u8]) -> String {
    Sha512::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the body of the response, or `None` if the request fails or curl is not installed.
fn get(url: &str) -> Option<Vec<u8>> {
    let limits = ["--connect-timeout", "5", "--speed-limit", "100000", "--speed-time", "15", "--max-time", "300"];
    // Tests serve files on loopback.
    let transport = if url.starts_with("http://127.0.0.1:") { ["--noproxy", "*"] } else { ["--proto", "=https"] };
    let mut curl = Command::new("curl");
    curl.args(["--fail", "--silent", "--location"]).args(transport).args(limits).arg(url);
    let output = curl.output().ok()?;
    output.status.success().then_some(output.stdout)
}

/// Returns the file `name` from any directory of a compressed tar archive.
fn extract(archive: &[u8], name: &str) -> Result<Vec<u8>> {
    for entry in tar::Archive::new(GzDecoder::new(archive)).entries()? {
        let mut entry = entry?;
        if entry.header().entry_type().is_file() && entry.path()?.ends_with(name) {
            let mut program = Vec::new();
            entry.read_to_end(&mut program)?;
            return Ok(program);
        }
    }
    bail!("the archive does not contain {name}")
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::TcpListener;

    use super::*;
    use crate::image::archive::{Tar, compressed};

    /// Serves one request for `file` on loopback, and returns the URL. Responds with 404 if `body` is `None`.
    fn serve(file: &str, body: Option<Vec<u8>>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/{file}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).for_each(drop);
            let (status, body) = body.map_or(("404 Not Found", Vec::new()), |body| ("200 OK", body));
            write!(stream, "HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n", body.len()).unwrap();
            stream.write_all(&body).unwrap();
        });
        url
    }

    fn download_etcd(url: &str, digest: &str) -> Option<Vec<u8>> {
        download(&[Release { program: "etcd", url, digest }], "etcd").unwrap()
    }

    #[test]
    fn downloads_plain_program() {
        let url = serve("etcd", Some(b"program".to_vec()));
        assert_eq!(download_etcd(&url, &sha256(b"program")).unwrap(), b"program");
    }

    #[test]
    fn sha512_digest_accepts_only_intact_release() {
        let digest = "057fa977ae9945da55affa3b09eb296488543695eb96eeaf445d6e93fc17e7e9\
                      60e4724d716959d76c4b7f7146551e1ea30ddcfd9216afbc2c59c96dc9976b42";
        assert_eq!(download_etcd(&serve("etcd", Some(b"program".to_vec())), digest).unwrap(), b"program");
        assert_eq!(download_etcd(&serve("etcd", Some(b"corrupted".to_vec())), digest), None);
    }

    #[test]
    fn extracts_program_with_exact_name_from_archive() {
        let mut tar = Tar::new();
        tar.add("tools/start-etcd", 0o755, b"script").unwrap();
        tar.add("tools/etcd", 0o755, b"program").unwrap();
        let archive = compressed(&tar.finish().unwrap()).unwrap();
        let digest = sha256(&archive);
        assert_eq!(download_etcd(&serve("tools.tar.gz", Some(archive)), &digest).unwrap(), b"program");
    }

    #[test]
    fn missing_or_corrupted_release_is_ignored() {
        let digest = sha256(b"program");
        assert_eq!(download_etcd(&serve("etcd", None), &digest), None);
        assert_eq!(download_etcd(&serve("etcd", Some(b"corrupted".to_vec())), &digest), None);
    }
}
