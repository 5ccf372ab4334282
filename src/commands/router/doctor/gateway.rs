//! Checks of the ports for gateways: the endpoint picker, POST /v1/route and the proxy.

use crate::commands::doctor::report::{Outcome, Problem};
use crate::commands::doctor::setup::Setup;
use crate::commands::ports::Ports;
use anyhow::{Result, bail};
use prefixd_net::BaseUrl;
use prefixd_net::escape::shell_word;
use prefixd_net::http_client::{HttpClient, HttpResponse, StatusCode};
use prefixd_net::tls;
use prefixd_net::{ALPN_GRPC, error_chain, unverified_client_config};
use prefixd_proto::DRY_RUN_HEADER;
use prefixd_proto::call_failure::CallFailure;
use prefixd_routing::Reason;
use prefixd_routing_protocols::ext_proc::external_processor_client::ExternalProcessorClient;
use prefixd_routing_protocols::ext_proc::processing_request::Request as Part;
use prefixd_routing_protocols::ext_proc::processing_response::Response as Answer;
use prefixd_routing_protocols::ext_proc::value::Kind;
use prefixd_routing_protocols::ext_proc::{
    BodySendMode, HeaderMap, HeaderMutation, HttpBody, HttpHeaders, ProcessingRequest, ProtocolConfiguration, Struct,
};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

const TIMEOUT: Duration = Duration::from_secs(10);
const DESTINATION: &str = "x-gateway-destination-endpoint";

/// Checks /v1/route at the given URL, or else on the first node that has it.
pub(super) async fn check_route(setup: &Setup) -> Result<Outcome, Problem> {
    match (&setup.args.route, setup.http_url(|ports| &ports.route)) {
        (Some(given), _) => ask_route(setup, given).await,
        (None, Some(found)) => Ok(ask_route(setup, &found).await.unwrap_or_else(Outcome::Warning)),
        (None, None) => Ok(not_open("--route-addr")),
    }
}

/// Checks the endpoint picker at the given address, or else on the first node that has one.
pub(super) async fn check_picker(setup: &Setup) -> Result<Outcome, Problem> {
    match (&setup.args.picker, setup.ports.iter().find_map(|ports| ports.picker.as_ref())) {
        (Some(given), _) => ask_picker(setup, given).await,
        // The tenant's gateway may use another port.
        (None, Some(found)) => Ok(ask_picker(setup, found).await.unwrap_or_else(Outcome::Warning)),
        (None, None) => Ok(not_open("--endpoint-picker-addr")),
    }
}

/// Lists the models through the proxy of the first node that has one.
pub(super) async fn check_proxy(setup: &Setup) -> Outcome {
    let Some(url) = setup.http_url(|ports| &ports.proxy) else { return not_open("--proxy-addr") };
    let (client, engine_key) = (HttpClient::with_tls(setup.config.tls.clone()), setup.engine_key.as_ref());
    let token = setup.config.authorization.as_ref().and_then(|token| token.to_str().ok()).map(str::to_owned);
    let key = token.or_else(|| Some(format!("Bearer {}", engine_key?)));
    let what = match client.get(&url, "/v1/models").authorization(key.as_deref()).send(TIMEOUT).await {
        Ok(HttpResponse { status: StatusCode::OK, body }) => {
            let list: Value = serde_json::from_slice(&body).unwrap_or_default();
            let names = list["data"].as_array().into_iter().flatten().filter_map(|model| model["id"].as_str());
            return Outcome::Ok(format!("{url} serves {}", names.collect::<Vec<_>>().join(", ")));
        }
        Ok(HttpResponse { status, body }) => format!("answers {status}: {}", String::from_utf8_lossy(&body)),
        Err(error) => format!("doesn't answer: {error}"),
    };
    let cure = "Check --engines and --default-tenant of the nodes, and pass their key with --token-file or \
         --engine-key-file.";
    Outcome::Warning(Problem::new(format!("{url}/v1/models {what}"), cure))
}

fn not_open(flag: &str) -> Outcome {
    Outcome::Skipped(format!("the nodes have no {flag}, or it listens on loopback only"))
}

/// Sends a request to /v1/route, with a prompt that an engine has cached if one is known.
async fn ask_route(setup: &Setup, server: &BaseUrl) -> Result<Outcome, Problem> {
    let path = if server.path().ends_with("/v1/route") { "" } else { "/v1/route" };
    let url = format!("{server}{path}");
    let authorization = setup.config.authorization.as_ref().and_then(|token| token.to_str().ok());
    let client = HttpClient::with_tls(setup.config.tls.clone());
    let request = client.post(server, path, setup.openai_request().to_string()).query("dry_run=true");
    let response = request.authorization(authorization).send(TIMEOUT).await;
    let HttpResponse { status, body } = response.map_err(|error| {
        Problem::new(
            format!("{url} doesn't answer: {error}"),
            "Start the nodes with --route-addr, and pass that address to this command and to the gateway. With \
             --tls-cert-file the URL must use https.",
        )
    })?;
    let answer: Value = serde_json::from_slice(&body).unwrap_or_default();
    if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
        return Err(token_problem(&url));
    }
    match (answer["endpoint"].as_str(), answer["reason"].as_str()) {
        (Some(endpoint), Some(reason)) => setup.chosen(&url, endpoint, reason),
        (None, Some(reason)) => setup.not_chosen(&url, reason),
        _ => Err(Problem::new(
            format!("{url} returned HTTP status {status}, but no route"),
            "Correct --route: it needs the port of --route-addr.",
        )),
    }
}

/// Sends a request to the endpoint picker, as Envoy does.
async fn ask_picker(setup: &Setup, address: &str) -> Result<Outcome, Problem> {
    let unreachable = |error: String| {
        Problem::new(
            format!("the endpoint picker at {address} can't be reached: {error}"),
            "Start the nodes with --endpoint-picker-addr, and pass that address to this command and to the gateway.",
        )
    };
    let (channel, has_tls) = connect(address).await.map_err(|error| unreachable(error_chain(&*error)))?;
    let transport = if has_tls { "with TLS" } else { "without TLS" };
    let answer = tokio::time::timeout(TIMEOUT, pick(channel, &setup.openai_request())).await;
    match answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer"))) {
        Ok(Choice::Endpoint(endpoint)) => setup.chosen(&format!("the picker {transport}"), &endpoint, "its choice"),
        Ok(Choice::Refused { reason }) => setup.not_chosen("the picker", &reason),
        Err(status) => Err(match status.code() {
            Code::Unauthenticated | Code::PermissionDenied => token_problem("the picker"),
            Code::Unimplemented => Problem::new(
                format!("{address} is no endpoint picker"),
                "Correct --picker: it needs the port of --endpoint-picker-addr.",
            ),
            _ => unreachable(format!("{:?}", CallFailure::from_status(&status))),
        }),
    }
}

/// Connects with TLS without verification, as gateways do, or else without TLS.
async fn connect(address: &str) -> Result<(Channel, bool)> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
    let endpoint = endpoint.connect_timeout(TIMEOUT);
    let config = unverified_client_config(ALPN_GRPC);
    let connector = tls::connector(address.to_owned(), None, Arc::new(move || config.clone()));
    match endpoint.connect_with_connector(connector).await {
        Ok(channel) => Ok((channel, true)),
        Err(_) => match endpoint.connect().await {
            Ok(channel) => Ok((channel, false)),
            Err(error) => match CallFailure::from_connect_error(&error) {
                CallFailure::Unreachable(why) => bail!(why),
                other => bail!("{other:?}"),
            },
        },
    }
}

/// The answer of the endpoint picker.
enum Choice {
    Endpoint(String),
    Refused { reason: String },
}

/// Asks the picker for the engine of a request, as a dry run.
async fn pick(channel: Channel, request: &Value) -> Result<Choice, Status> {
    let part = |request: Part| ProcessingRequest { request: Some(request), ..ProcessingRequest::default() };
    let headers = HttpHeaders { headers: Some(HeaderMap::default()), end_of_stream: false };
    let mode = ProtocolConfiguration {
        request_body_mode: BodySendMode::FullDuplexStreamed as i32,
        ..ProtocolConfiguration::default()
    };
    let first = ProcessingRequest { protocol_config: Some(mode), ..part(Part::RequestHeaders(headers)) };
    let body = part(Part::RequestBody(HttpBody { body: request.to_string().into(), end_of_stream: true }));
    let mut call = Request::new(tokio_stream::iter([first, body]));
    call.metadata_mut().insert(DRY_RUN_HEADER, AsciiMetadataValue::from_static("true"));
    let mut answers = ExternalProcessorClient::new(channel).process(call).await?.into_inner();
    let header = |mutation: Option<&HeaderMutation>, name: &str| {
        let headers = mutation.into_iter().flat_map(|mutation| &mutation.set_headers);
        let mut headers = headers.filter_map(|option| option.header.as_ref());
        headers.find(|header| header.key == name).map(|header| String::from_utf8_lossy(&header.raw_value).into_owned())
    };
    let answer = answers.message().await?.unwrap_or_default();
    let reason = answer.dynamic_metadata.as_ref().and_then(reason_in);
    let reason = match answer.response {
        Some(Answer::RequestHeaders(answer)) => {
            let mutation = answer.response.as_ref().and_then(|common| common.header_mutation.as_ref());
            if let Some(endpoint) = header(mutation, DESTINATION) {
                return Ok(Choice::Endpoint(endpoint));
            }
            reason.unwrap_or_else(|| "the response contains no reason".to_owned())
        }
        Some(Answer::ImmediateResponse(refusal)) => {
            header(refusal.headers.as_ref(), "x-prefixd-refused").unwrap_or_default()
        }
        _ => "an unexpected answer".to_owned(),
    };
    Ok(Choice::Refused { reason })
}

/// Reason for the picker's answer, from its metadata.
fn reason_in(metadata: &Struct) -> Option<String> {
    let Kind::StructValue(own) = metadata.fields.get("prefixd")?.kind.as_ref()? else { return None };
    let Kind::StringValue(reason) = own.fields.get("reason")?.kind.as_ref()? else { return None };
    Some(reason.clone())
}

fn token_problem(what: &str) -> Problem {
    Problem::new(
        format!("{what} wants a tenant token"),
        "Configure the gateway to send the token, or start the nodes with --insecure-anonymous-clients: most \
         gateways can't send tokens.",
    )
}

impl Setup {
    /// URL for the tenant on an HTTP port for gateways. It has TLS if the gRPC port has.
    fn http_url(&self, port: impl Fn(&Ports) -> &Option<String>) -> Option<BaseUrl> {
        let address = self.ports.iter().find_map(|ports| port(ports).as_ref())?;
        let scheme = if self.config.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://{address}/t/{}", self.tenant).parse().ok()
    }

    /// Request of the OpenAI API whose prompt an engine has cached, if one is known.
    fn openai_request(&self) -> Value {
        let prompt = self.engines.iter().map(|engine| &engine.prompt).max_by_key(|prompt| prompt.len());
        match prompt.filter(|prompt| !prompt.is_empty()) {
            Some(prompt) => json!({"model": self.model, "prompt": prompt}),
            None => json!({"model": self.model, "messages": [{"role": "user", "content": "Hello"}]}),
        }
    }

    /// Judges the engine that a port has chosen. Those of another tenant are a mistake.
    fn chosen(&self, what: &str, endpoint: &str, reason: &str) -> Result<Outcome, Problem> {
        let port = |address: &str| address.parse::<BaseUrl>().map(|url| url.port()).ok();
        let is_registered = self.registered.iter().any(|replica| port(&replica.address) == port(endpoint));
        match is_registered || self.pool_engines().contains(endpoint) {
            true => Ok(Outcome::Ok(format!("{what} chooses {endpoint} ({reason})"))),
            false => {
                Err(self.other_tenant(format!("{what} chooses {endpoint}, which is not one of the tenant's engines")))
            }
        }
    }

    fn not_chosen(&self, what: &str, reason: &str) -> Result<Outcome, Problem> {
        let what = format!("{what} chooses no engine: {reason}");
        let known = Reason::ALL.into_iter().find(|known| known.as_str() == reason && *known != Reason::NoEngine);
        Err(match known.and_then(Reason::problem) {
            Some((problem, next_step)) => Problem::new(what, format!("{problem}: {next_step}.")),
            None => self.other_tenant(what),
        })
    }

    fn other_tenant(&self, what: String) -> Problem {
        let tenant = &self.tenant;
        let word = shell_word(tenant);
        Problem::new(
            what,
            format!(
                "Start the nodes with --default-tenant={word}: their ports for gateways serve one tenant. /v1/route \
                 also serves /t/{tenant}/v1/route."
            ),
        )
    }
}
