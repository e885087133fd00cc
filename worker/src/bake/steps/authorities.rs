//! Gives steps the worker's additional certificate authorities without storing them in the image.
//!
//! Mounting over the image's bundle would break the package that maintains it. Instead, the bundle
//! is copied into memory with the additions, and variables point each common tool at the copy.

use std::fs;
use std::io;
use std::path::PathBuf;

use base64::Engine as _;
use camino::{Utf8Path, Utf8PathBuf};
use oast_sandbox::{SandboxSpec, SecretFile};

use super::view::LayerView;

/// Where distributions keep their bundle, on this machine and in images.
const BUNDLES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/cert.pem",
];
/// The variables that name a bundle. `SSL_CERT_FILE` covers OpenSSL, Go, Python, Ruby and PHP.
const VARIABLES: [&str; 9] = [
    "AWS_CA_BUNDLE",
    "CARGO_HTTP_CAINFO",
    "COMPOSER_CAFILE",
    "CURL_CA_BUNDLE",
    "GIT_SSL_CAINFO",
    "NODE_EXTRA_CA_CERTS",
    "PIP_CERT",
    "REQUESTS_CA_BUNDLE",
    "SSL_CERT_FILE",
];
const JAVA_OPTIONS: &str = "JAVA_TOOL_OPTIONS";
const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";

/// Why `bake.authorities` cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StepAuthoritiesError {
    /// A file or directory cannot be read.
    #[error("cannot read {path}: {reason}")]
    Read {
        /// The configured path, or a file in it.
        path: Utf8PathBuf,
        /// The system's message.
        reason: io::Error,
    },
    /// A file has no certificate.
    #[error("{0} contains no PEM certificate; convert a DER file with `openssl x509 -inform der`")]
    NoCertificate(Utf8PathBuf),
}

/// The certificates that steps trust in addition to the image's. The default has none.
#[derive(Debug, Default)]
pub struct StepAuthorities {
    /// The configured certificates, in DER.
    added: Vec<Vec<u8>>,
    /// This machine's bundle, for images that have none.
    fallback: String,
}

impl StepAuthorities {
    /// Reads PEM files, and the `.crt` and `.pem` files of directories. Only certificates are kept,
    /// so a private key in such a file never reaches a step.
    ///
    /// # Errors
    /// See [`StepAuthoritiesError`].
    pub fn load(paths: &[Utf8PathBuf]) -> Result<StepAuthorities, StepAuthoritiesError> {
        let mut added = Vec::new();
        for path in paths {
            collect_certificates(path, true, &mut added)?;
        }
        let mut bundles = BUNDLES.iter().filter(|_| !added.is_empty());
        let fallback = bundles.find_map(|path| fs::read_to_string(path).ok());
        Ok(StepAuthorities {
            fallback: fallback.unwrap_or_default(),
            added,
        })
    }

    /// Whether steps get nothing.
    pub fn is_empty(&self) -> bool {
        self.added.is_empty()
    }

    /// The configured certificates in PEM.
    pub(crate) fn to_pem(&self) -> String {
        encode_pem(&self.added)
    }

    /// Adds the files to `folder`, which is in the sandbox's memory, and the variables that the step
    /// has not set itself.
    pub(super) fn provide(&self, spec: &mut SandboxSpec, view: LayerView<'_>, folder: &str) {
        let own = BUNDLES.iter().find_map(|path| {
            let text = view.read(&view.real_path(path).ok()?).ok()?;
            text.contains(BEGIN).then_some(text)
        });
        let mut trusted = decode_pem(own.as_deref().unwrap_or(&self.fallback));
        trusted.extend(self.added.iter().cloned());

        let [bundle, java, apt] = ["authorities.pem", "authorities.jks", "apt.conf"]
            .map(|name| format!("{folder}/{name}"));
        let apt_settings = format!("Acquire::https::CaInfo \"{bundle}\";\n");
        for (path, data) in [
            (&bundle, encode_pem(&trusted).into_bytes()),
            (&java, java_store(&trusted)),
            (&apt, apt_settings.into_bytes()),
        ] {
            spec.secrets.push(SecretFile {
                target: PathBuf::from(path),
                mode: 0o444,
                data,
            });
        }
        let variables = VARIABLES.map(|name| (name, &bundle));
        for (name, path) in variables.into_iter().chain([("APT_CONFIG", &apt)]) {
            let value = spec
                .env
                .entry(name.to_owned())
                .or_insert_with(|| path.clone());
            // Images such as distroless name their own bundle, which the copy includes.
            if BUNDLES.contains(&value.as_str()) {
                value.clone_from(path);
            }
        }
        // Later options win, so the step's own come last.
        let options = spec.env.entry(JAVA_OPTIONS.to_owned()).or_default();
        let all = format!("-Djavax.net.ssl.trustStore={java} {options}");
        all.trim_end().clone_into(options);
    }
}

/// Whether a variable's value names a file of [`StepAuthorities::provide`].
pub(super) fn is_provided(value: &str) -> bool {
    value.contains("/dev/oast/")
}

/// Adds the certificates at `path`. A file that the operator named must have one.
fn collect_certificates(
    path: &Utf8Path,
    is_named: bool,
    all_certificates: &mut Vec<Vec<u8>>,
) -> Result<(), StepAuthoritiesError> {
    let unreadable = |reason| StepAuthoritiesError::Read {
        path: path.to_owned(),
        reason,
    };
    if path.is_dir() {
        let entries = path.read_dir_utf8().map_err(unreadable)?;
        let mut inner: Vec<Utf8PathBuf> =
            entries.flatten().map(|entry| entry.into_path()).collect();
        inner.retain(|path| {
            (path.is_dir() && !path.is_symlink())
                || (path.is_file() && matches!(path.extension(), Some("crt" | "pem")))
        });
        inner.sort();
        return inner
            .iter()
            .try_for_each(|path| collect_certificates(path, false, all_certificates));
    }
    let text = fs::read(path).map_err(unreadable)?;
    let certificates = decode_pem(&String::from_utf8_lossy(&text));
    if certificates.is_empty() && is_named {
        return Err(StepAuthoritiesError::NoCertificate(path.to_owned()));
    }
    all_certificates.extend(certificates);
    Ok(())
}

/// The certificates in a PEM text, in DER.
fn decode_pem(text: &str) -> Vec<Vec<u8>> {
    let blocks = text.split(BEGIN).skip(1);
    let decoded = blocks.filter_map(|block| {
        let digits: String = block.split_once(END)?.0.split_whitespace().collect();
        base64::engine::general_purpose::STANDARD
            .decode(digits)
            .ok()
    });
    decoded.filter(|der| !der.is_empty()).collect()
}

fn encode_pem(certificates: &[Vec<u8>]) -> String {
    let mut text = String::new();
    for der in certificates {
        text.push_str(BEGIN);
        // 48 bytes are one line of 64 characters.
        for line in der.chunks(48) {
            text.push('\n');
            base64::engine::general_purpose::STANDARD.encode_string(line, &mut text);
        }
        text.extend(["\n", END, "\n"]);
    }
    text
}

/// A trust store in Java's JKS format. Its checksum is empty, which Java reads only if it is given a
/// password.
fn java_store(certificates: &[Vec<u8>]) -> Vec<u8> {
    const MAGIC: u32 = 0xfeed_feed;
    const VERSION: u32 = 2;
    const TRUSTED_CERTIFICATE: u32 = 2;
    const CHECKSUM_BYTES: usize = 20;
    let length = |length: usize| u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes();
    let text = |text: &str| [&length(text.len())[2..], text.as_bytes()].concat();
    let mut store = [
        MAGIC.to_be_bytes(),
        VERSION.to_be_bytes(),
        length(certificates.len()),
    ]
    .concat();
    for (number, der) in certificates.iter().enumerate() {
        store.extend(TRUSTED_CERTIFICATE.to_be_bytes());
        store.extend(text(&format!("authority-{number}")));
        // The time at which the entry was created.
        store.extend(0_u64.to_be_bytes());
        store.extend(text("X.509"));
        store.extend(length(der.len()));
        store.extend(der);
    }
    store.extend([0_u8; CHECKSUM_BYTES]);
    store
}

#[cfg(test)]
mod tests {
    use oast_sandbox::SandboxRoot;

    use super::*;

    fn folder_with(files: &[(&str, String)]) -> (tempfile::TempDir, Utf8PathBuf) {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8Path::from_path(folder.path()).unwrap().to_owned();
        for (name, text) in files {
            fs::write(root.join(name), text).unwrap();
        }
        (folder, root)
    }

    #[test]
    fn steps_get_the_certificates_but_no_key_and_keep_their_own_settings() {
        let der = vec![7; 100];
        let key = "-----BEGIN PRIVATE KEY-----\nc2VjcmV0\n-----END PRIVATE KEY-----\n";
        let text = encode_pem(std::slice::from_ref(&der)) + key;
        let (_folder, root) = folder_with(&[("company.crt", text), ("README", String::new())]);
        let authorities = StepAuthorities::load(&[root]).unwrap();
        let mut spec = SandboxSpec::step(SandboxRoot::Dir("/".into()), ["true"]);
        for (name, value) in [
            ("PIP_CERT", "/own.pem"),
            ("SSL_CERT_FILE", BUNDLES[0]),
            (JAVA_OPTIONS, "-Xmx1g"),
        ] {
            spec.env.insert(name.to_owned(), value.to_owned());
        }

        authorities.provide(&mut spec, LayerView(&[]), "/dev/oast");

        let bundle = String::from_utf8(spec.secrets[0].data.clone()).unwrap();
        assert_eq!(decode_pem(&bundle).last(), Some(&der));
        assert!(!bundle.contains("PRIVATE"));
        assert_eq!(spec.env["PIP_CERT"], "/own.pem");
        assert_eq!(spec.env["SSL_CERT_FILE"], "/dev/oast/authorities.pem");
        assert_eq!(
            spec.env[JAVA_OPTIONS],
            "-Djavax.net.ssl.trustStore=/dev/oast/authorities.jks -Xmx1g"
        );
    }

    #[test]
    fn a_missing_file_and_one_without_a_certificate_are_named() {
        let (_folder, root) = folder_with(&[("empty.pem", "text".to_owned())]);
        for (name, cause) in [("empty.pem", "no PEM certificate"), ("gone.pem", "No such")] {
            let err = StepAuthorities::load(&[root.join(name)])
                .unwrap_err()
                .to_string();
            assert!(err.contains(name) && err.contains(cause), "{err}");
        }
    }
}
