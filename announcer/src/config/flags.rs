//! Settings from flags and environment variables. A flag overrides its variable, which clap does.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use announcer_core::{ipam::Classless, state::link_pattern::LinkPattern};

use super::{
    ConfigError, DEFAULT_BPFFS, DEFAULT_RUN_DIR, FileSettings, Paths,
    value::{self, CiliumObjects, ConflictDetection, LogFormat, Reply, Tunnel, UnservedPorts},
};
use crate::datapath::attach::ModeSetting;

/// Flags of `announcer agent`.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct Flags {
    /// Name of this node's Node object
    #[arg(long, env = "NODE_NAME", value_name = "NAME")]
    pub node_name: Option<String>,

    /// Kubeconfig file for the API server [default: the Pod's ServiceAccount]
    #[arg(long, env = "KUBECONFIG", value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,

    /// Network interfaces to serve: a regular expression that matches whole names or aliases; can be repeated [default:
    /// the interface of the default route]
    #[arg(long, env = "ANNOUNCER_INTERFACE", value_name = "REGEX", value_delimiter = ',', value_parser = value::interface)]
    pub interface: Vec<LinkPattern>,

    /// How to attach the BPF programs to network interfaces; auto tries XDP in the driver, then tc [default: auto]
    #[arg(long, env = "ANNOUNCER_ATTACH_MODE", value_enum)]
    pub attach_mode: Option<ModeSetting>,

    #[command(flatten)]
    pub paths: PathFlags,

    /// Address and port for /metrics, /healthz and /readyz [default: 127.0.0.1:7962]
    #[arg(long, env = "ANNOUNCER_LISTEN", value_name = "ADDR:PORT", value_parser = value::listen)]
    pub listen: Option<SocketAddr>,

    /// TCP port of the node on which other machines can read /metrics: by HTTPS, with a token that the API server allows to
    /// [default: none]
    #[arg(long, env = "ANNOUNCER_METRICS_PORT", value_name = "PORT", value_parser = value::port)]
    pub metrics_port: Option<u16>,

    /// UDP port on which agents talk to each other; must be the same on all nodes [default: 7962]
    #[arg(long, env = "ANNOUNCER_PEER_PORT", value_name = "PORT", value_parser = value::port)]
    pub peer_port: Option<u16>,

    /// File with the agents' common key, without which they do not talk to each other. If it has two lines, agents sign
    /// with the first key and accept both. The file may be created later
    #[arg(long, env = "ANNOUNCER_PEER_KEY_FILE", value_name = "FILE")]
    pub peer_key_file: Option<PathBuf>,

    /// Secret to create with a random key if the key file is missing
    #[arg(long, env = "ANNOUNCER_PEER_KEY_SECRET", value_name = "NAME", value_parser = value::object)]
    pub peer_key_secret: Option<String>,

    /// Namespace of announcer's own Leases [default: announcer-system]
    #[arg(long, env = "POD_NAMESPACE", value_name = "NAME", value_parser = value::namespace)]
    pub namespace: Option<String>,

    /// How long this node keeps forwarding traffic while its agent does not run [default: 10m]
    #[arg(long, env = "ANNOUNCER_HOLD_TIME", value_name = "TIME", value_parser = value::hold_time)]
    pub hold_time: Option<Duration>,

    /// Whether to serve Services without a loadBalancerClass; auto: unless another load balancer gives them addresses
    /// [default: auto]
    #[arg(long, env = "ANNOUNCER_CLASSLESS", value_parser = value::classless())]
    pub classless: Option<Classless>,

    /// Another loadBalancerClass to serve, such as that of a load balancer that you have removed; can be repeated; must
    /// be the same on all nodes [default: only announcer.dev/l2]
    #[arg(long, env = "ANNOUNCER_CLASSES", value_name = "CLASS", value_delimiter = ',', value_parser = value::class)]
    pub classes: Vec<String>,

    /// Whether to use CiliumLoadBalancerIPPools and CiliumL2AnnouncementPolicies like announcer's own, after Cilium has
    /// stopped serving them; read also serves Cilium's loadBalancerClasses; must be the same on all nodes [default:
    /// ignore]
    #[arg(long, env = "ANNOUNCER_CILIUM_OBJECTS", value_enum)]
    pub cilium_objects: Option<CiliumObjects>,

    /// How to refuse connections to a port that no Service serves: answer with a TCP reset or an ICMP error, or drop
    /// them silently [default: reject]
    #[arg(long, env = "ANNOUNCER_UNSERVED_PORTS", value_enum)]
    pub unserved_ports: Option<UnservedPorts>,

    /// Whether to ask the LAN if another host uses an address, before announcing it for the first time; choose no if a
    /// router answers for every address (proxy ARP) [default: yes]
    #[arg(long, env = "ANNOUNCER_CONFLICT_DETECTION", value_enum)]
    pub conflict_detection: Option<ConflictDetection>,

    /// How nodes on other network segments send replies: directly to the client, or through the leader if there are
    /// stateful routers in between [default: direct]
    #[arg(long, env = "ANNOUNCER_REPLY", value_enum)]
    pub reply: Option<Reply>,

    /// Which nodes packets reach through a tunnel: those on other network segments, or all, where the nodes are virtual
    /// machines behind a firewall at their port, as on Proxmox and OpenStack. auto finds out [default: auto]
    #[arg(long, env = "ANNOUNCER_TUNNEL", value_enum)]
    pub tunnel: Option<Tunnel>,

    /// Directory with a file for each password of BGP sessions, named as in authSecretRef [default: /etc/announcer/bgp]
    #[arg(long, env = "ANNOUNCER_BGP_PASSWORDS", value_name = "DIR")]
    pub bgp_passwords: Option<PathBuf>,

    /// Number of entries in the flow table; cannot change once the BPF maps are pinned [default: 262144]
    #[arg(long, env = "ANNOUNCER_FLOWS", value_name = "NUMBER", value_parser = value::flows)]
    pub flows: Option<u32>,

    /// Bit of the packet mark that keeps replies from being masqueraded [default: 0x1000]
    #[arg(long, env = "ANNOUNCER_REPLY_MARK", value_name = "BIT", value_parser = value::reply_mark)]
    pub reply_mark: Option<u32>,

    /// Format of log lines; ANNOUNCER_LOG sets what is logged, such as info or announcer=debug [default: text]
    #[arg(long, env = "ANNOUNCER_LOG_FORMAT", value_enum)]
    pub log_format: Option<LogFormat>,

    /// Name of the agents' DaemonSet; when it is deleted, each agent hands its addresses over to other nodes before it
    /// ends
    #[arg(long, env = "ANNOUNCER_DAEMONSET", value_name = "NAME", value_parser = value::object)]
    pub daemonset: Option<String>,
}

/// Flags of every command.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct PathFlags {
    /// YAML file with settings; its keys are the names of the flags
    #[arg(long, env = "ANNOUNCER_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,

    /// Directory on a BPF file system where programs and maps are pinned [default: /sys/fs/bpf/announcer]
    #[arg(long, env = "ANNOUNCER_BPFFS", value_name = "DIR")]
    pub bpffs: Option<PathBuf>,

    /// Directory for the agent's lock file and control socket [default: /run/announcer]
    #[arg(long, env = "ANNOUNCER_RUN_DIR", value_name = "DIR")]
    pub run_dir: Option<PathBuf>,
}

impl PathFlags {
    /// The directories, for commands that need no other setting.
    ///
    /// # Errors
    /// The settings file cannot be read or has a mistake.
    pub fn load(&self) -> Result<Paths, ConfigError> {
        Ok(self.merge(&self.read_file()?))
    }

    pub(super) fn read_file(&self) -> Result<FileSettings, ConfigError> {
        self.config.as_deref().map_or_else(|| Ok(FileSettings::default()), FileSettings::read)
    }

    pub(super) fn merge(&self, file: &FileSettings) -> Paths {
        let choose = |flag: &Option<PathBuf>, file: &Option<PathBuf>, default: &str| {
            flag.clone().or_else(|| file.clone()).unwrap_or_else(|| default.into())
        };
        Paths {
            bpffs: choose(&self.bpffs, &file.bpffs, DEFAULT_BPFFS),
            run_dir: choose(&self.run_dir, &file.run_dir, DEFAULT_RUN_DIR),
        }
    }
}
