//! Certificate authorities, certificates and files for tests.

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose,
};
use std::path::{Path, PathBuf};

/// Certificate authority.
pub struct TestCa(CertifiedIssuer<'static, KeyPair>);

/// Certificate and private key in PEM.
pub struct TestCertificate {
    pub cert: String,
    pub key: String,
}

impl TestCa {
    #[expect(clippy::new_without_default, reason = "it generates keys or creates a folder, which a default should not")]
    pub fn new() -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Self(
            CertifiedIssuer::self_signed(params, KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
                .unwrap(),
        )
    }

    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// Issues a certificate for these names that expires at the beginning of `year`.
    pub fn issue_until(&self, names: &[&str], year: i32) -> TestCertificate {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.not_before = rcgen::date_time_ymd(2000, 1, 1);
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let cert = params.signed_by(&key, &self.0).unwrap();
        TestCertificate { cert: cert.pem(), key: key.serialize_pem() }
    }

    /// Issues a certificate for these names.
    pub fn issue(&self, names: &[&str]) -> TestCertificate {
        self.issue_until(names, 4000)
    }
}

/// Files in a temporary directory.
pub struct TestFiles(tempfile::TempDir);

impl TestFiles {
    #[expect(clippy::new_without_default, reason = "it generates keys or creates a folder, which a default should not")]
    pub fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Replaces a file atomically, as Kubernetes does, and returns its path.
    pub fn write(&self, name: &str, content: &str) -> String {
        let temporary = self.path("new");
        std::fs::write(&temporary, content).unwrap();
        std::fs::rename(&temporary, self.path(name)).unwrap();
        text(&self.path(name))
    }

    /// Writes `NAME.crt` and `NAME.key`, and returns their paths.
    pub fn pair(&self, name: &str, certificate: &TestCertificate) -> (String, String) {
        let key = self.write(&format!("{name}.key"), &certificate.key);
        (self.write(&format!("{name}.crt"), &certificate.cert), key)
    }
}

fn text(path: &Path) -> String {
    path.to_str().unwrap().to_owned()
}
