//! Discovers an engine's kind, models and event sockets over HTTP.

use crate::engine_http::EngineApi;
use prefixd_kinds::description::{Description, Events};
use prefixd_kinds::models::{ServedModel, parse_models};
use prefixd_net::http_client::{HttpError, StatusCode};
use prefixd_net::{BaseUrl, is_local};
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

/// Timeout for resolving the name of an engine's host.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Reason why an engine can't be used, with the next step for the operator.
#[derive(Debug)]
pub enum DiscoveryError {
    /// The engine didn't respond in time.
    Timeout(String),
    /// The engine can't be reached, or its response is unusable.
    Failed(String),
}

impl DiscoveryError {
    fn of_request(api: &EngineApi, error: &HttpError, hint: &str) -> Self {
        let message = format!("{api}: {error}: {hint}");
        if matches!(error, HttpError::Timeout(_)) { Self::Timeout(message) } else { Self::Failed(message) }
    }
}

impl fmt::Display for DiscoveryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Timeout(message) | Self::Failed(message)) = self;
        f.write_str(message)
    }
}

/// Asks an engine.
///
/// # Errors
/// It can't be reached, or the URL isn't that of an engine.
pub async fn discover(api: &EngineApi) -> Result<Description, DiscoveryError> {
    let models = models_page(api).await?;
    let no_answer = |error: HttpError| DiscoveryError::of_request(api, &error, "the engine may be busy or starting");
    let kind = api.reader().recognize(&models).await.map_err(no_answer)?;
    let paths = [kind.profile().load_pages, kind.profile().description_pages].concat();
    let pages = api.reader().pages(kind, &paths).await.map_err(no_answer)?;
    let describe = |host: &str| kind.description(models.clone(), &pages, host).map_err(DiscoveryError::Failed);
    let mut engine = describe(api.url.host())?;
    if kind.profile().events_flag.is_none() {
        return Ok(engine);
    }
    let host_ips = resolve(&api.url).await;
    if let (Some(ip), Events::On(ranks)) = (engine.socket_ip, &engine.events) {
        if host_ips.is_empty() {
            return Err(DiscoveryError::Failed(format!("{api}: can't resolve the host's name: check the DNS")));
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
    host_ips.contains(&ip) || is_this_machine && !ip.is_loopback() && is_local(ip)
}

async fn models_page(api: &EngineApi) -> Result<Vec<ServedModel>, DiscoveryError> {
    let explained = |reason: String| DiscoveryError::Failed(format!("{api}: {reason}"));
    let response = api.get("/v1/models").await.map_err(|error| {
        let hint = match error {
            HttpError::Refused | HttpError::Connect(_) => "is the engine running, and is this its HTTP port?",
            HttpError::Timeout(_) | HttpError::Invalid(_) => "is this the engine's HTTP port?",
        };
        DiscoveryError::of_request(api, &error, hint)
    })?;
    let page = match response.status {
        StatusCode::OK => response.body,
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
            return Err(explained("the engine requires an API key: pass it with --engine-key-file".to_owned()));
        }
        StatusCode::SERVICE_UNAVAILABLE => {
            return Err(explained("/v1/models returned 503: the engine may still be loading its model".to_owned()));
        }
        status => {
            let reason =
                format!("/v1/models returned {status}: is this the URL of the engine's OpenAI API, without /v1?");
            return Err(explained(reason));
        }
    };
    parse_models(&page)
        .ok_or_else(|| explained("/v1/models did not return a list of models: is the URL correct?".to_owned()))
}

/// Returns the address of a data-parallel rank, whose port follows that of the first rank.
pub fn of_rank(address: &str, rank: u32) -> String {
    match address.rsplit_once(':').map(|(host, port)| (host, port.parse::<u32>())) {
        Some((host, Ok(port))) => format!("{host}:{}", port.saturating_add(rank)),
        _ => address.to_owned(),
    }
}
