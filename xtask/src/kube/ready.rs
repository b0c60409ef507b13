//! Downloads prebuilt Kubernetes binaries, which would take minutes to build from source.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::image::archive::sha256;
use crate::progress;
use crate::setup::{Apt, Tool};

/// The archive extractor. bsdtar reads all the required formats, including conda packages (a zip file that contains a
/// tar file).
const UNPACKER: Tool = Tool::new("bsdtar", "libarchive-tools");

/// A downloadable archive, pinned by its SHA-256 digest.
struct Archive<'a> {
    url: &'a str,
    digest: &'a str,
    programs: &'a [&'a str],
}

/// The archives of prebuilt binaries. Each binary comes from the first reachable archive that contains it.
const ARCHIVES: [Archive<'_>; 7] = [
    Archive {
        url: "https://github.com/kubernetes-sigs/controller-tools/releases/download/envtest-v1.34.1/envtest-v1.34.1-linux-amd64.tar.gz",
        digest: "c8500090806ed5ce4064eeeb2a5666476a5168c1f4ff0eadd54fe59b22c4baa7",
        programs: &["kube-apiserver", "kubectl", "etcd"],
    },
    Archive {
        url: "https://conda.anaconda.org/conda-forge/linux-64/kubernetes-server-1.34.3-h6950dcc_0.conda",
        digest: "631a0431adb3dde7c9599b4dc0f8b8b2c53d2c7bb3b1dc558f66adef0024c907",
        programs: &["kube-apiserver", "kube-controller-manager", "kube-scheduler"],
    },
    Archive {
        url: "https://conda.anaconda.org/conda-forge/linux-64/kubernetes-node-1.34.3-h6950dcc_0.conda",
        digest: "d1f62e267993e810823d9feecd9937b0295115d285a703e345630a9df4131c16",
        programs: &["kubelet", "kube-proxy"],
    },
    Archive {
        url: "https://conda.anaconda.org/conda-forge/linux-64/kubernetes-client-1.34.3-h6950dcc_0.conda",
        digest: "1d64241b9bc5bd6513094543b98e19ce80918b9df392cee6e001aebaafadcc8e",
        programs: &["kubectl"],
    },
    Archive {
        url: "https://conda.anaconda.org/conda-forge/linux-64/kubernetes-helm-3.19.0-h519d9b9_0.conda",
        digest: "fe3c66055645592d83f85603ad03392cb1df5fa205786f6b3dd5e8548009a899",
        programs: &["helm"],
    },
    Archive {
        url: "https://conda.anaconda.org/conda-forge/linux-64/cosign-3.0.4-ha1ccbab_0.conda",
        digest: "047e710de2ebe65c847d811f9f9d8cc39fec1ecca160ef2d38522bd5e825793b",
        programs: &["cosign"],
    },
    Archive {
        url: "https://conda.anaconda.org/conda-forge/linux-64/actionlint-1.7.12-h8bc977c_0.conda",
        digest: "1fff5ee0d83045ef90104ca83f52b4c44feb4ab2036fc7903fe9733f50721209",
        programs: &["actionlint"],
    },
];

/// Downloads the binaries in `names` that are available prebuilt into `bin`, and returns their names. The caller must
/// build the others.
///
/// # Errors
/// Fails if a downloaded archive cannot be unpacked.
pub(super) fn fetch<'a>(bin: &Path, apt: &mut Apt, names: &[&'a str]) -> Result<Vec<&'a str>> {
    fetch_from(if std::env::consts::ARCH == "x86_64" { &ARCHIVES } else { &[] }, bin, apt, names)
}

fn fetch_from<'a>(archives: &[Archive<'_>], bin: &Path, apt: &mut Apt, names: &[&'a str]) -> Result<Vec<&'a str>> {
    let mut fetched: Vec<&str> = Vec::new();
    for archive in archives {
        let has = |name: &&&str| archive.programs.contains(name) && !fetched.contains(name);
        let wanted: Vec<&str> = names.iter().filter(has).copied().collect();
        if wanted.is_empty() {
            continue;
        }
        let Some(bytes) = archive.download() else { continue };
        apt.install(&if UNPACKER.is_installed() { Vec::new() } else { vec![UNPACKER.packages.to_owned()] })?;
        unpack(&bytes, bin, &wanted).with_context(|| format!("cannot unpack {}", archive.url))?;
        eprintln!("setup: downloaded prebuilt {}", wanted.join(", "));
        fetched.extend(wanted);
    }
    Ok(fetched)
}

impl Archive<'_> {
    /// Downloads the archive. Returns `None` if it is unreachable or its digest does not match.
    fn download(&self) -> Option<Vec<u8>> {
        let limits = ["--connect-timeout", "5", "--speed-limit", "100000", "--speed-time", "15", "--max-time", "300"];
        let mut curl = Command::new("curl");
        // Tests serve archives on loopback.
        let way = if self.url.starts_with("http://127.0.0.1:") { ["--noproxy", "*"] } else { ["--proto", "=https"] };
        curl.args(["--fail", "--silent", "--location"]).args(way).args(limits).arg(self.url);
        let bytes = curl.output().ok().filter(|output| output.status.success())?.stdout;
        if sha256(&bytes) != self.digest {
            eprintln!("setup: ignoring {}: checksum mismatch", self.url);
            return None;
        }
        Some(bytes)
    }
}

fn unpack(archive: &[u8], bin: &Path, names: &[&str]) -> Result<()> {
    let fresh = bin.with_file_name("fresh");
    // Remove leftovers from an interrupted run.
    let _ = fs::remove_dir_all(&fresh);
    for dir in [&fresh, bin] {
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    }
    let packed = fresh.join("archive");
    fs::write(&packed, archive).with_context(|| format!("cannot write {}", packed.display()))?;
    bsdtar(&packed, &fresh)?;
    if let Some(inner) = find(&fresh, &|name, _| name.starts_with("pkg-")) {
        bsdtar(&inner, &fresh)?;
    }
    for name in names {
        // A package's shell completion has the same name as its program.
        let is_executable = |path: &Path| path.metadata().is_ok_and(|file| file.permissions().mode() & 0o111 != 0);
        let program = find(&fresh, &|file, path| file == *name && is_executable(path))
            .with_context(|| format!("the archive does not contain {name}"))?;
        fs::rename(program, bin.join(name)).with_context(|| format!("cannot move {name} into the tools directory"))?;
    }
    fs::remove_dir_all(&fresh).with_context(|| format!("cannot remove {}", fresh.display()))
}

fn bsdtar(archive: &Path, to: &Path) -> Result<()> {
    progress::step("unpacking the archive", Command::new("bsdtar").arg("-xf").arg(archive).arg("-C").arg(to))
}

/// Searches `dir` recursively for a file whose name and path satisfy the predicate `is_it`.
fn find(dir: &Path, is_it: &dyn Fn(&str, &Path) -> bool) -> Option<PathBuf> {
    let entries: Vec<PathBuf> = fs::read_dir(dir).ok()?.filter_map(|entry| Some(entry.ok()?.path())).collect();
    let of_that_name =
        |path: &&PathBuf| path.is_file() && path.file_name().is_some_and(|n| is_it(&n.to_string_lossy(), path));
    let here = entries.iter().find(of_that_name).cloned();
    here.or_else(|| entries.iter().filter(|path| path.is_dir()).find_map(|dir| find(dir, is_it)))
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::TcpListener;

    use super::*;
    use crate::image::archive::{Tar, compressed};

    fn packed(files: &[(&str, &[u8])]) -> Vec<u8> {
        let mut tar = Tar::new();
        for (name, content) in files {
            tar.add(name, 0o755, content).unwrap();
        }
        compressed(&tar.finish().unwrap()).unwrap()
    }

    /// Serves one request on loopback and returns the URL. Responds with 404 if `body` is `None`.
    fn serve(body: Option<Vec<u8>>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/archive", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).for_each(drop);
            let (status, body) = body.map_or(("404 Not Found", Vec::new()), |body| ("200 OK", body));
            write!(stream, "HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n", body.len()).unwrap();
            stream.write_all(&body).unwrap();
        });
        url
    }

    #[test]
    fn download_uses_first_available_archive_with_valid_checksum() {
        if !UNPACKER.is_installed() || !Tool::new("curl", "curl").is_installed() {
            return eprintln!("skipped: bsdtar or curl is not installed");
        }
        let plain = packed(&[("tools/etcd", b"first etcd")]);
        // A nested archive, like a conda package.
        let inner = packed(&[("bin/kubectl", b"kubectl"), ("bin/etcd", b"second etcd")]);
        let nested = packed(&[("pkg-client.tar.gz", &inner)]);
        let corrupted = packed(&[("kubectl", b"corrupted"), ("kubelet", b"corrupted")]);
        let (of_plain, of_nested) = (sha256(&plain), sha256(&nested));
        let [missing, corrupted, plain, nested] = [None, Some(corrupted), Some(plain), Some(nested)].map(serve);
        let archives = [
            Archive { url: &missing, digest: &of_plain, programs: &["etcd", "kubectl"] },
            Archive { url: &corrupted, digest: &of_nested, programs: &["kubectl", "kubelet"] },
            Archive { url: &plain, digest: &of_plain, programs: &["etcd"] },
            Archive { url: &nested, digest: &of_nested, programs: &["kubectl", "etcd"] },
        ];
        let dir = std::env::temp_dir().join(format!("announcer-fetched-{}", std::process::id()));
        let bin = dir.join("bin");
        let fetched = fetch_from(&archives, &bin, &mut Apt::new(), &["kubectl", "etcd", "kubelet"]).unwrap();
        let found = ["etcd", "kubectl", "kubelet"].map(|name| fs::read_to_string(bin.join(name)).ok());
        fs::remove_dir_all(&dir).unwrap();
        assert_eq!(fetched, ["etcd", "kubectl"]);
        assert_eq!(found, [Some("first etcd".to_owned()), Some("kubectl".to_owned()), None]);
    }

    #[test]
    fn file_search_is_recursive_and_matches_exact_name() {
        let dir = std::env::temp_dir().join(format!("announcer-ready-{}", std::process::id()));
        fs::create_dir_all(dir.join("controller-tools/bin")).unwrap();
        for name in ["kubectl-convert", "controller-tools/bin/kubectl"] {
            fs::write(dir.join(name), "").unwrap();
        }
        let found = [find(&dir, &|name, _| name == "kubectl"), find(&dir, &|name, _| name == "etcd")];
        fs::remove_dir_all(&dir).unwrap();
        assert_eq!(found, [Some(dir.join("controller-tools/bin/kubectl")), None]);
    }
}
