//! The tokens of quickstart's farm: its own, the user's, and that of the sign-in link.

use std::time::Duration;

use anyhow::{Context, bail};
use oast_client::client::FarmClient;
use oast_daemon::clock::{Clock, SystemClock, with_timeout};
use oast_daemon::random;
use oast_daemon::secret::Secret;
use oast_model::digest::Digest;
use oast_proto::fault::stable_reason;
use oast_proto::v1::{CreateTokenRequest, InitFarmRequest, RecoverAdminRequest, WhoAmIRequest};

use super::layout::QuickstartLayout;
use super::{LOOK, START_DEADLINE};

/// How long the sign-in link works: as long as a session.
const LINK_LIFETIME_MS: u64 = 12 * 3600 * 1000;

/// Waits for the farm, names it unless it has a name, and connects with quickstart's own token.
pub(super) async fn init_farm(layout: &QuickstartLayout) -> anyhow::Result<FarmClient> {
    let admin = layout.token("admin")?;
    let client = FarmClient::new(&layout.members(), Some(&admin))?;
    let request = InitFarmRequest {
        name: "quickstart".into(),
        bootstrap: layout.token("peer")?.expose().clone(),
        admin_hash: token_hash(&admin),
        worker_hash: token_hash(&layout.token("worker")?),
    };
    let clock = SystemClock;
    let end = clock.monotonic() + START_DEADLINE;
    loop {
        let mut operator = client.member().operator();
        let call = operator.init_farm(request.clone());
        let error = match with_timeout(&clock, Duration::from_secs(2), call).await {
            Ok(Ok(_)) => return Ok(client),
            Ok(Err(status)) if oast_client::client::is_retryable(&status) => status.to_string(),
            // It has a name, but no longer knows the token.
            Ok(Err(status)) if stable_reason(&status).as_deref() == Some("WRONG_STATE") => {
                return replace_own_token(layout, &client).await;
            }
            Ok(Err(status)) => return Err(status).context("cannot initialize the farm"),
            Err(late) => late.to_string(),
        };
        if clock.monotonic() > end {
            bail!("the farm did not start within {START_DEADLINE:?}: {error}");
        }
        client.fail_over();
        clock.sleep(LOOK).await;
    }
}

/// Replaces quickstart's own token after the user has revoked it, and connects with the new one.
async fn replace_own_token(
    layout: &QuickstartLayout,
    client: &FarmClient,
) -> anyhow::Result<FarmClient> {
    let token = random::access_token();
    let request = RecoverAdminRequest {
        bootstrap: layout.token("peer")?.expose().clone(),
        name: token_name("quickstart"),
        hash: token_hash(&token),
    };
    let recovered = client.member().operator().recover_admin(request).await;
    recovered.context("cannot replace quickstart's revoked token")?;
    layout.save_token("admin", token.expose())?;
    Ok(FarmClient::new(client.addresses(), Some(&token))?)
}

/// Has the farm issue the token for the user's later commands, unless it knows the saved one.
pub(super) async fn user_token(
    layout: &QuickstartLayout,
    client: &FarmClient,
) -> anyhow::Result<()> {
    let saved_token = layout.token("you")?;
    let user_client = FarmClient::new(client.addresses(), Some(&saved_token))?;
    let who_am_i_result = user_client
        .call(|member| async move { member.operator().who_am_i(WhoAmIRequest {}).await })
        .await;
    if who_am_i_result.is_ok() {
        return Ok(());
    }
    let token = create_admin_token(client, "you", 0).await?;
    layout.save_token("you", token.expose())
}

/// Creates the short-lived token of the sign-in link, which stays in the terminal's history.
pub(super) async fn create_browser_token(client: &FarmClient) -> anyhow::Result<Secret<String>> {
    create_admin_token(client, "browser", LINK_LIFETIME_MS).await
}

/// Creates a token whose name starts with `prefix`. It does not expire if `ttl_ms` is 0.
async fn create_admin_token(
    client: &FarmClient,
    prefix: &str,
    ttl_ms: u64,
) -> anyhow::Result<Secret<String>> {
    let request = CreateTokenRequest {
        request_id: random::request_id(),
        name: token_name(prefix),
        role: "admin".into(),
        ttl_ms,
        ..CreateTokenRequest::default()
    };
    let created = client
        .call(|member| {
            let request = request.clone();
            async move { member.operator().create_token(request).await }
        })
        .await
        .context("cannot create a token")?;
    Ok(Secret::new(created.token))
}

fn token_name(prefix: &str) -> String {
    format!("{prefix}-{:06x}", random::number() & 0xff_ffff)
}

fn token_hash(token: &Secret<String>) -> String {
    Digest::of(token.expose().as_bytes()).to_string()
}
