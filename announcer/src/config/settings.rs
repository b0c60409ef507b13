//! The definition of each setting: its flag, environment variable, parser, default and help text.

use std::{
    ffi::{OsStr, OsString},
    net::SocketAddr,
    path::PathBuf,
    time::Duration,
};

use announcer_core::{
    names,
    state::{Classless, ForwardingMode, ForwardingSettings, link_pattern::LinkPattern},
};
use announcer_ebpf::abi::DEFAULT_FLOWS;
use announcer_kube::{DEFAULT_NAMESPACE, watch::CiliumObjects};
use clap::{ArgMatches, Args, Command, FromArgMatches, parser::ValueSource};

use super::{
    ConfigError, PathFlags, Paths,
    file::FileSettings,
    value::{self, ConflictDetection, EnforceForwarding, LogFormat, Reply, Tunnel, UnservedPorts},
};
use crate::datapath::attach::ModeSetting;

/// Default UDP port for traffic between agents.
pub const DEFAULT_PEER_PORT: u16 = 7962;

/// The agent's settings. Only [`Settings::load`] applies the configuration file.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct Settings {
    /// Name of this node's Node object
    #[arg(long, env = "NODE_NAME", value_name = "NAME", default_value = "", hide_default_value = true)]
    pub node_name: String,

    /// Kubeconfig file [default: the pod's ServiceAccount]
    #[arg(long, env = "KUBECONFIG", value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,

    /// Network interfaces to use: a regular expression matched against the whole name or alias; can be repeated
    /// [default: the interface of the default route, and those that VIPs need]
    #[arg(long = "interface", env = "ANNOUNCER_INTERFACE", value_name = "REGEX")]
    #[arg(value_delimiter = ',', value_parser = value::interface)]
    pub interfaces: Vec<LinkPattern>,

    /// How to attach the datapath to network interfaces; auto uses native XDP where attaching it keeps the link up, and
    /// tc elsewhere; prefer-xdp also uses XDP on NICs that reset their link
    #[arg(long, env = "ANNOUNCER_ATTACH_MODE", value_enum, default_value = "auto")]
    pub attach_mode: ModeSetting,

    #[command(flatten)]
    path_flags: PathFlags,

    #[arg(skip)]
    pub paths: Paths,

    /// Listen address for /metrics, /healthz and /readyz
    #[arg(long, env = "ANNOUNCER_LISTEN", value_name = "ADDR:PORT", value_parser = value::listen)]
    #[arg(default_value = "127.0.0.1:7962")]
    pub listen: SocketAddr,

    /// TCP port for serving /metrics to other hosts over HTTPS; requests need a bearer token that the API server
    /// authorizes [default: disabled]
    #[arg(long, env = "ANNOUNCER_METRICS_PORT", value_name = "PORT", value_parser = value::port)]
    pub metrics_port: Option<u16>,

    /// UDP port for traffic between agents; must be the same on all nodes
    #[arg(long, env = "ANNOUNCER_PEER_PORT", value_name = "PORT", value_parser = value::port)]
    #[arg(default_value_t = DEFAULT_PEER_PORT)]
    pub peer_port: u16,

    /// File with the shared key that authenticates traffic between agents; without it, agents do not communicate
    /// directly. For key rotation, put two keys on separate lines: agents sign with the first and accept both. The file
    /// may be created after startup
    #[arg(long, env = "ANNOUNCER_PEER_KEY_FILE", value_name = "FILE")]
    pub peer_key_file: Option<PathBuf>,

    /// Name of a Secret to create, with a random key, if --peer-key-file is missing
    #[arg(long, env = "ANNOUNCER_PEER_KEY_SECRET", value_name = "NAME", value_parser = value::object)]
    pub peer_key_secret: Option<String>,

    /// Namespace of announcer's Leases
    #[arg(long, env = "POD_NAMESPACE", value_name = "NAME", value_parser = value::namespace)]
    #[arg(default_value = DEFAULT_NAMESPACE)]
    pub namespace: String,

    /// How long the datapath keeps forwarding traffic while the agent is down
    #[arg(long, env = "ANNOUNCER_DATAPATH_TIMEOUT", value_name = "TIME", value_parser = value::datapath_timeout)]
    #[arg(default_value = "10m")]
    pub datapath_timeout: Duration,

    /// How long another node must be silent before this node takes over its VIPs and new flows, from 100ms to 10s;
    /// raise it on Wi-Fi, powerline and busy hypervisors
    #[arg(long, env = "ANNOUNCER_FAILURE_DETECTION_TIME", value_name = "TIME", value_parser = value::failure_detection_time)]
    #[arg(default_value = "120ms")]
    pub failure_detection_time: Duration,

    /// Whether to handle Services without a loadBalancerClass; auto handles them unless another load balancer assigns
    /// their IPs
    #[arg(long, env = "ANNOUNCER_CLASSLESS", value_parser = value::classless(), default_value = "auto")]
    pub classless: Classless,

    /// Additional loadBalancerClass to handle, such as that of a previous load balancer; can be repeated; must be the
    /// same on all nodes [default: only announcer.dev/lb]
    #[arg(long, env = "ANNOUNCER_CLASSES", value_name = "CLASS", value_delimiter = ',', value_parser = value::class)]
    pub classes: Vec<String>,

    /// Whether to use CiliumLoadBalancerIPPools and CiliumL2AnnouncementPolicies as configuration, once these features
    /// are disabled in Cilium; with `read`, Cilium's loadBalancerClasses are handled too; must be the same on all nodes
    #[arg(long, env = "ANNOUNCER_CILIUM_OBJECTS", value_enum, default_value = "ignore")]
    pub cilium_objects: CiliumObjects,

    /// Forwarding mode of Services without the annotation announcer.dev/forwarding; with passthrough, announcer only
    /// announces the IPs, and kube-proxy or Cilium forwards the traffic; must be the same on all nodes
    #[arg(long, env = "ANNOUNCER_FORWARDING", value_parser = value::forwarding(), default_value = "dsr")]
    pub forwarding: ForwardingMode,

    /// Whether --forwarding applies even to Services whose annotation requests the other mode; must be the same on all
    /// nodes
    #[arg(long, env = "ANNOUNCER_ENFORCE_FORWARDING", value_enum, default_value = "no")]
    pub enforce_forwarding: EnforceForwarding,

    /// What to do with packets to a port that no Service exposes: reject them with a TCP reset or an ICMP error, or
    /// drop them silently
    #[arg(long, env = "ANNOUNCER_UNSERVED_PORTS", value_enum, default_value = "reject")]
    pub unserved_ports: UnservedPorts,

    /// Whether to run duplicate address detection before first announcing an IP; set to no if a router uses proxy ARP
    #[arg(long, env = "ANNOUNCER_CONFLICT_DETECTION", value_enum, default_value = "yes")]
    pub conflict_detection: ConflictDetection,

    /// How nodes on other L2 segments send replies: directly to the client, or through the leader if the path has
    /// stateful routers
    #[arg(long, env = "ANNOUNCER_REPLY", value_enum, default_value = "direct")]
    pub reply: Reply,

    /// When to tunnel packets between nodes: only across L2 segments, or always, for VMs behind a hypervisor firewall
    /// (Proxmox, OpenStack); auto detects such firewalls
    #[arg(long, env = "ANNOUNCER_TUNNEL", value_enum, default_value = "auto")]
    pub tunnel: Tunnel,

    /// Directory of BGP session passwords, with one file per authSecretRef name
    #[arg(long, env = "ANNOUNCER_BGP_PASSWORDS", value_name = "DIR", default_value = "/etc/announcer/bgp")]
    pub bgp_passwords: PathBuf,

    /// Number of entries in the flow table; cannot change once the BPF maps are pinned
    #[arg(long, env = "ANNOUNCER_FLOWS", value_name = "NUMBER", value_parser = value::flows)]
    #[arg(default_value_t = DEFAULT_FLOWS)]
    pub flows: u32,

    /// Log format; set the log level with ANNOUNCER_LOG, such as info or announcer=debug
    #[arg(long, env = "ANNOUNCER_LOG_FORMAT", value_enum, default_value = "text")]
    pub log_format: LogFormat,

    /// Name of the agent DaemonSet; when it is deleted, each agent moves its VIPs to other nodes before it exits
    #[arg(long, env = "ANNOUNCER_DAEMONSET", value_name = "NAME", value_parser = value::object)]
    pub daemonset: Option<String>,
}

impl Settings {
    /// Merges the parsed flags of `announcer agent`, which include the environment variables, with the configuration
    /// file.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid, the node name is not set, or the kubeconfig does not exist.
    pub fn load(flags: &ArgMatches) -> Result<Self, ConfigError> {
        Self::merge(flags, &PathFlags::from_arg_matches(flags)?.read_file()?)
    }

    /// Returns the default forwarding mode of Services, and whether it is enforced.
    #[must_use]
    pub fn forwarding_settings(&self) -> ForwardingSettings {
        ForwardingSettings { mode: self.forwarding, is_enforced: self.enforce_forwarding == EnforceForwarding::Yes }
    }

    /// Returns a parser for `--NAME=VALUE` arguments that ignores the environment and does not split values at commas.
    pub(super) fn parser() -> Command {
        let command = Self::augment_args(Command::new("agent").no_binary_name(true));
        command.mut_args(|flag| flag.env(None::<&str>).value_delimiter(None::<char>))
    }

    pub(super) fn merge(flags: &ArgMatches, file: &FileSettings) -> Result<Self, ConfigError> {
        let merged = Self::parser().try_get_matches_from(merged_arguments(flags, file))?;
        let mut settings = Self::from_arg_matches(&merged)?;
        settings.paths = settings.path_flags.merge(file);
        if settings.cilium_objects == CiliumObjects::Read {
            // announcer replaces Cilium's allocator, and the class of a Service is immutable.
            settings.classes.retain(|class| !names::CILIUM_CLASSES.contains(&class.as_str()));
            settings.classes.extend(names::CILIUM_CLASSES.map(str::to_owned));
        }
        if settings.node_name.is_empty() {
            return Err(ConfigError::NoNodeName);
        }
        if let Some(path) = settings.kubeconfig.as_ref().filter(|path| !path.exists()) {
            return Err(ConfigError::NoSuchFile { name: "--kubeconfig", path: path.clone() });
        }
        Ok(settings)
    }
}

/// Returns `--NAME=VALUE` for each value in `flags`, and for the file's values of the other settings.
fn merged_arguments(flags: &ArgMatches, file: &FileSettings) -> Vec<OsString> {
    let mut arguments = Vec::new();
    for flag in Settings::parser().get_arguments() {
        let (id, name) = (flag.get_id().as_str(), flag.get_long().unwrap_or_default());
        let values: Vec<&OsStr> = match flags.value_source(id) {
            None | Some(ValueSource::DefaultValue) => file.values(name).map(OsStr::new).collect(),
            Some(_) => flags.get_raw(id).into_iter().flatten().collect(),
        };
        for value in values {
            let mut argument = OsString::from(format!("--{name}="));
            argument.push(value);
            arguments.push(argument);
        }
    }
    arguments
}
