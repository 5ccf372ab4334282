//! `prefixd top`: shows the overview of the internal HTTP port in a terminal. The text is in [`rows`], the full-screen view in [`screen`].

mod rows;
mod screen;

use crate::commands::ports::Discovery;
use crate::error::usage;
use crate::print;
use anyhow::{Context, Result, bail};
use prefixd_client::flags::Servers;
use prefixd_net::http_client::{HttpClient, HttpError, HttpResponse, StatusCode};
use prefixd_net::{BaseUrl, FlagFile, client_config_from_files};
use prefixd_routing_service::overview::RouterOverview;
use prefixd_server::config::parse;
use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

/// Internal ports of `prefixd serve` and of the first node of `prefixd dev`.
const DEFAULT_ADDRESSES: [&str; 2] = ["127.0.0.1:8081", "127.0.0.1:19002"];
const TIMEOUT: Duration = Duration::from_secs(10);

/// The description in `--help`.
pub const LONG_ABOUT: &str = "\
Displays the cluster status, the time to first token, the cache hit rate, the causes of cache misses, the engines, \
the slowest requests, recent events and the nodes. The display refreshes every second; press q to quit. The same \
overview is available in a browser at http://HOST:8081/.

With --once, or if standard output is not a terminal, the command prints the overview once and exits.";

/// The examples in `--help`.
pub const EXAMPLES: &str = "\
Examples:
  prefixd top
  prefixd top --server node1:9090 --token-file controller.token --tls-ca ca.pem
  prefixd top --once | head -3";

/// Flags of `prefixd top`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    servers: Servers,
    /// Address of an internal port (--internal-addr), if the node in --server can't name it, as behind a port mapping
    #[arg(long, value_name = "HOST:PORT", value_parser = parse::argument(parse::host_port))]
    internal: Option<String>,
    /// File with controller tokens, in the format of --controller-token-file; the first token is used
    #[arg(long, value_name = "FILE", env = "PREFIXD_TOP_TOKEN_FILE")]
    token_file: Option<PathBuf>,
    /// Trust this CA (PEM file) on the ports that use TLS, and send the token to another machine only with TLS
    #[arg(long, value_name = "FILE", env = "PREFIXD_CLIENT_TLS_CA")]
    tls_ca: Option<PathBuf>,
    /// Print the overview once and exit
    #[arg(long)]
    once: bool,
}

/// Runs the subcommand. Exit code: 0 if the node answered, 1 if it didn't, 2 for invalid arguments.
pub(super) async fn run(args: Args) -> Result<ExitCode> {
    let source = Source::new(&args).await?;
    // The first answer comes before the screen is cleared, so that an error stays readable.
    let overview = source.overview().await?;
    if args.once || !io::stdout().is_terminal() || !io::stdin().is_terminal() {
        print::text(&rows::text(&overview));
    } else {
        screen::run(source, overview).await.context("the terminal failed")?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Node that is asked for overviews.
struct Source {
    addresses: Vec<String>,
    authorization: Option<String>,
    has_ca: bool,
    client: HttpClient,
}

impl Source {
    async fn new(args: &Args) -> Result<Self> {
        let tls = FlagFile::optional("tls-ca", args.tls_ca.as_ref())
            .map(|ca| client_config_from_files(&ca, None))
            .transpose()
            .map_err(usage)?;
        let token_file = FlagFile::optional("token-file", args.token_file.as_ref());
        let token = token_file.as_ref().map(read_first_token).transpose().map_err(usage)?;
        let discovery = Discovery::with_servers(&args.servers, None)?;
        let addresses = match (&args.internal, discovery) {
            (Some(address), _) => vec![address.clone()],
            (None, Some(discovery)) => {
                let discovery = discovery.with_optional_tls(tls.clone());
                let (address, _) =
                    discovery.find("internal port", "--internal", |ports| ports.internal.clone()).await?;
                vec![address]
            }
            (None, None) => DEFAULT_ADDRESSES.map(str::to_owned).to_vec(),
        };
        Ok(Self {
            addresses,
            authorization: token.map(|token| format!("Bearer {token}")),
            has_ca: tls.is_some(),
            client: HttpClient::with_tls(tls),
        })
    }

    /// Asks the first address at which something listens.
    async fn overview(&self) -> Result<RouterOverview> {
        for address in &self.addresses {
            if let Some(overview) = self.overview_at(address).await.with_context(|| address.clone())? {
                return Ok(overview);
            }
        }
        bail!(
            "nothing listens at {}\nIs a node running there? Select a node with --server or PREFIXD_SERVER. Behind a \
             port mapping, pass the address of its internal HTTP port with --internal.",
            self.addresses.join(" or ")
        )
    }

    /// Asks one address. Returns `None` if nothing listens there.
    async fn overview_at(&self, address: &str) -> Result<Option<RouterOverview>> {
        let plain_url = format!("http://{address}").parse()?;
        let tls_url = format!("https://{address}").parse()?;
        let HttpResponse { status, body } = match self.get(&plain_url, &tls_url).await {
            Ok(response) => response,
            Err(HttpError::Refused) => return Ok(None),
            Err(error @ HttpError::Invalid(_)) if !self.has_ca => bail!("{error}\nA port with TLS needs --tls-ca."),
            Err(error) if lacks_tls(&error) => bail!(
                "this port has no TLS\nWith --tls-ca or PREFIXD_CLIENT_TLS_CA, the token goes to another machine only \
                 with TLS. Start the node with --internal-tls-cert-file, or run this command on the node's machine."
            ),
            Err(error) => return Err(error.into()),
        };
        let reason = String::from_utf8_lossy(body.trim_ascii());
        match status {
            StatusCode::OK => serde_json::from_slice(&body)
                .map(Some)
                .context("can't parse the overview; the node may run a different version"),
            StatusCode::UNAUTHORIZED => bail!("{reason}\nPass a controller token of the node with --token-file."),
            StatusCode::NOT_FOUND => bail!("this is not the internal HTTP port of a node"),
            status => bail!("{reason} ({status})"),
        }
    }

    /// Requests the overview. The internal port often has no TLS although the gRPC port has. It then gets a plain
    /// request, unless that request would send the token over a network.
    async fn get(&self, plain_url: &BaseUrl, tls_url: &BaseUrl) -> Result<HttpResponse, HttpError> {
        let send = |url| self.client.get(url, "/overview").authorization(self.authorization.as_deref()).send(TIMEOUT);
        if !self.has_ca {
            return send(plain_url).await;
        }
        let exposes_token = self.authorization.is_some() && !plain_url.is_loopback();
        match send(tls_url).await {
            Err(error) if lacks_tls(&error) && !exposes_token => send(plain_url).await,
            result => result,
        }
    }
}

/// True if the server has answered a TLS handshake with another protocol.
fn lacks_tls(error: &HttpError) -> bool {
    matches!(error, HttpError::Connect(_)) && error.to_string().contains("corrupt message")
}

/// Returns the first line of a token file that is neither empty nor a comment.
fn read_first_token(file: &FlagFile) -> Result<String> {
    let content = file.read()?;
    let text = str::from_utf8(&content.bytes).map_err(|_| file.error("is not UTF-8 text"))?;
    let token = text.split(['\r', '\n']).map(str::trim).find(|line| !line.is_empty() && !line.starts_with('#'));
    Ok(token.ok_or_else(|| file.error("contains no token"))?.to_owned())
}
