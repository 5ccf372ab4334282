//! The endpoint picker behind a gateway that sends responses in full duplex.

use super::gateway::{body, describe, headers, part, process, start};
use super::*;
use prefixd_proto::admin::ReadJournalRequest;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_routing_protocols::ext_proc::external_processor_client::ExternalProcessorClient;
use prefixd_routing_protocols::ext_proc::processing_request::Request as Part;
use prefixd_routing_protocols::ext_proc::processing_response::Response as Answer;
use prefixd_routing_protocols::ext_proc::{
    BodySendMode, HeaderMap, HeaderValue, HttpBody, HttpHeaders, HttpTrailers, ProcessingRequest, ProcessingResponse,
    ProtocolConfiguration, body_mutation,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Streaming};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

/// Flow control window of the gateway's streams.
const WINDOW_BYTES: u32 = 1_024;
const CHAT: &str = r#"{"model": "m", "messages": [{"role": "user", "content": "hi"}]}"#;
const TOKEN: &str = "data: {\"choices\":[{\"delta\":{\"content\":\"a\"}}]}\n\n";
const USAGE: &str = "data: {\"usage\":{\"prompt_tokens\":81,\"prompt_tokens_details\":{\"cached_tokens\":76}}}\n\n";

fn head(fields: &[(&str, &str)]) -> HttpHeaders {
    let field =
        |(key, value): &(&str, &str)| HeaderValue { key: (*key).into(), value: (*value).into(), ..Default::default() };
    HttpHeaders { headers: Some(HeaderMap { headers: fields.iter().map(field).collect() }), end_of_stream: false }
}

fn request_head(request_mode: BodySendMode) -> ProcessingRequest {
    let response_body_mode = BodySendMode::FullDuplexStreamed as i32;
    let protocol_config = Some(ProtocolConfiguration { request_body_mode: request_mode as i32, response_body_mode });
    let fields = [(":method", "POST"), (":path", "/v1/chat/completions"), ("x-request-id", "r1")];
    ProcessingRequest { protocol_config, ..part(Part::RequestHeaders(head(&fields))) }
}

fn response_head() -> ProcessingRequest {
    part(Part::ResponseHeaders(head(&[(":status", "200"), ("content-type", "text/event-stream")])))
}

fn piece(text: &str, end_of_stream: bool) -> ProcessingRequest {
    part(Part::ResponseBody(HttpBody { body: text.to_owned().into(), end_of_stream }))
}

/// The part of the response in an answer, with marks for its head and its end.
fn echoed(answer: ProcessingResponse) -> String {
    match answer.response.unwrap() {
        Answer::ResponseHeaders(_) => "<".to_owned(),
        Answer::ResponseTrailers(_) => ">".to_owned(),
        Answer::ResponseBody(answer) => {
            let mutation = answer.response.unwrap().body_mutation.unwrap().mutation;
            let Some(body_mutation::Mutation::StreamedResponse(piece)) = mutation else { panic!("{mutation:?}") };
            String::from_utf8_lossy(&piece.body).into_owned() + if piece.end_of_stream { ">" } else { "" }
        }
        _ => String::new(),
    }
}

/// Sends a chat and the head of its response, and reads their answers.
async fn begin(server: &Server) -> (mpsc::UnboundedSender<ProcessingRequest>, Streaming<ProcessingResponse>) {
    let (sender, receiver) = mpsc::unbounded_channel();
    for message in [request_head(BodySendMode::FullDuplexStreamed), body(CHAT, true), response_head()] {
        sender.send(message).unwrap();
    }
    let endpoint = Endpoint::from_shared(format!("http://{}", server.bound.extension["endpoint_picker"])).unwrap();
    let mut client = ExternalProcessorClient::new(endpoint.initial_stream_window_size(WINDOW_BYTES).connect_lazy());
    let mut answers = client.process(UnboundedReceiverStream::new(receiver)).await.unwrap().into_inner();
    while echoed(answers.message().await.unwrap().unwrap()) != "<" {}
    (sender, answers)
}

#[tokio::test]
async fn echoes_the_response_whatever_became_of_the_request() {
    let (server, _) = start(&[]).await;
    let duplex = request_head(BodySendMode::FullDuplexStreamed);
    let long = "x".repeat(130_000);
    for (name, request) in [
        ("duplex", vec![duplex.clone(), body(CHAT, true)]),
        ("no mode", vec![headers(false, None, None), body(CHAT, true)]),
        ("buffered", vec![request_head(BodySendMode::Buffered), body(CHAT, true)]),
        ("streamed", vec![request_head(BodySendMode::Streamed), body(CHAT, true)]),
        ("no engine", vec![duplex.clone(), body(r#"{"model": "other", "prompt": "hi"}"#, true)]),
        ("a reply of the gateway", vec![duplex.clone(), body("{", false)]),
        ("an early response", vec![duplex, body(&"x".repeat(11 << 20), false)]),
    ] {
        for end in [piece("", true), part(Part::ResponseTrailers(HttpTrailers::default()))] {
            let messages =
                [request.clone(), vec![response_head(), piece(TOKEN, false), piece(&long, false), end]].concat();
            let response: String = process(&server, messages).await.into_iter().map(echoed).collect();
            assert!(response == format!("<{TOKEN}{long}>"), "{name}: {} bytes", response.len());
        }
    }
}

#[tokio::test]
async fn records_the_response() {
    let (server, [engine, _]) = start(&[]).await;
    let request = request_head(BodySendMode::FullDuplexStreamed);
    let messages = vec![request, body(CHAT, true), response_head(), piece(TOKEN, false), piece(USAGE, true)];
    assert_eq!(describe(&process(&server, messages).await[0]), format!("headers {engine}"));
    let node = Endpoint::from_shared(format!("http://{}", server.bound.node)).unwrap().connect_lazy();
    let read = async || {
        AdminClient::new(node.clone()).read_journal(ReadJournalRequest { request_id: Some("r1".into()) }).await
    };
    wait_until("the request is recorded", async || read().await.is_ok()).await;
    let document = read().await.unwrap().into_inner().document;
    let record = serde_json::from_str::<prefixd_routing_service::overview::ExplainedRequest>(&document).unwrap().record;
    assert_eq!((record.status, record.cached_tokens, record.engine.as_deref()), (Some(200), Some(76), Some(&*engine)));
    assert!(record.first_token_us.is_some() && record.error.is_none(), "{document}");
}

#[tokio::test]
async fn a_stream_that_the_picker_gives_up_ends_with_an_error() {
    let (server, _) = start(&[]).await;
    let (sender, mut answers) = begin(&server).await;
    sender.send(ProcessingRequest::default()).unwrap();
    assert_eq!(answers.message().await.unwrap_err().code(), Code::Aborted);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_node_lets_responses_end() {
    let (server, _) = start(&[]).await;
    let picker = server.bound.extension["endpoint_picker"];
    let (sender, mut answers) = begin(&server).await;
    let mut stopped = tokio::spawn(server.stop());
    wait_until("a closed port", async || tokio::net::TcpStream::connect(picker).await.is_err()).await;
    let longer_than_other_calls = prefixd_server::startup::run::CLOSE_TIMEOUT * 3 / 2;
    assert!(tokio::time::timeout(longer_than_other_calls, &mut stopped).await.is_err());
    sender.send(piece(TOKEN, true)).unwrap();
    assert_eq!(echoed(answers.message().await.unwrap().unwrap()), format!("{TOKEN}>"));
    stopped.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_node_waits_for_a_paused_reader() {
    let (server, _) = start(&[]).await;
    let picker = server.bound.extension["endpoint_picker"];
    let (sender, mut answers) = begin(&server).await;
    let last = "x".repeat(10 * WINDOW_BYTES as usize);
    sender.send(piece(&last, true)).unwrap();
    let mut stopped = tokio::spawn(server.stop());
    wait_until("a closed port", async || tokio::net::TcpStream::connect(picker).await.is_err()).await;
    let longer_than_other_calls = prefixd_server::startup::run::CLOSE_TIMEOUT * 3 / 2;
    assert!(tokio::time::timeout(longer_than_other_calls, &mut stopped).await.is_err());
    assert_eq!(echoed(answers.message().await.unwrap().unwrap()), format!("{last}>"));
    stopped.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_node_ends_health_watches() {
    let (server, _) = start(&[]).await;
    let endpoint = Endpoint::from_shared(format!("http://{}", server.bound.extension["endpoint_picker"])).unwrap();
    let mut client = HealthClient::new(endpoint.connect_lazy());
    let mut statuses = client.watch(HealthCheckRequest::default()).await.unwrap().into_inner();
    server.stop().await;
    while statuses.message().await.expect("the watch was cut off").is_some() {}
}
