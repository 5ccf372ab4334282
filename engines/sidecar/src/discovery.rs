//! Discovers an engine's kind, models and event sockets over HTTP.

use crate::engine_http::EngineApi;
use prefixd_kinds::description::{Description, Events, TooManyRanks};
use prefixd_kinds::models::{ServedModel, parse_models};
use prefixd_net::http_client::{HttpError, StatusCode};
use prefixd_net::{BaseUrl, is_local};
use std::net::IpAddr;
use std::time::Duration;

/// Timeout for resolving the name of an engine's host.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Reason why an engine can't be used, with the next step for the operator.
#[derive(Debug, thiserror::Error)]
pub enum DiscoveryError {
    /// The engine can't be reached, or its response is unusable.
    #[error("{url}: {source}")]
    Request {
        /// URL of the engine.
        url: Box<BaseUrl>,
        /// What went wrong.
        source: RequestError,
    },
    /// The engine has too many ranks.
    #[error(transparent)]
    TooManyRanks(#[from] TooManyRanks),
}

/// Failure of a request during discovery.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The first request, for the list of models, got no response.
    #[error("{0}: {hint}", hint = unreachable_hint(.0))]
    Unreachable(#[source] HttpError),
    /// The engine listed its models, but a later request got no response.
    #[error("{0}: the engine may be busy or starting")]
    Unresponsive(#[source] HttpError),
    /// The API key is missing or wrong.
    #[error("the engine requires an API key: pass it with --engine-key-file")]
    Unauthorized,
    /// The engine isn't ready.
    #[error("/v1/models returned 503: the engine may still be loading its model")]
    Loading,
    /// The list of models has another unexpected status.
    #[error("/v1/models returned {0}: is this the URL of the engine's OpenAI API, without /v1?")]
    Status(StatusCode),
    /// The list of models can't be parsed.
    #[error("/v1/models did not return a list of models: is the URL correct?")]
    InvalidModels,
    /// The DNS has no address for the engine's host.
    #[error("can't resolve the host's name: check the DNS")]
    UnresolvedHost,
}

impl DiscoveryError {
    /// Returns true if the engine has answered, but needs another API key.
    pub fn is_unauthorized(&self) -> bool {
        matches!(self, Self::Request { source: RequestError::Unauthorized, .. })
    }

    /// Returns true if the engine didn't respond in time.
    pub(crate) fn is_timeout(&self) -> bool {
        let Self::Request { source, .. } = self else { return false };
        matches!(
            source,
            RequestError::Unreachable(HttpError::Timeout(_)) | RequestError::Unresponsive(HttpError::Timeout(_))
        )
    }
}

fn unreachable_hint(error: &HttpError) -> &'static str {
    match error {
        HttpError::Refused | HttpError::Connect(_) => "is the engine running, and is this its HTTP port?",
        HttpError::Timeout(_) | HttpError::Invalid(_) => "is this the engine's HTTP port?",
    }
}

/// Requests the pages of an engine, and describes it.
///
/// # Errors
/// The engine can't be reached or has too many ranks, or the URL isn't that of an engine.
pub async fn discover(api: &EngineApi) -> Result<Description, DiscoveryError> {
    let failed = |source| DiscoveryError::Request { url: Box::new(api.url.clone()), source };
    let unresponsive = |error| failed(RequestError::Unresponsive(error));
    let models = list_models(api).await.map_err(failed)?;
    let kind = api.reader().recognize(&models).await.map_err(unresponsive)?;
    let paths = [kind.profile().load_pages, kind.profile().description_pages].concat();
    let pages = api.reader().pages(kind, &paths).await.map_err(unresponsive)?;
    let describe = |host: &str| kind.description(models.clone(), &pages, host);
    let mut engine = describe(api.url.host())?;
    if kind.profile().events_flag.is_none() {
        return Ok(engine);
    }
    let host_ips = resolve(&api.url).await;
    if let (Some(ip), Events::On(ranks)) = (engine.socket_ip, &engine.events) {
        if host_ips.is_empty() {
            return Err(failed(RequestError::UnresolvedHost));
        }
        if is_on_host(ip, &host_ips) {
            let host = if ip.is_ipv6() { format!("[{ip}]") } else { ip.to_string() };
            engine = describe(&host)?;
        } else {
            engine.unreachable_ranks = ranks.keys().copied().collect();
            engine.events = Events::Outgoing(ip.to_string());
        }
    }
    engine.has_only_ipv6 = !host_ips.is_empty() && host_ips.iter().all(|ip| ip.is_ipv6() && !ip.is_loopback());
    Ok(engine)
}

/// The IP addresses of a URL's host; none if its name can't be resolved.
async fn resolve(url: &BaseUrl) -> Vec<IpAddr> {
    if let Some(ip) = url.ip() {
        return vec![ip.to_canonical()];
    }
    match tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host((url.host(), url.port()))).await {
        Ok(Ok(addresses)) => addresses.map(|address| address.ip().to_canonical()).collect(),
        _ => Vec::new(),
    }
}

/// True if an address belongs to the host that has `host_ips`. An engine must not direct a subscriber to another host.
fn is_on_host(ip: IpAddr, host_ips: &[IpAddr]) -> bool {
    let is_this_machine = host_ips.iter().any(IpAddr::is_loopback);
    host_ips.contains(&ip) || (is_this_machine && !ip.is_loopback() && is_local(ip))
}

async fn list_models(api: &EngineApi) -> Result<Vec<ServedModel>, RequestError> {
    let response = api.get("/v1/models").await.map_err(RequestError::Unreachable)?;
    match response.status {
        StatusCode::OK => parse_models(&response.body).ok_or(RequestError::InvalidModels),
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Err(RequestError::Unauthorized),
        StatusCode::SERVICE_UNAVAILABLE => Err(RequestError::Loading),
        status => Err(RequestError::Status(status)),
    }
}

/// Returns the address of a data-parallel rank: the address of rank 0, with `rank` added to its port.
pub fn address_of_rank(address: &str, rank: u32) -> String {
    if let Some((host, port)) = address.rsplit_once(':')
        && let Ok(port) = port.parse::<u32>()
    {
        return format!("{host}:{}", port.saturating_add(rank));
    }
    address.to_owned()
}
