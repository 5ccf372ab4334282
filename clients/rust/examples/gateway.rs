//! A gateway for the APIs of OpenAI and Anthropic that lets prefixd choose each request's engine. Run any number of them.
//! It authenticates no client.

use axum::Router;
use axum::error_handling::HandleError;
use axum::serve::ListenerExt;
use http::{Response, StatusCode};
use hyper_util::client::legacy::{self, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use prefixd_client::{Choice, Client, ClientConfig, RouteLayer, RoutedBody};
use std::env;
use std::time::Duration;
use tower::{BoxError, ServiceBuilder};

/// The engines' other paths include their administration.
const APIS: [&str; 8] = [
    "chat/completions",
    "completions",
    "responses",
    "responses/{*rest}",
    "messages",
    "messages/{*rest}",
    "models",
    "audio/{*rest}",
];

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let servers = env::var("PREFIXD_SERVER").unwrap_or("127.0.0.1:9090".into());
    let client = Client::new(ClientConfig::new(servers.split(',')))?;

    let mut connector = HttpConnector::new();
    connector.set_connect_timeout(Some(Duration::from_secs(5)));
    connector.set_nodelay(true);
    // vLLM closes an idle connection after 5 s. A request on a closed connection would count as a failure.
    let http = legacy::Client::builder(TokioExecutor::new()).pool_idle_timeout(Duration::from_secs(2)).build(connector);
    let engines = ServiceBuilder::new().map_response(name_engine).layer(RouteLayer::new(client)).service(http);
    let engines = HandleError::<_, _, ()>::new(engines, async |_: BoxError| StatusCode::BAD_GATEWAY);

    let app = APIS.iter().fold(Router::new(), |app, api| app.route_service(&format!("/v1/{api}"), engines.clone()));
    let listener = tokio::net::TcpListener::bind(env::var("GATEWAY_ADDR").unwrap_or("127.0.0.1:8100".into())).await?;
    Ok(axum::serve(listener.tap_io(|stream| drop(stream.set_nodelay(true))), app).await?)
}

fn name_engine(mut response: Response<RoutedBody>) -> Response<RoutedBody> {
    if let Some(id) = response.extensions().get::<Choice>().and_then(|choice| choice.engine.replica_id.parse().ok()) {
        response.headers_mut().insert("x-engine", id);
    }
    response
}
