use std::{collections::BTreeMap, path::Path, sync::mpsc, thread::JoinHandle};

use anyhow::{Context, anyhow};
use futures::{StreamExt, TryStreamExt};
use k8s_openapi::api::{
    authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec},
    core::v1::ServiceAccount,
};
use kube::{
    Client, Config,
    api::{ApiResource, DeleteParams, DynamicObject, ListParams, Patch, PatchParams, PostParams},
    config::{KubeConfigOptions, Kubeconfig},
};
use serde_json::Value;

use crate::support::lab::Namespace;

/// The object kinds that the tests use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Namespace,
    ConfigMap,
    Node,
    Pod,
    Service,
    EndpointSlice,
    Lease,
    Event,
    Pool,
    Policy,
    BgpCluster,
    BgpPeer,
    BgpAdvertisement,
    Crd,
}

impl Kind {
    const ALL: [Self; 14] = [
        Self::Namespace,
        Self::ConfigMap,
        Self::Node,
        Self::Pod,
        Self::Service,
        Self::EndpointSlice,
        Self::Lease,
        Self::Event,
        Self::Pool,
        Self::Policy,
        Self::BgpCluster,
        Self::BgpPeer,
        Self::BgpAdvertisement,
        Self::Crd,
    ];

    fn parts(self) -> (&'static str, &'static str, &'static str, &'static str) {
        match self {
            Self::Namespace => ("", "v1", "Namespace", "namespaces"),
            Self::ConfigMap => ("", "v1", "ConfigMap", "configmaps"),
            Self::Node => ("", "v1", "Node", "nodes"),
            Self::Pod => ("", "v1", "Pod", "pods"),
            Self::Service => ("", "v1", "Service", "services"),
            Self::EndpointSlice => ("discovery.k8s.io", "v1", "EndpointSlice", "endpointslices"),
            Self::Lease => ("coordination.k8s.io", "v1", "Lease", "leases"),
            Self::Event => ("events.k8s.io", "v1", "Event", "events"),
            Self::Pool => ("announcer.dev", "v1alpha1", "LoadBalancerIPPool", "loadbalancerippools"),
            Self::Policy => ("announcer.dev", "v1alpha1", "L2AnnouncementPolicy", "l2announcementpolicies"),
            Self::BgpCluster => ("announcer.dev", "v1alpha1", "BGPClusterConfig", "bgpclusterconfigs"),
            Self::BgpPeer => ("announcer.dev", "v1alpha1", "BGPPeerConfig", "bgppeerconfigs"),
            Self::BgpAdvertisement => ("announcer.dev", "v1alpha1", "BGPRouteAdvertisement", "bgprouteadvertisements"),
            Self::Crd => ("apiextensions.k8s.io", "v1", "CustomResourceDefinition", "customresourcedefinitions"),
        }
    }

    fn resource(self) -> ApiResource {
        let (group, version, kind, plural) = self.parts();
        ApiResource {
            group: group.to_owned(),
            version: version.to_owned(),
            api_version: if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") },
            kind: kind.to_owned(),
            plural: plural.to_owned(),
        }
    }

    fn api(self, client: Client, namespace: Option<&str>) -> kube::Api<DynamicObject> {
        match namespace {
            Some(namespace) => kube::Api::namespaced_with(client, namespace, &self.resource()),
            None => kube::Api::all_with(client, &self.resource()),
        }
    }

    fn of(object: &Value) -> anyhow::Result<Self> {
        let kind = object["kind"].as_str().context("an object without a kind")?;
        Self::ALL.into_iter().find(|k| k.parts().2 == kind).with_context(|| format!("unknown kind {kind}"))
    }
}

type Job = Box<dyn FnOnce(&tokio::runtime::Runtime, &Client) + Send>;

/// A blocking client for the lab's API server. A thread in the LAN namespace sends the requests sequentially.
#[derive(Debug)]
pub struct Api {
    jobs: Option<mpsc::Sender<Job>>,
    thread: Option<JoinHandle<()>>,
}

impl Api {
    /// Creates a client that connects from the network namespace `inside`, with the credentials in `kubeconfig`.
    pub fn new(inside: &Namespace, kubeconfig: &Path) -> anyhow::Result<Self> {
        let text = std::fs::read_to_string(kubeconfig).with_context(|| kubeconfig.display().to_string())?;
        let (jobs, inbox) = mpsc::channel::<Job>();
        let (ready, made) = mpsc::channel();
        let thread = inside.spawn(move || {
            let made = connect(&text);
            match made {
                Ok((runtime, client)) => {
                    let _ = ready.send(Ok(()));
                    for job in inbox {
                        job(&runtime, &client);
                    }
                }
                Err(error) => drop(ready.send(Err(error))),
            }
        });
        made.recv().context("the API client thread exited")??;
        Ok(Self { jobs: Some(jobs), thread: Some(thread) })
    }

    fn call<T, F>(&self, make: impl FnOnce(Client) -> F + Send + 'static) -> anyhow::Result<T>
    where
        T: Send + 'static,
        F: Future<Output = anyhow::Result<T>>,
    {
        let (send, receive) = mpsc::channel();
        let job: Job = Box::new(move |runtime, client| drop(send.send(runtime.block_on(make(client.clone())))));
        self.jobs
            .as_ref()
            .context("the API client is closed")?
            .send(job)
            .map_err(|_| anyhow!("the API client thread exited"))?;
        receive.recv().context("the API client thread exited")?
    }

    /// Sends a GET request for `path`, such as `/readyz` or `/metrics`, and returns the response body.
    pub fn text(&self, path: &str) -> anyhow::Result<String> {
        let path = path.to_owned();
        self.call(|client| async move {
            let request = kube::core::Request::new(path).list(&ListParams::default())?;
            Ok(client.request_text(request).await?)
        })
    }

    /// Applies `object` with server-side apply.
    pub fn apply(&self, object: &Value) -> anyhow::Result<Value> {
        let kind = Kind::of(object)?;
        let name = object["metadata"]["name"].as_str().context("an object without a name")?.to_owned();
        let namespace = object["metadata"]["namespace"].as_str().map(str::to_owned);
        let mut object = object.clone();
        object["apiVersion"] = kind.resource().api_version.into();
        self.call(move |client| async move {
            let api = kind.api(client, namespace.as_deref());
            let applied = api.patch(&name, &PatchParams::apply("lab").force(), &Patch::Apply(&object)).await?;
            Ok(serde_json::to_value(applied)?)
        })
    }

    /// Applies many objects concurrently with server-side apply.
    pub fn apply_all(&self, objects: Vec<Value>) -> anyhow::Result<()> {
        const MAX_CONCURRENT_REQUESTS: usize = 16;
        self.call(move |client| async move {
            let apply = |mut object: Value| {
                let client = client.clone();
                async move {
                    let kind = Kind::of(&object)?;
                    object["apiVersion"] = kind.resource().api_version.into();
                    let name = object["metadata"]["name"].as_str().context("an object without a name")?;
                    let api = kind.api(client, object["metadata"]["namespace"].as_str());
                    api.patch(name, &PatchParams::apply("lab").force(), &Patch::Apply(&object)).await?;
                    anyhow::Ok(())
                }
            };
            futures::stream::iter(objects).map(apply).buffer_unordered(MAX_CONCURRENT_REQUESTS).try_collect().await
        })
    }

    /// Applies a merge patch to the object, or to its status subresource if `status` is true.
    pub fn merge(&self, kind: Kind, at: (Option<&str>, &str), patch: Value, status: bool) -> anyhow::Result<Value> {
        let (namespace, name) = (at.0.map(str::to_owned), at.1.to_owned());
        self.call(move |client| async move {
            let api = kind.api(client, namespace.as_deref());
            let (parameters, patch) = (PatchParams::default(), Patch::Merge(&patch));
            let merged = if status {
                api.patch_status(&name, &parameters, &patch).await?
            } else {
                api.patch(&name, &parameters, &patch).await?
            };
            Ok(serde_json::to_value(merged)?)
        })
    }

    /// Returns the named object, or `None` if it does not exist.
    pub fn get(&self, kind: Kind, namespace: Option<&str>, name: &str) -> anyhow::Result<Option<Value>> {
        let (namespace, name) = (namespace.map(str::to_owned), name.to_owned());
        self.call(move |client| async move {
            let found = kind.api(client, namespace.as_deref()).get_opt(&name).await?;
            Ok(found.map(serde_json::to_value).transpose()?)
        })
    }

    /// Lists all objects of a kind in `namespace`, or in all namespaces if it is `None`.
    pub fn list(&self, kind: Kind, namespace: Option<&str>) -> anyhow::Result<Vec<Value>> {
        let namespace = namespace.map(str::to_owned);
        self.call(move |client| async move {
            let found = kind.api(client, namespace.as_deref()).list(&ListParams::default()).await?;
            found.items.into_iter().map(|o| Ok(serde_json::to_value(o)?)).collect()
        })
    }

    pub fn delete(&self, kind: Kind, namespace: Option<&str>, name: &str) -> anyhow::Result<()> {
        let (namespace, name) = (namespace.map(str::to_owned), name.to_owned());
        self.call(move |client| async move {
            kind.api(client, namespace.as_deref()).delete(&name, &DeleteParams::default()).await?;
            Ok(())
        })
    }

    /// Requests a ServiceAccount token. If `node` is set, the token carries the node name, like a Pod's token.
    pub fn token(&self, namespace: &str, account: &str, node: Option<&str>) -> anyhow::Result<String> {
        let (namespace, account) = (namespace.to_owned(), account.to_owned());
        let bound_object_ref = node.map(|name| BoundObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Node".to_owned()),
            name: Some(name.to_owned()),
            uid: None,
        });
        self.call(move |client| async move {
            let api: kube::Api<ServiceAccount> = kube::Api::namespaced(client, &namespace);
            let expiration_seconds = Some(24 * 3600);
            let spec = TokenRequestSpec { expiration_seconds, bound_object_ref, ..TokenRequestSpec::default() };
            let request = TokenRequest { spec, ..TokenRequest::default() };
            let answer = api.create_token_request(&account, &PostParams::default(), &request).await?;
            Ok(answer.status.context("the TokenRequest response has no token")?.token)
        })
    }

    /// Returns `apiserver_request_total` by verb and resource. Reads of /metrics have no resource and are excluded.
    pub fn request_counts(&self) -> anyhow::Result<BTreeMap<String, u64>> {
        let metrics = self.text("/metrics")?;
        let mut requests = BTreeMap::new();
        for line in metrics.lines().filter(|l| l.starts_with("apiserver_request_total{")) {
            let (labels, value) = line.rsplit_once(' ').context("a metric without a value")?;
            let label = |name: &str| {
                let start = labels.find(&format!(",{name}=\""))? + name.len() + 3;
                labels[start..].split('"').next()
            };
            let resource = label("resource").unwrap_or_default();
            if !resource.is_empty() {
                let what = format!("{} {resource}", label("verb").unwrap_or_default());
                #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a count")]
                let count = value.parse::<f64>()? as u64;
                *requests.entry(what).or_default() += count;
            }
        }
        Ok(requests)
    }
}

impl Drop for Api {
    fn drop(&mut self) {
        drop(self.jobs.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn connect(kubeconfig: &str) -> anyhow::Result<(tokio::runtime::Runtime, Client)> {
    // Use a single-threaded runtime, so that all sockets are created in this thread's network namespace.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let config = Kubeconfig::from_yaml(kubeconfig)?;
    let client = runtime.block_on(async {
        let config = Config::from_custom_kubeconfig(config, &KubeConfigOptions::default()).await?;
        anyhow::Ok(Client::try_from(config)?)
    })?;
    Ok((runtime, client))
}
