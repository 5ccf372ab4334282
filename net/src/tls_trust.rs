//! Decides which servers a client trusts: those whose certificate is in the trust store, or was
//! issued by a CA in it.
//!
//! `openssl req -x509` marks a self-signed certificate as a CA, and the verifier of rustls never accepts a CA as a
//! server. Here such a certificate needs no issuer, but its name, its validity period and its purpose are verified.

use crate::pem::crypto_provider;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, OtherError, RootCertStore, SignatureScheme};
use std::error::Error;
use std::io;
use std::sync::Arc;
use x509_parser::prelude::{FromDer, X509Certificate};

/// Creates the configuration of a client that trusts the system's certificates, as CAs and as those of servers.
pub(crate) fn trusting_client_config(trusted: Vec<CertificateDer<'static>>) -> Arc<ClientConfig> {
    Arc::new(Trust::store(trusted, Origin::System).client_config())
}

/// Loads the certificates that the system trusts. Unreadable files are skipped, because the others may suffice.
pub(crate) fn system_certificates() -> Vec<CertificateDer<'static>> {
    rustls_native_certs::load_native_certs().certs
}

/// Where the trusted certificates come from.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    System,
    /// A file that the user has named.
    CaFile,
}

/// The certificates that a client accepts. A server must always prove that it has the key of its certificate.
#[derive(Debug)]
pub(crate) enum Trust {
    Store {
        /// Certificates that a server may present as its own.
        trusted: Vec<CertificateDer<'static>>,
        /// The subset that may issue certificates.
        roots: RootCertStore,
        origin: Origin,
    },
    /// Only for diagnostics.
    AnyCertificate,
}

impl Trust {
    pub(crate) fn store(trusted: Vec<CertificateDer<'static>>, origin: Origin) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().filter(|certificate| may_issue(certificate)).cloned());
        Self::Store { trusted, roots, origin }
    }

    pub(crate) fn client_config(self) -> ClientConfig {
        let provider = crypto_provider();
        let verifier = Verifier { trust: self, algorithms: provider.signature_verification_algorithms };
        let mut config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("ring supports the default TLS versions")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        // A resumed session would skip the verification of the server's certificate.
        config.resumption = Resumption::disabled();
        config
    }
}

/// Nothing in the trust store vouches for a server's certificate.
#[derive(Debug, thiserror::Error)]
#[error("the certificate isn't trusted ({0}): set SSL_CERT_FILE to a file with the certificate or its CA")]
pub(crate) struct Untrusted(CertificateError);

impl Untrusted {
    /// Finds this error in the error of a handshake. Neither `io::Error` nor rustls returns it as a source.
    pub(crate) fn find<'a>(mut error: &'a (dyn Error + 'static)) -> Option<&'a Self> {
        while let Some(wrapper) = error.downcast_ref::<io::Error>() {
            error = wrapper.get_ref()?;
        }
        match error.downcast_ref::<rustls::Error>()? {
            rustls::Error::InvalidCertificate(CertificateError::Other(other)) => other.0.downcast_ref(),
            _ => None,
        }
    }
}

#[derive(Debug)]
struct Verifier {
    trust: Trust,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let (trusted, roots, origin) = match &self.trust {
            Trust::Store { trusted, roots, origin } => (trusted, roots, *origin),
            Trust::AnyCertificate => return Ok(ServerCertVerified::assertion()),
        };
        let parsed = ParsedCertificate::try_from(certificate)?;
        if trusted.contains(certificate) {
            verify_period_and_purpose(certificate, now)?;
        } else {
            verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, self.algorithms.all)
                .map_err(|error| if origin == Origin::System { with_advice(error) } else { error })?;
        }
        verify_server_name(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Returns false if the extensions of a certificate forbid it to sign certificates. rustls doesn't check this for the
/// certificates of a trust store.
fn may_issue(certificate: &CertificateDer<'_>) -> bool {
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else { return false };
    let is_no_ca = matches!(parsed.basic_constraints(), Ok(Some(constraints)) if !constraints.value.ca);
    let has_other_usage = matches!(parsed.key_usage(), Ok(Some(usage)) if !usage.value.key_cert_sign());
    !is_no_ca && !has_other_usage
}

fn verify_period_and_purpose(certificate: &CertificateDer<'_>, now: UnixTime) -> Result<(), CertificateError> {
    let (_, parsed) = X509Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < parsed.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > parsed.validity().not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    let purposes = parsed.extended_key_usage().map_err(|_| CertificateError::BadEncoding)?;
    if purposes.is_some_and(|purposes| !purposes.value.server_auth) {
        return Err(CertificateError::InvalidPurpose);
    }
    Ok(())
}

/// Adds advice to the errors that a change of the trust store cures. `BadSignature` results from another CA of the same
/// name, and `Other` from a CA that acts as a server.
fn with_advice(error: rustls::Error) -> rustls::Error {
    use CertificateError::{BadSignature, Other, UnknownIssuer};
    match error {
        rustls::Error::InvalidCertificate(reason @ (UnknownIssuer | BadSignature | Other(_))) => {
            Other(OtherError(Arc::new(Untrusted(reason)))).into()
        }
        error => error,
    }
}

#[cfg(test)]
mod tests;
