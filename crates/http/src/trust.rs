//! The certificate authorities that a client trusts.

use std::sync::Arc;

use oast_daemon::config::process_env;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};

/// Where distributions keep their trust store.
const HOST_STORES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/cert.pem",
];

/// The sources of trusted CAs. A client reads the files at its first TLS connection.
///
/// The default is the host's store and `SSL_CERT_FILE`. The built-in public CAs stand in for a
/// host without a store.
#[derive(Clone, Debug)]
pub struct TrustStore {
    /// The first readable file is used.
    stores: Vec<String>,
    additional_file: Option<String>,
    additional: RootCertStore,
}

/// Unusable CA certificates.
#[derive(Debug, thiserror::Error)]
pub enum TrustStoreError {
    #[error("the CA certificates are not valid PEM")]
    Pem(#[source] rustls::pki_types::pem::Error),
    #[error("one of the CA certificates is invalid")]
    Certificate(#[source] rustls::Error),
}

impl Default for TrustStore {
    fn default() -> Self {
        Self {
            additional_file: process_env("SSL_CERT_FILE"),
            ..Self::replaced_by(None)
        }
    }
}

impl TrustStore {
    /// Trusts only the first readable one of `files`, as Git and curl do, or else the host's store.
    #[must_use]
    pub fn replaced_by(files: impl IntoIterator<Item = String>) -> Self {
        let host_stores = HOST_STORES.map(str::to_owned);
        Self {
            stores: files.into_iter().chain(host_stores).collect(),
            additional_file: None,
            additional: RootCertStore::empty(),
        }
    }

    /// Also trusts the built-in public CAs, even if the host's store lacks them.
    #[must_use]
    pub fn with_public_authorities(mut self) -> Self {
        self.additional
            .extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
        self
    }

    /// Also trusts the certificates in `pem`, which may be empty.
    ///
    /// # Errors
    /// See [`TrustStoreError`].
    pub fn with_authorities(mut self, pem: &[u8]) -> Result<Self, TrustStoreError> {
        for certificate in CertificateDer::pem_slice_iter(pem) {
            let certificate = certificate.map_err(TrustStoreError::Pem)?;
            self.additional
                .add(certificate)
                .map_err(TrustStoreError::Certificate)?;
        }
        Ok(self)
    }

    fn load(&self) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        // One obsolete certificate in a system's bundle must not disable the others.
        let add = |roots: &mut RootCertStore, pem: Option<Vec<u8>>| {
            let pem = pem.unwrap_or_default();
            roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&pem).flatten())
        };
        let read = |path: &String| std::fs::read(path).ok();
        let (valid, invalid) = add(&mut roots, self.stores.iter().find_map(read));
        if valid + invalid == 0 {
            roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
        }
        // macOS and Windows keep a company's CAs in no file.
        #[cfg(not(target_os = "linux"))]
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        add(&mut roots, self.additional_file.as_ref().and_then(read));
        roots.extend(self.additional.roots.iter().cloned());
        roots
    }

    pub(crate) fn client_config(&self) -> ClientConfig {
        let provider = Arc::new(crypto_provider());
        ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("ring supports the default protocol versions")
            .with_root_certificates(self.load())
            .with_no_client_auth()
    }
}

/// The algorithms of every TLS connection and signature check.
#[expect(
    deprecated,
    reason = "ring has no post-quantum algorithms; see rustls in Cargo.toml"
)]
pub(crate) fn crypto_provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;

    use super::*;

    #[test]
    fn a_file_replaces_or_extends_the_store_of_the_host() {
        let issued = rcgen::generate_simple_self_signed(["ca".to_owned()]).unwrap();
        let der = base64::engine::general_purpose::STANDARD.encode(issued.cert.der());
        let pem = format!("-----BEGIN CERTIFICATE-----\n{der}\n-----END CERTIFICATE-----\n");
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, &pem).unwrap();
        let path = file.path().to_str().unwrap().to_owned();
        let host = TrustStore::replaced_by(None);

        let replaced = TrustStore::replaced_by([format!("{path}.missing"), path.clone()]);
        assert_eq!(replaced.load().len(), 1);
        let extended = TrustStore {
            additional_file: Some(path),
            ..host.clone()
        };
        assert_eq!(extended.load().len(), host.load().len() + 1);
        let configured = host.clone().with_authorities(pem.as_bytes()).unwrap();
        assert_eq!(configured.load().len(), host.load().len() + 1);
        assert!(
            host.with_authorities(pem.replace(&der, "AAAA").as_bytes())
                .is_err()
        );
    }

    #[test]
    fn a_host_without_a_store_trusts_the_public_authorities() {
        let bare = TrustStore {
            stores: Vec::new(),
            ..TrustStore::replaced_by(None)
        };
        assert_eq!(bare.load().len(), webpki_roots::TLS_SERVER_ROOTS.len());
    }
}
