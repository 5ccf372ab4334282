//! Flags of `prefixd doctor`, and what its checks have found out so far.

use super::node_metrics::MetricsPage;
use super::report::Problem;
use crate::commands::ctl::node_port::AdminTls;
use crate::commands::ports::Ports;
use crate::input::read_engine_key;
use anyhow::{Context, Result};
use prefixd_client::flags::Target;
use prefixd_client::{Client, ClientConfig};
use prefixd_kinds::description::Description;
use prefixd_net::BaseUrl;
use prefixd_proto::admin::MemberStatus;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::inferencecache::{
    GetCacheStateRequest, GetCacheStateResponse, LookupRouteRequest, RegisteredReplica,
};
use prefixd_server::advice::summary::StatusSummary;
use prefixd_server::config::parse;
use prefixd_sidecar::engine_http::EngineApi;
use std::collections::BTreeSet;
use std::num::NonZeroU16;
use std::path::PathBuf;
use tonic::Code;
use tonic::transport::Channel;

/// Tenant and hash scheme of `prefixd sidecar` and of the router, unless their flags name others.
const DEFAULT_TENANT: &str = "default";
const DEFAULT_SCHEME: &str = "vllm";

/// Flags of `prefixd doctor`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    pub(crate) target: Target,
    /// Tenant of the gateway's lookups [default: the tenants in the index]
    #[arg(long, value_name = "ID", env = "PREFIXD_TENANT", value_parser = parse::trimmed)]
    pub(crate) tenant: Option<String>,
    /// Model of the gateway's lookups [default: the models in the index]
    #[arg(long, value_name = "ID", env = "PREFIXD_MODEL", value_parser = parse::trimmed)]
    pub(crate) model: Option<String>,
    /// Hash scheme of the gateway's lookups [default: the schemes in the index]
    #[arg(long, value_name = "NAME", env = "PREFIXD_HASH_SCHEME", value_parser = parse::trimmed)]
    pub(crate) hash_scheme: Option<String>,
    /// Tokens per block, if the gateway computes the hashes itself
    #[arg(long, value_name = "N")]
    pub(crate) block_tokens: Option<NonZeroU16>,
    /// URL of an engine's HTTP API; repeat the flag for several engines [default: all engines known to the nodes]
    #[arg(long, value_name = "URL", env = "PREFIXD_ENGINE", value_delimiter = ',')]
    pub(crate) engine: Vec<String>,
    /// File with the API key of the engines
    #[arg(long, value_name = "FILE", env = "PREFIXD_ENGINE_KEY_FILE")]
    pub(crate) engine_key_file: Option<PathBuf>,
    /// Address of the endpoint picker (--endpoint-picker-addr) [default: discovered from the first node]
    #[arg(long, value_name = "HOST:PORT", requires = "server", value_parser = parse::argument(parse::host_port))]
    pub(crate) picker: Option<String>,
    /// URL of the port for POST /v1/route (--route-addr) [default: discovered from the first node]
    #[arg(long, value_name = "URL", requires = "server")]
    pub(crate) route: Option<BaseUrl>,
    /// Send a short chat request to an engine twice, and check that the prompt is cached
    #[arg(long)]
    pub(crate) send_request: bool,
    /// Addresses of the nodes' HTTP ports (--http-addr) [default: discovered from each node]
    #[arg(long, value_name = "HOST:PORT", requires = "server", value_delimiter = ',', value_parser = parse::argument(parse::host_port))]
    pub(crate) http: Vec<String>,
    /// Address of a node port (--node-addr) [default: discovered from the first node]
    #[arg(long, value_name = "HOST:PORT", requires = "server", value_parser = parse::argument(parse::host_port))]
    pub(crate) admin: Option<String>,
    #[command(flatten)]
    pub(crate) admin_tls: AdminTls,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

/// A tenant and a model for which producers report.
pub(crate) struct Domain {
    pub(crate) tenant: String,
    pub(crate) model: String,
    pub(crate) prefixes: u64,
    pub(crate) registered: Vec<RegisteredReplica>,
    /// Empty if there are no entries, or no node port answers.
    pub(crate) schemes: Vec<String>,
}

/// Flags of the command, and results of the checks so far.
pub(crate) struct Setup {
    pub(crate) args: Args,
    pub(crate) config: ClientConfig,
    /// API key of the engines.
    pub(crate) engine_key: Option<String>,
    /// The address and a client of each node in `--server` that answers.
    pub(crate) nodes: Vec<(String, Client)>,
    /// The ports that these nodes have named.
    pub(crate) ports: Vec<Ports>,
    /// Client of the *admin node*, the node whose node port the checks use; `None` if no node port answers.
    pub(crate) admin: Option<AdminClient<Channel>>,
    /// Name of the admin node.
    pub(crate) admin_name: Option<String>,
    /// Id of the admin node's cluster, in hexadecimal.
    pub(crate) cluster: Option<String>,
    /// Members of the admin node's cluster.
    pub(crate) members: Vec<MemberStatus>,
    /// True if the admin node runs the router.
    pub(crate) admin_has_router: bool,
    /// Status summary of the admin node, with all its findings.
    pub(crate) verdict: Option<StatusSummary>,
    /// Metrics of the nodes whose HTTP ports answer.
    pub(crate) pages: Vec<MetricsPage>,
    /// The tenants and models that the flags select, and that have producers.
    pub(crate) domains: Vec<Domain>,
    /// The tenant and the model whose engines are inspected.
    pub(crate) tenant: String,
    pub(crate) model: String,
    /// All engines that have answered.
    pub(crate) inspected: Vec<(EngineApi, Description)>,
    /// The inspected engines that are expected to send KV cache events.
    pub(crate) engines: Vec<Engine>,
    /// All registered engines of the tenant and model.
    pub(crate) registered: Vec<RegisteredReplica>,
}

/// Engine that answers.
pub(crate) struct Engine {
    pub(crate) api: EngineApi,
    /// Kind, version, models and events, as the engine reports them.
    pub(crate) found: Description,
    /// Its registrations, one for each data-parallel rank.
    pub(crate) replicas: Vec<RegisteredReplica>,
    /// Tokens of a prompt that it has cached; empty if none is known.
    pub(crate) prompt: Vec<u32>,
}

impl Setup {
    /// Reads the files of the flags, and checks the addresses.
    ///
    /// # Errors
    /// An invalid flag, and which one it is.
    pub(crate) fn new(args: Args) -> Result<Self> {
        let config = ClientConfig { is_dry_run: true, ..args.target.config()? };
        // Reports invalid addresses.
        Client::new(config.clone()).context("--server")?;
        for url in &args.engine {
            EngineApi::new(url, None).context("--engine")?;
        }
        Ok(Self {
            engine_key: args.engine_key_file.as_deref().map(read_engine_key).transpose()?,
            tenant: args.tenant.clone().unwrap_or_else(|| DEFAULT_TENANT.to_owned()),
            args,
            config,
            nodes: Vec::new(),
            ports: Vec::new(),
            admin: None,
            admin_name: None,
            cluster: None,
            members: Vec::new(),
            admin_has_router: false,
            domains: Vec::new(),
            verdict: None,
            pages: Vec::new(),
            model: String::new(),
            inspected: Vec::new(),
            engines: Vec::new(),
            registered: Vec::new(),
        })
    }

    /// Addresses of the tenant's engines in the pools of the nodes, whether or not they are registered.
    pub(crate) fn pool_engines(&self) -> BTreeSet<String> {
        let samples = self.pages.iter().flat_map(|page| page.series("prefixd_engine_condition"));
        let of_tenant = samples.filter(|sample| sample.has_label("tenant", &self.tenant));
        of_tenant.filter_map(|sample| Some(sample.label("endpoint")?.to_string())).collect()
    }

    /// The URL of one of [`Setup::pool_engines`], whose address lacks the scheme, the host name and the path. Any other
    /// text is returned unchanged.
    pub(crate) fn engine_url(&self, endpoint: &str) -> String {
        for sample in self.pages.iter().flat_map(|page| page.series("prefixd_engine_url")) {
            if sample.has_label("tenant", &self.tenant)
                && sample.has_label("endpoint", endpoint)
                && let Some(url) = sample.label("url")
            {
                return url.to_string();
            }
        }
        endpoint.to_owned()
    }

    /// Tenants that have engines in the pools of the nodes.
    fn pool_tenants(&self) -> BTreeSet<String> {
        let samples = self.pages.iter().flat_map(|page| page.series("prefixd_engine_condition"));
        samples.filter_map(|sample| Some(sample.label("tenant")?.to_string())).collect()
    }

    /// True if a node runs the router, or the flags name one of its ports.
    pub(crate) fn has_router(&self) -> bool {
        self.admin_has_router
            || self.ports.iter().any(|ports| ports.has_frontend)
            || !self.pool_tenants().is_empty()
            || self.args.picker.is_some()
            || self.args.route.is_some()
    }

    /// False if the nodes refuse the token for this tenant.
    pub(crate) async fn may_look_up(&self, tenant: &str) -> bool {
        let Some(client) = self.client() else { return false };
        let request = GetCacheStateRequest { tenant_id: tenant.to_owned(), model_id: String::new() };
        let Err(error) = client.cache_state(request).await else { return true };
        error.status().is_none_or(|status| status.code() != Code::PermissionDenied)
    }

    /// Without `--tenant`, selects a tenant that has engines, preferably the default one. Returns false if the token
    /// allows no such tenant, and not the default tenant either.
    pub(crate) async fn select_tenant(&mut self) -> bool {
        if self.args.tenant.is_some() {
            return true;
        }
        let mut candidates: Vec<String> = self.pool_tenants().into_iter().collect();
        let with_engines = self.domains.iter().filter(|domain| !domain.registered.is_empty());
        candidates.extend(with_engines.map(|domain| domain.tenant.clone()));
        candidates.sort_by_key(|tenant| tenant != DEFAULT_TENANT);
        candidates.extend(self.domains.iter().map(|domain| domain.tenant.clone()));
        candidates.push(DEFAULT_TENANT.to_owned());
        for tenant in candidates {
            if self.may_look_up(&tenant).await {
                self.tenant = tenant;
                return true;
            }
        }
        false
    }

    /// True if [`Setup::select_tenant`] has selected another tenant than the default one.
    pub(crate) fn is_tenant_guessed(&self) -> bool {
        self.args.tenant.is_none() && self.tenant != DEFAULT_TENANT
    }

    /// The hash scheme that all engines must report; `None` if a gateway may use any.
    pub(crate) fn required_scheme(&self) -> Option<&str> {
        self.args.hash_scheme.as_deref().or(self.has_router().then_some(DEFAULT_SCHEME))
    }

    /// True if a node has a proxy port.
    pub(crate) fn has_proxy(&self) -> bool {
        self.ports.iter().any(|ports| ports.proxy.is_some())
    }

    /// Client of a node that answers.
    pub(crate) fn client(&self) -> Option<&Client> {
        self.nodes.first().map(|(_, client)| client)
    }

    /// Lookup with the gateway's names and no prompt.
    pub(crate) fn lookup_request(&self) -> LookupRouteRequest {
        LookupRouteRequest {
            tenant_id: self.tenant.clone(),
            model_id: self.model.clone(),
            hash_scheme: self.args.hash_scheme.clone().unwrap_or_else(|| DEFAULT_SCHEME.to_owned()),
            ..LookupRouteRequest::default()
        }
    }

    /// Asks the cluster for the tenant's engines of a model.
    pub(crate) async fn cache_state(&self, model: &str) -> Result<GetCacheStateResponse, Problem> {
        let request = GetCacheStateRequest { tenant_id: self.tenant.clone(), model_id: model.to_owned() };
        let Some(client) = self.client() else { return Ok(GetCacheStateResponse::default()) };
        let response = client.cache_state(request).await;
        response
            .map(|response| response.message)
            .map_err(|error| Problem::new(error.to_string(), "Run the command again."))
    }
}
