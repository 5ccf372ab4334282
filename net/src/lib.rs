//! What all ports and clients share: listeners, TLS, certificates and tokens from files, limits for callers, and the
//! HTTP server and client. It knows nothing of the index. Errors about a file name its flag and path, and never quote
//! its content.

pub mod audit;
pub mod bounded_json;
pub mod caller_usage;
pub mod certificates;
mod connection_limit;
pub mod duration;
pub mod environment;
mod error_chain;
pub mod escape;
mod failure_log;
pub mod failures;
mod flag_file;
pub mod handshakes;
pub mod http_client;
mod http_error;
pub mod http_server;
pub mod http_stream;
pub mod keys;
pub mod links;
pub mod listener;
pub mod log_writer;
pub mod memory_guard;
pub mod metrics_text;
pub mod outbox;
mod pem;
pub mod port_runtime;
mod preface;
pub mod reload;
pub mod single_flight;
pub mod tls;
mod tls_config;
mod tls_trust;
mod url;

pub use error_chain::{BoxError, error_chain};
pub use flag_file::{FileContent, FileError, FlagFile, MAX_FILE_BYTES, read_text};
pub use pem::{CertificateError, Identity, IdentityFiles, roots};
pub use preface::PREFACE_BYTES;
pub use tls_config::{
    ALPN_GRPC, ALPN_HTTP, TlsError, client_config, client_config_from_ca, client_config_from_files, server_config,
    unverified_client_config,
};
pub use url::{BaseUrl, UrlError, is_link_local, is_local};
