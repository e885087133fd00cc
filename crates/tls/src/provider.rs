//! The implementation of the algorithms.

/// The algorithms of every TLS connection and signature check.
#[expect(
    deprecated,
    reason = "ring has no post-quantum algorithms; see rustls in Cargo.toml"
)]
pub(crate) fn crypto_provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}
