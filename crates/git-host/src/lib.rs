//! The APIs and webhooks of GitHub, Azure DevOps, GitLab, Bitbucket Cloud and Gitea.
//!
//! ```text
//! GitHostConnector -> GitHostClient: one repository, with one login
//! (connections, App     operations: what callers ask for
//!  tokens, pauses)      hosts/*:    each host's requests
//! verify_webhook, read_webhook:     what a delivery proves and means
//! ```
//!
//! Callers pass plain text, which is shortened and escaped for each host. Every operation can be
//! repeated, and none retries: a [`GitHostError`] says whether and when that makes sense. See
//! `docs/design/integrations.md#git-hosts`.

mod client;
mod error;
mod hosts;
mod operations;
mod product;
mod report;
pub mod testing;
#[cfg(test)]
mod tests;
mod text;
mod webhook;

pub use client::{GitHostClient, GitHostConnector, HostLogin, HostProject};
pub use error::{GitHostError, HostFailure};
pub use product::{HostApi, HostPermission, host_api};
pub use report::{
    CheckAnnotation, CheckReport, CommitState, CommitStatus, DeploymentReport, DeploymentState,
    OpenPullRequest, WebhookTarget,
};
pub use webhook::{
    BranchPush, WebhookMeaning, app_delivery_repository, app_webhook_secret, read_webhook,
    verify_webhook,
};
