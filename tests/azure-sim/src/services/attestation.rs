//! The test authority that signs attested documents.
//!
//! Its chain has the shape of Azure's: a root, a bridge, an issuing CA and a signer. A document
//! encloses only the signer's certificate, and each certificate names the address of its issuer's.
//! The keys are ECDSA, because ring cannot generate the RSA keys that Azure uses.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, CustomExtension, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyPair, SerialNumber, SigningKey as _,
};
use serde_json::{Value, json};

use crate::wire::http::{Content, Reply};

/// The path below which the intermediates are published.
pub(crate) const PREFIX: &str = "/pki/";

const ISSUING_CA: &str = "azure-sim issuing CA";
const SERIAL: u8 = 7;

const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
const INTEGER: u8 = 0x02;
const OCTETS: u8 = 0x04;
const UTF8: u8 = 0x0c;
const FIRST_FIELD: u8 = 0xa0;
const URI: u8 = 0x86;

// Object identifiers, with tag and length.
const SIGNED_DATA: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x07\x02";
const DATA: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x07\x01";
const SHA256: &[u8] = b"\x06\x09\x60\x86\x48\x01\x65\x03\x04\x02\x01";
const ECDSA_SHA256: &[u8] = b"\x06\x08\x2a\x86\x48\xce\x3d\x04\x03\x02";
const COMMON_NAME: &[u8] = b"\x06\x03\x55\x04\x03";
const CA_ISSUERS: &[u8] = b"\x06\x08\x2b\x06\x01\x05\x05\x07\x30\x02";
const AUTHORITY_ACCESS: &[u64] = &[1, 3, 6, 1, 5, 5, 7, 1, 1];

/// The certificates, and the signer's key.
#[derive(Debug)]
pub(crate) struct DocumentAuthority {
    root: Vec<u8>,
    bridge: Vec<u8>,
    issuing: Vec<u8>,
    signer: Vec<u8>,
    key: KeyPair,
}

impl DocumentAuthority {
    /// Generates a chain whose intermediates are published at `base`, for the host name `signer`.
    pub(crate) fn new(base: &str, signer: &str) -> Result<DocumentAuthority, rcgen::Error> {
        let issued_by = |file: &str| {
            let url = format!("{base}{PREFIX}{file}");
            let entry = der(SEQUENCE, &[CA_ISSUERS, &der(URI, &[url.as_bytes()])]);
            CustomExtension::from_oid_content(AUTHORITY_ACCESS, der(SEQUENCE, &[&entry]))
        };
        let authority = |name: &str| {
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.distinguished_name.push(DnType::CommonName, name);
            params
        };
        let root = CertifiedIssuer::self_signed(authority("azure-sim root"), new_key()?)?;
        let bridge = authority("azure-sim bridge");
        let bridge = CertifiedIssuer::signed_by(bridge, new_key()?, &root)?;
        let mut issuing = authority(ISSUING_CA);
        issuing.custom_extensions.push(issued_by("bridge.crt"));
        let issuing = CertifiedIssuer::signed_by(issuing, new_key()?, &bridge)?;
        let mut own = CertificateParams::new([signer.to_owned()])?;
        own.serial_number = Some(SerialNumber::from_slice(&[SERIAL]));
        own.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        own.custom_extensions.push(issued_by("issuing.crt"));
        let key = new_key()?;
        Ok(DocumentAuthority {
            signer: own.signed_by(&key, &issuing)?.der().to_vec(),
            root: root.der().to_vec(),
            bridge: bridge.der().to_vec(),
            issuing: issuing.der().to_vec(),
            key,
        })
    }

    /// `root` and `intermediates`, in PEM.
    pub(crate) fn certificates(&self) -> Value {
        let intermediates = [pem(&self.issuing), pem(&self.bridge)].concat();
        json!({"root": pem(&self.root), "intermediates": intermediates})
    }

    /// The response to a download below [`PREFIX`].
    pub(crate) fn download(&self, path: &str) -> Reply {
        let certificate = match path.strip_prefix(PREFIX) {
            Some("issuing.crt") => &self.issuing,
            Some("bridge.crt") => &self.bridge,
            _ => return Reply::empty(404),
        };
        Reply {
            content: Content::Bytes(Bytes::copy_from_slice(certificate)),
            ..Reply::empty(200)
        }
    }

    /// A PKCS #7 message with this content and without signed attributes, in base64.
    pub(crate) fn sign(&self, content: &[u8]) -> String {
        let signature = self.key.sign(content).expect("a generated key signs");
        let one = der(INTEGER, &[&[1]]);
        let digest = der(SEQUENCE, &[SHA256]);
        let name = der(
            SEQUENCE,
            &[COMMON_NAME, &der(UTF8, &[ISSUING_CA.as_bytes()])],
        );
        let name = der(SEQUENCE, &[&der(SET, &[&name])]);
        let signer = der(SEQUENCE, &[&name, &der(INTEGER, &[&[SERIAL]])]);
        let algorithm = der(SEQUENCE, &[ECDSA_SHA256]);
        let signature = der(OCTETS, &[&signature]);
        let signer = der(SEQUENCE, &[&one, &signer, &digest, &algorithm, &signature]);
        let content = der(FIRST_FIELD, &[&der(OCTETS, &[content])]);
        let body = der(
            SEQUENCE,
            &[
                &one,
                &der(SET, &[&digest]),
                &der(SEQUENCE, &[DATA, &content]),
                &der(FIRST_FIELD, &[&self.signer]),
                &der(SET, &[&signer]),
            ],
        );
        STANDARD.encode(der(SEQUENCE, &[SIGNED_DATA, &der(FIRST_FIELD, &[&body])]))
    }
}

/// Encodes one value whose contents are these parts.
fn der(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let contents = parts.concat();
    let length = u16::try_from(contents.len()).expect("documents are small");
    let mut encoded = match length.to_be_bytes() {
        [0, low @ ..0x80] => vec![tag, low],
        [0, low] => vec![tag, 0x81, low],
        [high, low] => vec![tag, 0x82, high, low],
    };
    encoded.extend(contents);
    encoded
}

/// Encodes a certificate as PEM, with 64 characters per line.
pub(crate) fn pem(der: &[u8]) -> String {
    let text = STANDARD.encode(der);
    let mut out = String::from("-----BEGIN CERTIFICATE-----\n");
    for line in text.as_bytes().chunks(64) {
        out.push_str(&String::from_utf8_lossy(line));
        out.push('\n');
    }
    out.push_str("-----END CERTIFICATE-----\n");
    out
}

fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}
