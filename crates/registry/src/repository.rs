//! Requests to one repository, and the resolution of its tags.

use std::io::Read as _;
use std::sync::{Mutex, MutexGuard, PoisonError};

use oast_daemon::secret::Secret;
use oast_http::{BlockingHttpClient, BlockingHttpResponse, HttpRequest, Method, StatusCode};
use url::Url;

use crate::blob_cache::BlobCache;
use crate::digest;
use crate::error::RegistryError;
use crate::login::{LoginChallenge, RegistryCredentials};
use crate::manifest::{
    self, ConfigDocument, MANIFEST_TYPES, ManifestDocument, NextDocument, RemoteLayer,
};
use crate::settings::OciSettings;

/// The maximum size of an index, a manifest or a configuration.
const DOCUMENT_BYTES_MAX: usize = 8 << 20;
/// The maximum number of indexes and manifests that lead to an image.
const DEPTH_MAX: usize = 4;
/// How often a request is sent if the connection or the server fails.
pub(crate) const ATTEMPTS: usize = 3;

/// An image for one platform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteImage {
    /// The digest of what the tag names, which is an index if the image has several platforms.
    pub digest: String,
    /// The digest of the platform's manifest.
    pub manifest: String,
    /// Its layers, the lowest first.
    pub layers: Vec<RemoteLayer>,
    /// How its container starts.
    pub settings: OciSettings,
}

/// A repository at a registry, with the login for it.
#[derive(Debug)]
pub struct RemoteRepository {
    origin: Url,
    name: String,
    credentials: Option<RegistryCredentials>,
    /// The answer to the registry's last challenge.
    authorization: Mutex<Option<Secret<String>>>,
    http: BlockingHttpClient,
    pub(crate) cache: BlobCache,
}

impl RemoteRepository {
    /// The repository `name` at `origin`, such as `library/node` at `https://hub.example.com`.
    /// The client must follow redirects.
    pub fn new(
        origin: Url,
        name: String,
        credentials: Option<RegistryCredentials>,
        http: BlockingHttpClient,
        cache: BlobCache,
    ) -> RemoteRepository {
        RemoteRepository {
            origin,
            name,
            credentials,
            authorization: Mutex::default(),
            http,
            cache,
        }
    }

    /// Finds the image that a tag or digest names for Linux on `architecture`.
    ///
    /// The registry is always asked, so this also proves that the login may read the image. If its
    /// documents are cached, that takes only a HEAD request, which rate limits do not count.
    ///
    /// # Errors
    /// See [`RegistryError`].
    pub fn resolve(&self, version: &str, architecture: &str) -> Result<RemoteImage, RegistryError> {
        let mut bytes = self.top_document(version)?;
        let top = digest::sha256_of(&bytes);
        for _ in 0..DEPTH_MAX {
            let document: ManifestDocument = manifest::parse_json("manifest", &bytes)?;
            match document.next(architecture)? {
                NextDocument::Manifest(inner) => bytes = self.document("manifests", inner)?,
                NextDocument::Config(config) => {
                    let config = self.document("blobs", config)?;
                    let config: ConfigDocument = manifest::parse_json("configuration", &config)?;
                    return Ok(RemoteImage {
                        digest: top,
                        manifest: digest::sha256_of(&bytes),
                        layers: document.layers(&config, architecture)?,
                        settings: config.config,
                    });
                }
            }
        }
        Err(RegistryError::invalid("its indexes are nested too deeply"))
    }

    /// The index or manifest that a tag or digest names now.
    fn top_document(&self, version: &str) -> Result<Vec<u8>, RegistryError> {
        let is_digest = version.contains(':');
        let head = self.send(self.request(Method::HEAD, "manifests", version)?)?;
        let header_digest = head.headers().get("docker-content-digest");
        let header_digest = header_digest.and_then(|value| value.to_str().ok());
        let expected_digest = if is_digest {
            Some(version)
        } else {
            header_digest
        };
        if head.status() == StatusCode::OK
            && let Some(bytes) = expected_digest.and_then(|digest| self.cached_document(digest))
        {
            return Ok(bytes);
        }
        // This also fetches the explanation of an error, which a response to HEAD cannot have.
        self.fetch_document("manifests", version, is_digest.then_some(version))
    }

    fn document(&self, kind: &str, digest: &str) -> Result<Vec<u8>, RegistryError> {
        digest::hex_digits(digest)?;
        match self.cached_document(digest) {
            Some(bytes) => Ok(bytes),
            None => self.fetch_document(kind, digest, Some(digest)),
        }
    }

    fn cached_document(&self, digest: &str) -> Option<Vec<u8>> {
        let slot = self.cache.slot(&self.document_scope(), digest).ok()?;
        let mut bytes = Vec::new();
        slot.open()?.read_to_end(&mut bytes).ok()?;
        Some(bytes)
    }

    fn fetch_document(
        &self,
        kind: &str,
        version: &str,
        expected: Option<&str>,
    ) -> Result<Vec<u8>, RegistryError> {
        let response = self.send(self.request(Method::GET, kind, version)?)?;
        if response.status() != StatusCode::OK {
            return Err(RegistryError::of_response(response));
        }
        let bytes = response.into_bytes(DOCUMENT_BYTES_MAX)?;
        let actual_digest = digest::sha256_of(&bytes);
        if let Some(expected) = expected {
            digest::verify(expected, actual_digest.clone())?;
        }
        let slot = self.cache.slot(&self.document_scope(), &actual_digest)?;
        slot.store(&bytes)?;
        Ok(bytes.to_vec())
    }

    /// Documents are used without asking for each, so they stay within their repository.
    fn document_scope(&self) -> String {
        format!("{} {}", self.origin, self.name)
    }

    /// The repositories of a registry share layers. Each use is checked with the registry.
    pub(crate) fn layer_scope(&self) -> &str {
        self.origin.as_str()
    }

    /// A request for one of the repository's `manifests` or `blobs`.
    pub(crate) fn request(
        &self,
        method: Method,
        kind: &str,
        name: &str,
    ) -> Result<HttpRequest, RegistryError> {
        let mut url = self.origin.clone();
        url.set_path(&format!("/v2/{}/{kind}/{name}", self.name));
        let request = HttpRequest::new(method, url);
        Ok(match kind {
            "manifests" => request.header("accept", MANIFEST_TYPES)?,
            _ => request,
        })
    }

    /// Sends a request, and logs in if the registry asks for it, as it does when a token expires.
    /// An error status is not an error.
    pub(crate) fn send(
        &self,
        mut request: HttpRequest,
    ) -> Result<BlockingHttpResponse, RegistryError> {
        if let Some(authorization) = &*self.authorization() {
            request.authorize(authorization.expose());
        }
        let response = self.send_with_retries(&request)?;
        let is_challenge = response.status() == StatusCode::UNAUTHORIZED;
        let challenge = LoginChallenge::find(response.headers()).filter(|_| is_challenge);
        let Some(challenge) = challenge else {
            return Ok(response);
        };
        // Only the registry itself may say where the password goes. One that a vanity host redirects
        // to gets an anonymous token.
        if let Some(url) = response.foreign_url() {
            let Some(name) = repository_in(url.path()) else {
                return Ok(response);
            };
            let Some(answer) = challenge.answer(&self.http, url, name, None)? else {
                return Ok(response);
            };
            request.url = url.clone();
            request.authorize(answer.expose());
            return self.send_with_retries(&request);
        }
        let credentials = self.credentials.as_ref();
        let answer = challenge.answer(&self.http, &self.origin, &self.name, credentials)?;
        let Some(answer) = answer else {
            return Ok(response);
        };
        request.authorize(answer.expose());
        *self.authorization() = Some(answer);
        self.send_with_retries(&request)
    }

    fn send_with_retries(
        &self,
        request: &HttpRequest,
    ) -> Result<BlockingHttpResponse, RegistryError> {
        for _ in 1..ATTEMPTS {
            match self.http.send(request) {
                Ok(response) if response.status().is_server_error() => {}
                // The server may have closed a pooled connection.
                Err(oast_http::HttpError::Broken { .. }) => {}
                outcome => return Ok(outcome?),
            }
        }
        Ok(self.http.send(request)?)
    }

    fn authorization(&self) -> MutexGuard<'_, Option<Secret<String>>> {
        // Nothing under this lock panics.
        let guard = self.authorization.lock();
        guard.unwrap_or_else(PoisonError::into_inner)
    }
}

/// `NAME` in `/v2/NAME/manifests/TAG` or `/v2/NAME/blobs/DIGEST`.
fn repository_in(path: &str) -> Option<&str> {
    let (rest, _) = path.strip_prefix("/v2/")?.rsplit_once('/')?;
    rest.strip_suffix("/manifests")
        .or_else(|| rest.strip_suffix("/blobs"))
}
