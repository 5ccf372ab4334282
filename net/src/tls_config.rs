//! TLS configurations for servers and clients.

use crate::pem::{CertificateError, Identity, IdentityFiles, certificates, crypto_provider, roots};
use crate::tls_trust::{Origin, Trust, system_certificates};
use crate::{FileError, FlagFile};
use rustls::client::Resumption;
use rustls::server::{NoServerSessionStorage, VerifierBuilderError, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use std::sync::Arc;

/// ALPN protocol of HTTP/2, and so of gRPC.
pub const ALPN_GRPC: &[u8] = b"h2";
/// ALPN protocol of HTTP/1.1.
pub const ALPN_HTTP: &[u8] = b"http/1.1";

/// Why a TLS configuration can't be created.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file can't be read or parsed.
    #[error(transparent)]
    File(#[from] FileError),
    /// A certificate that the caller has read is invalid.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    /// rustls rejects the CA for client certificates.
    #[error("CA: {0}")]
    ClientCa(#[from] VerifierBuilderError),
    /// rustls rejects the certificate or its key.
    #[error("certificate and key: {0}")]
    Identity(#[source] rustls::Error),
    /// The cryptography provider supports none of the default TLS versions.
    #[error(transparent)]
    Versions(rustls::Error),
}

/// Creates the configuration of a server. With `client_roots`, clients must present a certificate.
///
/// # Errors
/// A certificate, key or CA that rustls rejects.
pub fn server_config(
    identity: Identity,
    client_roots: Option<RootCertStore>,
    alpn: &[u8],
) -> Result<Arc<ServerConfig>, TlsError> {
    let builder = ServerConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()
        .map_err(TlsError::Versions)?;
    let builder = match client_roots {
        None => builder.with_no_client_auth(),
        Some(roots) => {
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), crypto_provider());
            builder.with_client_cert_verifier(verifier.build()?)
        }
    };
    let config = builder.with_single_cert(identity.chain, identity.key);
    let mut config = config.map_err(TlsError::Identity)?;
    config.alpn_protocols = vec![alpn.to_vec()];
    // A resumed session would skip the verification of the client's certificate.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// Creates the configuration of a client. With an identity, it presents that certificate to servers that ask for one.
///
/// # Errors
/// A certificate or key that rustls rejects.
pub fn client_config(
    roots: RootCertStore,
    identity: Option<Identity>,
    alpn: Option<&[u8]>,
) -> Result<Arc<ClientConfig>, TlsError> {
    let builder = ClientConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()
        .map_err(TlsError::Versions)?
        .with_root_certificates(roots);
    let mut config = match identity {
        Some(identity) => builder.with_client_auth_cert(identity.chain, identity.key).map_err(TlsError::Identity)?,
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = alpn.map(<[u8]>::to_vec).into_iter().collect();
    // A resumed session would skip the verification of the server's certificate.
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Creates the configuration of an HTTP client that trusts a CA.
///
/// # Errors
/// Content without a CA certificate.
pub fn client_config_from_ca(ca: &[u8]) -> Result<Arc<ClientConfig>, TlsError> {
    Ok(Arc::new(trust_in(ca)?.client_config()))
}

/// Creates the configuration of a gRPC client from a CA file and, optionally, the files of its certificate and key.
///
/// # Errors
/// A file that can't be read or parsed.
pub fn client_config_from_files(
    ca: &FlagFile,
    identity: Option<&IdentityFiles>,
) -> Result<Arc<ClientConfig>, TlsError> {
    Ok(Arc::new(client_config_with(Some(ca), identity, ALPN_GRPC)?))
}

/// Creates the configuration of a client that trusts the certificates in `ca`, or else those of the system.
pub(crate) fn client_config_with(
    ca: Option<&FlagFile>,
    identity: Option<&IdentityFiles>,
    alpn: &[u8],
) -> Result<ClientConfig, TlsError> {
    let trust = match ca {
        Some(ca) => trust_in(&ca.read()?.bytes).map_err(|error| ca.error(error))?,
        None => Trust::store(system_certificates(), Origin::System),
    };
    let mut config = trust.client_config();
    config.alpn_protocols = vec![alpn.to_vec()];
    if let Some(files) = identity {
        let Identity { chain, key, .. } = files.read()?;
        let certified = CertifiedKey::from_der(chain, key, config.crypto_provider()).map_err(TlsError::Identity)?;
        config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(certified));
    }
    Ok(config)
}

fn trust_in(ca: &[u8]) -> Result<Trust, CertificateError> {
    // The store would skip a malformed certificate.
    roots(ca)?;
    Ok(Trust::store(certificates(ca)?, Origin::CaFile))
}

/// Creates the configuration of a client that accepts any certificate, for diagnostics. Never send a secret with it.
pub fn unverified_client_config(alpn: &[u8]) -> Arc<ClientConfig> {
    let mut config = Trust::AnyCertificate.client_config();
    config.alpn_protocols = vec![alpn.to_vec()];
    Arc::new(config)
}
