//! The failures of `cargo xtask deploy`, each with its remedy.

use std::fmt;
use std::path::PathBuf;

use super::NAMESPACE;

const GUIDE: &str = "docs/getting-started/install.md";

/// A reason why the deployment stopped. `cause` is the output of the tool that failed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Error {
    NoTerminal,
    Declined,
    MissingTool(&'static str),
    MissingArchive(PathBuf),
    NoContext { cause: String },
    Query { context: String, cause: String },
    NoLinuxNodes { context: String },
    UnsupportedArchitecture { node: String, architecture: String },
    MissingPullSecret { context: String, name: String },
    Push { image: String, cause: String },
    Apply { context: String, cause: String },
    Rollout { context: String, cause: String, pods: String },
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoTerminal => {
                write!(f, "cannot prompt for confirmation: standard input is not a terminal; pass --yes to proceed")
            }
            Self::Declined => write!(f, "cancelled; nothing was changed"),
            Self::MissingTool(tool) => write!(f, "{tool} is not in PATH; install it and try again (see {GUIDE})"),
            Self::MissingArchive(path) => {
                write!(f, "image archive {} does not exist; build it with `cargo xtask image`", path.display())
            }
            Self::NoContext { cause } => write!(
                f,
                "cannot determine the kubectl context: {cause}\nSet KUBECONFIG, or pass --context with a name from \
                 `kubectl config get-contexts`."
            ),
            Self::Query { context, cause } => write!(
                f,
                "cannot inspect the cluster for context {context}: {cause}\nCheck that the API server is \
                 reachable and that you are a cluster administrator."
            ),
            Self::NoLinuxNodes { context } => {
                write!(
                    f,
                    "the cluster for context {context} has no Linux nodes; check that the context is correct, or \
                     pass --platform"
                )
            }
            Self::UnsupportedArchitecture { node, architecture } => write!(
                f,
                "node {node} has architecture {architecture}, but announcer supports only amd64 and arm64; \
                 install with a kustomize overlay whose node affinity excludes this node (see {GUIDE})"
            ),
            Self::MissingPullSecret { context, name } => write!(
                f,
                "image pull Secret {NAMESPACE}/{name} does not exist in context {context}; create it with `kubectl \
                 create secret docker-registry` (see \"Private registries\" in {GUIDE})"
            ),
            Self::Push { image, cause } => write!(
                f,
                "cannot push {image}: {cause}\nIf the registry denied access, log in with `skopeo login`. If it uses \
                 plain HTTP, pass --insecure-registry. The cluster was not changed."
            ),
            Self::Apply { context, cause } => write!(
                f,
                "cannot apply the manifests to context {context}: {cause}\nA field conflict means that another tool, \
                 such as Helm or Flux, manages this installation; upgrade it with that tool."
            ),
            Self::Rollout { context, cause, pods } => write!(
                f,
                "DaemonSet {NAMESPACE}/announcer did not become ready in context {context}: {cause}\n{pods}\nFor \
                 ImagePullBackOff, check that the nodes can reach the registry, and pass --pull-secret if it is \
                 private. Otherwise, see `kubectl --context {context} -n {NAMESPACE} logs ds/announcer` and \
                 docs/troubleshooting.md."
            ),
        }
    }
}

impl std::error::Error for Error {}
