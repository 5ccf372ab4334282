//! Certificates and private keys in PEM.

use crate::FileContent;
use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::CertifiedKey;
use std::ops::Range;
use std::sync::Arc;
use x509_parser::prelude::{FromDer, X509Certificate};

/// Maximum number of certificates in one file.
const MAX_CERTIFICATES: usize = 1_000;

/// A certificate chain, leaf certificate first, and its private key.
pub struct Identity {
    pub(crate) chain: Vec<CertificateDer<'static>>,
    pub(crate) key: PrivateKeyDer<'static>,
    /// The earliest expiry time of the chain's certificates, in seconds since the Unix epoch.
    pub not_after: i64,
    /// The time from which the leaf certificate is valid.
    pub(crate) not_before: i64,
}

impl Clone for Identity {
    fn clone(&self) -> Self {
        Self { chain: self.chain.clone(), key: self.key.clone_key(), ..*self }
    }
}

impl Identity {
    /// Parses a certificate chain and its private key.
    ///
    /// # Errors
    /// Content that isn't PEM, and a key that doesn't belong to the certificate.
    pub fn parse(cert: &FileContent, key: &FileContent) -> Result<Self, String> {
        let cert_error = |reason: String| cert.error(&reason);
        let chain = certificates(&cert.bytes).map_err(cert_error)?;
        let periods = chain.iter().map(validity).collect::<Result<Vec<_>, _>>().map_err(cert_error)?;
        let leaf = periods.first().ok_or_else(|| cert.error("no certificate"))?;
        let not_after = periods.iter().map(|period| period.end).fold(leaf.end, i64::min);
        let private_key = PrivateKeyDer::from_pem_slice(&key.bytes).map_err(|_| key.error("no private key in PEM"))?;
        CertifiedKey::from_der(chain.clone(), private_key.clone_key(), &crypto_provider()).map_err(
            |error| match error {
                rustls::Error::InconsistentKeys(_) => key.error(&format!("is not the key of {}", cert.file)),
                other => key.error(&format!("can't be used with {}: {other}", cert.file)),
            },
        )?;
        Ok(Self { chain, key: private_key, not_after, not_before: leaf.start })
    }

    /// Checks that a server with these roots accepts the identity of a client.
    pub(crate) fn verify(&self, roots: RootCertStore) -> Result<(), String> {
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), crypto_provider());
        let verifier = verifier.build().map_err(|error| error.to_string())?;
        let (leaf, intermediates) = self.chain.split_first().ok_or("no certificate")?;
        verifier.verify_client_cert(leaf, intermediates, UnixTime::now()).map_err(|error| error.to_string())?;
        Ok(())
    }

    /// Creates a new key with a certificate that it signs itself, for servers whose clients don't verify it.
    ///
    /// # Errors
    /// An invalid host name.
    pub fn self_signed(host: &str) -> Result<Self, String> {
        let created = rcgen::generate_simple_self_signed([host.to_owned()]).map_err(|error| error.to_string())?;
        let certificate = created.cert.der().clone();
        let key = PrivateKeyDer::Pkcs8(created.signing_key.serialize_der().into());
        let period = validity(&certificate)?;
        Ok(Self { not_before: period.start, not_after: period.end, chain: vec![certificate], key })
    }
}

/// Returns the implementation of cryptography for all TLS configurations.
pub(crate) fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Parses the certificates of a CA file.
///
/// # Errors
/// Content without a certificate, and certificates that can't be trusted as a CA.
pub fn roots(ca: &[u8]) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(ca)? {
        roots.add(certificate).map_err(|error| format!("contains a certificate that is not a CA: {error}"))?;
    }
    Ok(roots)
}

pub(crate) fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let found = CertificateDer::pem_slice_iter(pem).take(MAX_CERTIFICATES + 1).collect::<Result<Vec<_>, _>>();
    let found = found.map_err(|error| format!("invalid PEM: {error}"))?;
    match found.len() {
        0 => Err("no certificate in PEM".into()),
        n if n > MAX_CERTIFICATES => Err(format!("more than {MAX_CERTIFICATES} certificates")),
        _ => Ok(found),
    }
}

/// The subject of a certificate, or its first alternative name if the subject is empty.
pub(crate) fn holder_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let subject = parsed.subject().to_string();
    if !subject.is_empty() {
        return Some(subject);
    }
    let alternatives = parsed.subject_alternative_name().ok()??;
    alternatives.value.general_names.first().map(ToString::to_string)
}

/// The period in which a certificate is valid, in seconds since the Unix epoch.
fn validity(certificate: &CertificateDer<'_>) -> Result<Range<i64>, String> {
    let (_, parsed) = X509Certificate::from_der(certificate).map_err(|_| "invalid certificate".to_owned())?;
    Ok(parsed.validity().not_before.timestamp()..parsed.validity().not_after.timestamp())
}
