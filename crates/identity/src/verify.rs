//! Signatures of tokens, verified with the library that the rest of the farm uses for them.

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{Error, ErrorKind};
use jsonwebtoken::signature::{self, Verifier};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind};
use ring::signature as ring;

/// The accepted algorithms. All of them sign with a key that only the provider holds.
pub(crate) const ALGORITHMS: [Algorithm; 8] = [
    Algorithm::RS256,
    Algorithm::RS384,
    Algorithm::RS512,
    Algorithm::PS256,
    Algorithm::PS384,
    Algorithm::PS512,
    Algorithm::ES256,
    Algorithm::ES384,
];

/// The crypto provider that verifies tokens in this process.
static VERIFIES: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(Error::from(ErrorKind::InvalidAlgorithm)),
    verifier_factory: |algorithm, key| match ALGORITHMS.contains(algorithm) {
        true => Ok(Box::new(VerificationKey {
            algorithm: *algorithm,
            key: key.clone(),
        })),
        false => Err(Error::from(ErrorKind::InvalidAlgorithm)),
    },
    key_utils: KeyUtils::new_unimplemented(),
};

/// Installs the crypto provider. Idempotent.
pub(crate) fn install_crypto_provider() {
    // This fails if it is already installed.
    let _ = VERIFIES.install_default();
}

struct VerificationKey {
    algorithm: Algorithm,
    key: DecodingKey,
}

impl Verifier<Vec<u8>> for VerificationKey {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        let rsa = |parameters: &'static ring::RsaParameters| match self.key.kind() {
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                ring::RsaPublicKeyComponents { n, e }.verify(parameters, message, signature)
            }
            DecodingKeyKind::SecretOrDer(_) => Err(::ring::error::Unspecified),
        };
        let curve = |parameters: &'static dyn ring::VerificationAlgorithm| match self.key.kind() {
            DecodingKeyKind::SecretOrDer(point) if self.key.family() == AlgorithmFamily::Ec => {
                ring::UnparsedPublicKey::new(parameters, point).verify(message, signature)
            }
            _ => Err(::ring::error::Unspecified),
        };
        let verified = match self.algorithm {
            Algorithm::RS256 => rsa(&ring::RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => rsa(&ring::RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => rsa(&ring::RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => rsa(&ring::RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => rsa(&ring::RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => rsa(&ring::RSA_PSS_2048_8192_SHA512),
            Algorithm::ES256 => curve(&ring::ECDSA_P256_SHA256_FIXED),
            Algorithm::ES384 => curve(&ring::ECDSA_P384_SHA384_FIXED),
            _ => Err(::ring::error::Unspecified),
        };
        verified.map_err(|_| signature::Error::new())
    }
}

impl JwtVerifier for VerificationKey {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}
