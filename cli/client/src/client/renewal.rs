//! Replaces a CI job's token before it expires.

use std::sync::{Arc, PoisonError, RwLock};

use oast_daemon::secret::Secret;
use oast_proto::v1;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::{Code, Status};

use super::FarmClient;
use crate::connection::ClientError;

/// The source of a job's further tokens.
pub trait TokenRenewer: Send {
    /// Whether the current token should be replaced now.
    fn is_due(&self) -> bool;
    /// A proof of the job's identity. Blocks.
    fn id_token(&self) -> anyhow::Result<Secret<String>>;
    /// Records the next token, also for later commands.
    fn record(&mut self, signed_in: &v1::SignedIn) -> anyhow::Result<()>;
    /// Tells the user why a renewal failed.
    fn warn(&self, why: &str);
}

/// The `authorization` header, which all clones of a client share.
#[derive(Clone, Default)]
pub(super) struct BearerHeader(Arc<RwLock<Option<MetadataValue<Ascii>>>>);

impl BearerHeader {
    pub(super) fn get(&self) -> Option<MetadataValue<Ascii>> {
        self.0
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    pub(super) fn set(&self, token: &str) -> Result<(), ClientError> {
        let value = format!("Bearer {token}").parse::<MetadataValue<Ascii>>();
        let mut value = value.map_err(|_| ClientError::Token)?;
        value.set_sensitive(true);
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = Some(value);
        Ok(())
    }
}

impl FarmClient {
    /// Renews the token from this source.
    #[must_use]
    pub fn with_renewer(mut self, renewer: Box<dyn TokenRenewer>) -> FarmClient {
        self.renewer = Some(Arc::new(tokio::sync::Mutex::new(renewer)));
        self
    }

    /// The same client with the token that it has now.
    #[must_use]
    pub fn without_renewal(mut self) -> FarmClient {
        self.renewer = None;
        self
    }

    /// Whether the farm refused a token that this client can replace. A stream that ends so may be
    /// opened again; if the token was revoked, that fails.
    pub fn outlives(&self, status: &Status) -> bool {
        self.renewer.is_some() && status.code() == Code::Unauthenticated
    }

    /// Exchanges the identity of a job for a token.
    pub async fn exchange(&self, id_token: &Secret<String>) -> Result<v1::SignedIn, Status> {
        let call = |member: super::MemberClient| {
            let request = v1::ExchangeTokenRequest {
                id_token: id_token.expose().clone(),
            };
            async move { member.sign_in().exchange_token(request).await }
        };
        Ok(self.call_with_retries(call, false).await?.0)
    }

    /// Replaces the token if it expires soon. A failure is a warning, because the old token may still
    /// work and the next call tries again.
    pub async fn renew_if_due(&self) {
        let Some(renewer) = &self.renewer else {
            return;
        };
        // Concurrent calls wait here for one renewal.
        let mut renewer = renewer.lock().await;
        if !renewer.is_due() {
            return;
        }
        if let Err(err) = self.renew(&mut renewer).await {
            let why = match err.downcast_ref::<Status>() {
                Some(status) => status.message().to_owned(),
                None => format!("{err:#}"),
            };
            renewer.warn(&why);
        }
    }

    async fn renew(&self, renewer: &mut Box<dyn TokenRenewer>) -> anyhow::Result<()> {
        let id_token = renewer.id_token()?;
        let signed_in = self.exchange(&id_token).await?;
        self.member().bearer.token.set(&signed_in.token)?;
        renewer.record(&signed_in)
    }
}
