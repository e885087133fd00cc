//! TLS 1.3 with raw Ed25519 public keys (RFC 7250) on both ends.
//!
//! The handshake shows only that each end holds its key. Trust comes afterwards: the daemon checks
//! that the ticket names the worker's key, and the worker checks the instance's proof.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::ring::sign::any_eddsa_type;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{AlwaysResolvesServerRawPublicKeys, NoServerSessionStorage};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, CommonState, ConnectionCommon, DigitallySignedStruct,
    DistinguishedName, ServerConfig, SignatureScheme,
};

use crate::keys::{GuestKeyPair, GuestPublicKey};

/// The DER that precedes an Ed25519 key in a SubjectPublicKeyInfo (RFC 8410, section 4).
const KEY_HEADER: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";

/// The configuration of a worker that holds `key`.
pub fn client_config(key: &GuestKeyPair) -> Arc<ClientConfig> {
    let key = AlwaysResolvesClientRawPublicKeys::new(certified_key(key));
    let mut config = ClientConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_protocol_versions(&[&TLS13])
        .expect("ring supports TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(RawKeyVerifier))
        .with_client_cert_resolver(Arc::new(key));
    config.resumption = Resumption::disabled();
    config.enable_sni = false;
    Arc::new(config)
}

/// The configuration of a daemon that holds `key`.
pub fn server_config(key: &GuestKeyPair) -> Arc<ServerConfig> {
    let key = AlwaysResolvesServerRawPublicKeys::new(certified_key(key));
    let mut config = ServerConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_protocol_versions(&[&TLS13])
        .expect("ring supports TLS 1.3")
        .with_client_cert_verifier(Arc::new(RawKeyVerifier))
        .with_cert_resolver(Arc::new(key));
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

/// The name to connect with. It is neither sent nor checked.
pub fn server_name() -> ServerName<'static> {
    ServerName::try_from("oast-guest").expect("it is a valid name")
}

/// The key of the other end, once the handshake is complete.
pub fn peer_key(connection: &CommonState) -> Option<GuestPublicKey> {
    raw_key(connection.peer_certificates()?.first()?).ok()
}

/// A value that only the two ends of this session know (RFC 8446, section 7.5).
pub fn session_secret<D>(connection: &ConnectionCommon<D>) -> Result<[u8; 32], rustls::Error> {
    connection.export_keying_material([0; 32], b"EXPERIMENTAL oast guest proof", None)
}

fn certified_key(key: &GuestKeyPair) -> Arc<CertifiedKey> {
    let private = any_eddsa_type(&PrivatePkcs8KeyDer::from(key.pkcs8()));
    let public = CertificateDer::from([KEY_HEADER, &key.public().0].concat());
    let private = private.expect("the document contains an Ed25519 key");
    Arc::new(CertifiedKey::new(vec![public], private))
}

fn raw_key(der: &[u8]) -> Result<GuestPublicKey, rustls::Error> {
    der.strip_prefix(KEY_HEADER)
        .and_then(GuestPublicKey::from_slice)
        .ok_or_else(|| CertificateError::BadEncoding.into())
}

fn check_signature(
    message: &[u8],
    key: &[u8],
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, rustls::Error> {
    if signed.scheme == SignatureScheme::ED25519
        && raw_key(key)?.signed(message, signed.signature())
    {
        Ok(HandshakeSignatureValid::assertion())
    } else {
        Err(CertificateError::BadSignature.into())
    }
}

/// Accepts any Ed25519 key whose holder signed the handshake.
#[derive(Debug)]
struct RawKeyVerifier;

impl ServerCertVerifier for RawKeyVerifier {
    fn verify_server_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        raw_key(key).map(|_| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        check_signature(message, key, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

impl ClientCertVerifier for RawKeyVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        raw_key(key).map(|_| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        check_signature(message, key, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

/// The algorithms of every TLS connection and signature check.
#[expect(
    deprecated,
    reason = "ring has no post-quantum algorithms; see rustls in Cargo.toml"
)]
fn crypto_provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}
