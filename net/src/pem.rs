//! Certificates and private keys in PEM.

use crate::{FileContent, FileError, FlagFile};
use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use std::ops::Range;
use std::sync::Arc;
use x509_parser::prelude::{FromDer, X509Certificate};

/// Maximum number of certificates in one file.
const MAX_CERTIFICATES: usize = 1_000;

/// Why a certificate or a private key can't be used. Each message is printed after the name of the file.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum CertificateError {
    #[error("invalid PEM: {0}")]
    Pem(#[from] pem::Error),
    #[error("no certificate in PEM")]
    NoCertificate,
    #[error("more than {MAX_CERTIFICATES} certificates")]
    TooMany,
    /// It has no source, because an operator can't act on the details of the DER encoding.
    #[error("invalid certificate")]
    Malformed,
    #[error("the certificate has expired")]
    Expired,
    #[error("the certificate isn't valid yet")]
    NotYetValid,
    #[error("contains a certificate that is not a CA: {0}")]
    NotCa(#[source] rustls::Error),
    #[error("can't be used as a CA: {0}")]
    UnusableCa(#[from] VerifierBuilderError),
    #[error("doesn't accept this node's own certificate: {0}")]
    RejectsOwnCertificate(#[source] rustls::Error),
    /// It has no source, because the parser's error may quote the key.
    #[error("no private key in PEM")]
    NoKey,
    #[error("the key is encrypted: decrypt it with `openssl pkey -in FILE -out NEW_FILE`")]
    EncryptedKey,
    #[error("is not the key of {certificate}")]
    WrongKey { certificate: FlagFile },
    #[error(
        "can't be used with {certificate}: {source}; the key must be RSA with 2048 to 4096 bits, ECDSA with P-256 or \
         P-384, or Ed25519"
    )]
    UnusableKey { certificate: FlagFile, source: rustls::Error },
    #[error("can't create a certificate: {0}")]
    Generate(#[from] rcgen::Error),
}

/// The files of an [`Identity`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdentityFiles {
    /// The certificate chain.
    pub cert: FlagFile,
    /// The private key.
    pub key: FlagFile,
}

impl IdentityFiles {
    pub(crate) fn read(&self) -> Result<Identity, FileError> {
        Identity::parse(&self.cert.read()?, &self.key.read()?)
    }
}

/// A certificate chain, leaf certificate first, and its private key.
pub struct Identity {
    /// The certificates.
    pub chain: Vec<CertificateDer<'static>>,
    /// The private key of the leaf certificate.
    pub key: PrivateKeyDer<'static>,
    /// The earliest expiry time of the chain's certificates, in seconds since the Unix epoch.
    pub not_after: i64,
    /// The time from which the leaf certificate is valid, in seconds since the Unix epoch.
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
    pub fn parse(cert: &FileContent, key: &FileContent) -> Result<Self, FileError> {
        let chain = certificates(&cert.bytes).map_err(|error| cert.error(error))?;
        let period = chain_validity(&chain).map_err(|error| cert.error(error))?;
        let private_key = private_key(&key.bytes).map_err(|error| key.error(error))?;
        let certificate = cert.file.clone();
        match CertifiedKey::from_der(chain.clone(), private_key.clone_key(), &crypto_provider()) {
            Ok(_) => Ok(Self { chain, key: private_key, not_before: period.start, not_after: period.end }),
            Err(rustls::Error::InconsistentKeys(_)) => Err(key.error(CertificateError::WrongKey { certificate })),
            Err(source) => Err(key.error(CertificateError::UnusableKey { certificate, source })),
        }
    }

    /// Checks that a server that trusts `roots` accepts this identity from a client.
    pub(crate) fn verify(&self, roots: RootCertStore) -> Result<(), CertificateError> {
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), crypto_provider()).build()?;
        let (leaf, intermediates) = self.chain.split_first().ok_or(CertificateError::NoCertificate)?;
        verifier
            .verify_client_cert(leaf, intermediates, UnixTime::now())
            .map_err(CertificateError::RejectsOwnCertificate)?;
        Ok(())
    }

    /// Creates a key and a self-signed certificate, for servers whose clients don't verify certificates.
    ///
    /// # Errors
    /// An invalid host name.
    pub fn self_signed(host: &str) -> Result<Self, CertificateError> {
        // Envoy rejects rcgen's default curve, P-384, unless it is configured for it.
        let key_pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let parameters = rcgen::CertificateParams::new([host.to_owned()])?;
        let certificate = parameters.self_signed(&key_pair)?.der().clone();
        let key = PrivateKeyDer::Pkcs8(key_pair.serialize_der().into());
        let period = validity(&certificate)?;
        Ok(Self { not_before: period.start, not_after: period.end, chain: vec![certificate], key })
    }
}

/// Returns the implementation of cryptography for all TLS configurations.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, see docs/secure-a-cluster.md")]
pub(crate) fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Parses the certificates of a CA file.
///
/// # Errors
/// Content without a certificate, and certificates that can't be trusted as a CA.
pub fn roots(ca: &[u8]) -> Result<RootCertStore, CertificateError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(ca)? {
        roots.add(certificate).map_err(CertificateError::NotCa)?;
    }
    Ok(roots)
}

/// Parses the certificates of a PEM file, which must have at least one.
pub(crate) fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
    let found = CertificateDer::pem_slice_iter(pem).take(MAX_CERTIFICATES + 1).collect::<Result<Vec<_>, _>>()?;
    match found.len() {
        0 => Err(CertificateError::NoCertificate),
        count if count > MAX_CERTIFICATES => Err(CertificateError::TooMany),
        _ => Ok(found),
    }
}

fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, CertificateError> {
    PrivateKeyDer::from_pem_slice(pem).map_err(|_| {
        // PKCS #8 has this word in its label, and the older formats have it in a header.
        let is_encrypted = String::from_utf8_lossy(pem).contains("ENCRYPTED");
        if is_encrypted { CertificateError::EncryptedKey } else { CertificateError::NoKey }
    })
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

/// The period from the start of the leaf certificate to the first expiry in the chain, in seconds since the Unix epoch.
fn chain_validity(chain: &[CertificateDer<'_>]) -> Result<Range<i64>, CertificateError> {
    let (leaf, intermediates) = chain.split_first().ok_or(CertificateError::NoCertificate)?;
    let mut period = validity(leaf)?;
    for intermediate in intermediates {
        period.end = period.end.min(validity(intermediate)?.end);
    }
    Ok(period)
}

/// The period in which a certificate is valid, in seconds since the Unix epoch.
fn validity(certificate: &CertificateDer<'_>) -> Result<Range<i64>, CertificateError> {
    let (_, parsed) = X509Certificate::from_der(certificate).map_err(|_| CertificateError::Malformed)?;
    Ok(parsed.validity().not_before.timestamp()..parsed.validity().not_after.timestamp())
}
