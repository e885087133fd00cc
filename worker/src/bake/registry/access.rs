//! Talks to registries on behalf of one attempt.
//!
//! A pipeline chooses the host, and a registry chooses its token service and its redirects. All
//! requests therefore pass the filter that a step's own requests pass. The operator's entry for a
//! registry exempts that server alone.

use std::net::TcpListener;
use std::time::Duration;

use camino::Utf8Path;
use oast_daemon::secret::Secret;
use oast_daemon::task::TaskRegistry;
use oast_daemon::telemetry::error_chain;
use oast_http::{BlockingHttpClient, HttpOptions, ProxyServer, ProxySettings, TrustStore};
use oast_model::pipeline::{BakeSpec, ImageReference, RegistryImage, RegistryLogin};
use oast_registry::{
    BlobCache, PulledLayer, RegistryCredentials, RegistryError, RemoteImage, RemoteRepository,
};
use oast_sandbox::proxy::{EgressHandle, EgressProxy};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::route::{self, LoginSource, RegistryRoute};
use super::{ResolvedImage, describe_image};
use crate::bake::cloud::CloudBaker;
use crate::bake::steps::authorities::StepAuthorities;
use crate::config::{BakeConfig, RegistryConfig};
use crate::runner::{AttemptError, TaskAttempt};

/// How long a request waits for a rate limit to end.
const RATE_LIMIT_WAIT: Duration = Duration::from_secs(60);
/// The proxy needs up to 20 s each to resolve a name and to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(45);

/// What pulling the images of one recipe needs.
pub(crate) struct RegistryAccess<'a> {
    pub attempt: &'a TaskAttempt,
    pub bake: &'a BakeSpec,
    pub config: &'a BakeConfig,
    pub blob_folder: &'a Utf8Path,
    pub proxy: &'a EgressProxy,
    pub authorities: &'a StepAuthorities,
    pub cloud: Option<&'a dyn CloudBaker>,
    pub tasks: &'a TaskRegistry,
}

/// An image at one of its servers.
struct PullTarget<'a> {
    image: &'a RegistryImage,
    reference: &'a ImageReference,
    config: Option<&'a RegistryConfig>,
    route: RegistryRoute,
}

impl RegistryAccess<'_> {
    /// The image that a tag or digest names.
    pub(super) async fn resolve(
        &self,
        image: &RegistryImage,
        reference: &ImageReference,
        version: String,
    ) -> Result<RemoteImage, AttemptError> {
        let arch = self.bake.arch.as_str();
        let work = move |repository: &RemoteRepository| repository.resolve(&version, arch);
        self.at_first_server(image, reference, work).await
    }

    /// The layers of a resolved image, the lowest first.
    pub(crate) async fn pull(
        &self,
        image: &RegistryImage,
        resolved: &ResolvedImage,
    ) -> Result<Vec<PulledLayer>, AttemptError> {
        let remote = resolved.remote.clone();
        let work = move |repository: &RemoteRepository| repository.layers(&remote);
        self.at_first_server(image, &resolved.reference, work).await
    }

    /// Runs `work` at each of an image's servers until it succeeds.
    async fn at_first_server<T: Send + 'static>(
        &self,
        image: &RegistryImage,
        reference: &ImageReference,
        work: impl Fn(&RemoteRepository) -> Result<T, RegistryError> + Clone + Send + Sync + 'static,
    ) -> Result<T, AttemptError> {
        let mut configs = self.config.registries.iter();
        let config = configs.find(|config| config.host == reference.host);
        let routes = route::registry_routes(reference, config).map_err(|err| {
            AttemptError::failed(format!(
                "the image {} has an invalid host: {err}",
                describe_image(image)
            ))
        })?;
        let mut outcome = Err(AttemptError::errored(
            "the image does not specify a registry",
        ));
        for route in routes {
            let target = PullTarget {
                image,
                reference,
                config,
                route,
            };
            outcome = self.at_server(&target, work.clone()).await;
            let Err(error) = &outcome else { break };
            if target.route.is_mirror && config.is_some_and(|config| config.fallback) {
                warn!(
                    ?error,
                    "A registry's mirror failed; falling back to the registry."
                );
            }
        }
        outcome
    }

    async fn at_server<T: Send + 'static>(
        &self,
        target: &PullTarget<'_>,
        work: impl FnOnce(&RemoteRepository) -> Result<T, RegistryError> + Send + 'static,
    ) -> Result<T, AttemptError> {
        let (login, credentials) = self.login(target).await?;
        let (egress, proxy) = self.open_filter(target).map_err(|err| {
            AttemptError::errored(format!("cannot open the proxy for registries: {err}"))
        })?;
        let trust = TrustStore::default().with_authorities(self.authorities.to_pem().as_bytes());
        let trust = trust.map_err(|err| {
            AttemptError::errored(format!("bake.authorities: {}", error_chain(&err)))
        })?;
        let options = HttpOptions {
            proxies: ProxySettings::always(proxy),
            trust,
            connect_timeout: CONNECT_TIMEOUT,
            follow_redirects: true,
            retry_after_budget: RATE_LIMIT_WAIT,
            deferred_delays: self.attempt.deferred_delays.clone(),
            ..HttpOptions::default()
        };
        // Blocking work notices when this future is dropped.
        let cancel = CancellationToken::new();
        let _guard = cancel.clone().drop_guard();
        let repository = RemoteRepository::new(
            target.route.origin.clone(),
            target.route.repository.clone(),
            credentials,
            BlockingHttpClient::new(options, cancel),
            BlobCache::new(self.blob_folder, self.config.registry_cache.bytes()),
        );
        let outcome = self.tasks.blocking("pull-image", move || work(&repository));
        outcome
            .await?
            .map_err(|error| target.explain(&error, &login, &egress))
    }

    /// Starts a proxy that applies the worker's address policy.
    fn open_filter(&self, target: &PullTarget<'_>) -> std::io::Result<(EgressHandle, ProxyServer)> {
        let origin = &target.route.origin;
        let (host, port) = (origin.host_str(), origin.port_or_known_default());
        let exempt = host.zip(port).filter(|_| target.config.is_some());
        let exempt = exempt.and_then(|(host, port)| format!("{host}:{port}").parse().ok());
        let listener = TcpListener::bind(("127.0.0.1", 0))?;
        let proxy = ProxyServer::parse(&listener.local_addr()?.to_string());
        let egress = self
            .proxy
            .allowing(Vec::from_iter(exempt))
            .serve(listener)?;
        Ok((egress, proxy.map_err(std::io::Error::other)?))
    }

    /// The pipeline's login for a registry, or else the worker's. A mirror belongs to the operator,
    /// so the worker's login comes first there, and the pipeline's needs the operator's consent.
    async fn login(
        &self,
        target: &PullTarget<'_>,
    ) -> Result<(LoginSource<'_>, Option<RegistryCredentials>), AttemptError> {
        let own = self.bake.registries.get(&target.reference.host);
        if (own.is_none() || target.route.is_mirror)
            && let Some(credentials) = self.worker_login(target).await?
        {
            return Ok((LoginSource::Worker, Some(credentials)));
        }
        let is_forwarded = target.config.is_some_and(|config| config.forward_logins);
        if own.is_some() && target.route.is_mirror && !is_forwarded {
            return Ok((LoginSource::Withheld, None));
        }
        let Some(login) = own else {
            return Ok((LoginSource::Anonymous, None));
        };
        let credentials = self
            .secret_login(login)
            .map_err(|why| AttemptError::failed(format!("{}: {why}", target.cannot_pull())))?;
        Ok((LoginSource::Secret(&login.secret), Some(credentials)))
    }

    async fn worker_login(
        &self,
        target: &PullTarget<'_>,
    ) -> Result<Option<RegistryCredentials>, AttemptError> {
        let config = target.config.filter(|config| {
            let mut former = self.attempt.former_teams.iter();
            let is_lent = config.lends_login_to(&self.attempt.team)
                || former.any(|team| config.lends_login_to(team.as_str()));
            is_lent && config.mirror.is_some() == target.route.is_mirror
        });
        match (config, self.cloud) {
            (Some(config), Some(cloud)) if config.azure_identity => {
                cloud.registry_login(&target.route.origin).await.map(Some)
            }
            (Some(config), _) => {
                let path = config.credentials_file.as_deref();
                path.map(read_login).transpose()
            }
            (None, _) => Ok(None),
        }
    }

    fn secret_login(&self, login: &RegistryLogin) -> Result<RegistryCredentials, String> {
        let name = &login.secret;
        let value = self.attempt.secrets.0.get(name.as_str()).ok_or_else(|| {
            if let Some(advice) = self.attempt.pull_request_secret_advice(name.as_str()) {
                return format!("its login needs the secret {name}: {advice}");
            }
            format!(
                "its login needs the secret {name}, which team {} does not have or this run is \
                 not allowed to use; set it with `oast secret set {name}`",
                self.attempt.team
            )
        })?;
        RegistryCredentials::parse(login.user.as_deref(), value).ok_or_else(|| {
            format!("the secret {name} must contain USER:PASSWORD, or only the password if `user` is also set")
        })
    }
}

fn read_login(path: &Utf8Path) -> Result<RegistryCredentials, AttemptError> {
    let problem = |why: String| {
        AttemptError::errored(format!("bake.registries: the worker's file {path} {why}"))
    };
    let text = std::fs::read_to_string(path).map(Secret::new);
    let text = text.map_err(|err| problem(format!("cannot be read: {err}")))?;
    RegistryCredentials::parse(None, text.expose())
        .ok_or_else(|| problem("must contain USER:PASSWORD".to_owned()))
}

impl PullTarget<'_> {
    /// The start of every message about this pull.
    fn cannot_pull(&self) -> String {
        let image = describe_image(self.image);
        match self.route.is_mirror {
            true => format!(
                "cannot pull {image} from the mirror {}",
                self.route.origin.authority()
            ),
            false => format!("cannot pull {image}"),
        }
    }

    fn explain(
        &self,
        error: &RegistryError,
        login: &LoginSource<'_>,
        egress: &EgressHandle,
    ) -> AttemptError {
        let start = self.cannot_pull();
        if let Some(refused) = egress.refusals().into_iter().next() {
            return AttemptError::failed(format!(
                "{start}: {} is {}, which pipelines are not allowed to reach; the operator can \
                 list the registry in [[bake.registries]], or allow the address with \
                 bake.proxy_allow",
                refused.destination, refused.why
            ));
        }
        let text = match route::error_advice(error, self.reference, login).as_str() {
            "" => format!("{start}: {}", error_chain(error)),
            advice => format!("{start}: {}; {advice}", error_chain(error)),
        };
        match error {
            RegistryError::Cache { .. } => AttemptError::errored(text),
            RegistryError::RateLimited { .. } => AttemptError::unavailable(text),
            _ if error.is_transient() => AttemptError::unavailable(text),
            _ => AttemptError::failed(text),
        }
    }
}
