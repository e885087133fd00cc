//! `oast login` and `oast logout`: obtain and revoke a token for an external identity.

mod browser;
mod device;
mod loopback;

use anyhow::Context as _;
use browser::BrowserLogin;
use oast_daemon::config::process_env;
use oast_daemon::exit::ProcessExit;
use oast_daemon::secret::Secret;
use oast_oidc::job::{self, JobIdentityChoice};
use oast_oidc::loopback::PORT_MIN;
use oast_proto::v1;
use tonic::Code;

use crate::client::FarmClient;
use crate::context::{ConnectArgs, contexts_file_path, remember_job, remove_contexts_with_token};
use crate::fail::CliError;
use crate::output::{format_duration_ms, now_ms, print_note};
use crate::sanitize::strip_control_sequences;

/// Sign in as a user or as the current CI job
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Sign in as a user through a browser on this machine (the default if one is available)
    #[arg(long)]
    browser: bool,
    /// Loopback port for the browser's redirect; implies --browser [default: a free port]
    #[arg(long, value_parser = clap::value_parser!(u16).range(i64::from(PORT_MIN)..))]
    port: Option<u16>,
    /// Sign in as a user with a code that you enter in any browser
    #[arg(long, conflicts_with_all = ["browser", "port"])]
    device_code: bool,
    /// Sign in as a user, even inside a CI job
    #[arg(long)]
    person: bool,
    /// Audience of the CI job's token; must match `audience` in the farm's `[[workloads]]`
    /// [default: oast]
    #[arg(long, value_name = "NAME", conflicts_with_all = ["browser", "port", "device_code"])]
    audience: Option<String>,
    /// In Azure Pipelines, sign in as this service connection instead of the pipeline
    #[arg(long, value_name = "ID", conflicts_with_all = ["browser", "port", "device_code", "person"])]
    service_connection: Option<String>,
    #[command(flatten)]
    connect: ConnectArgs,
}

impl Args {
    fn wants_browser(&self) -> bool {
        self.browser || self.port.is_some()
    }

    fn wants_user(&self) -> bool {
        self.person || self.device_code || self.wants_browser()
    }
}

/// Revoke and remove the current context's token
#[derive(Debug, clap::Args)]
pub struct OutArgs {
    #[command(flatten)]
    connect: ConnectArgs,
}

/// Signs in and saves the token.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    crate::command::block_on(async {
        let client = args.connect.client()?.without_renewal();
        let choice = JobIdentityChoice {
            audience: args.audience.clone(),
            service_connection: args.service_connection.clone(),
        };
        let job = match args.wants_user() {
            true => None,
            false => job_identity(&choice)?,
        };
        if let Some(audience) = &args.audience
            && !job
                .as_ref()
                .is_some_and(|it| job::has_audience(it, audience))
        {
            print_note(
                "warning: --audience has no effect here: it applies only to GitHub Actions jobs",
            );
        }
        let signed_in = match &job {
            Some(id_token) => client.exchange(id_token).await?,
            None => as_user(&client, args).await?,
        };
        let name = args
            .connect
            .save_token(&Secret::new(signed_in.token.clone()))?;
        if job.is_some() {
            remember_job(choice, &signed_in)?;
        }
        let left = format_duration_ms(signed_in.expires_at_ms.saturating_sub(now_ms()));
        print_note(format!(
            "Signed in as {} for {left}. The token is saved in context {name}.",
            strip_control_sequences(&signed_in.name)
        ));
        for warning in &signed_in.warnings {
            print_note(format!("warning: {}", strip_control_sequences(warning)));
        }
        if process_env("OAST_TOKEN").is_some() {
            print_note("OAST_TOKEN is set and takes precedence; unset it to use the new token.");
        }
        Ok(ProcessExit::Ok)
    })
}

/// The identity of the CI job that this process runs in, or `None` outside a job.
fn job_identity(choice: &JobIdentityChoice) -> anyhow::Result<Option<Secret<String>>> {
    if let Some(token) = job::fetch_job_token(&process_env, choice)? {
        return Ok(Some(token));
    }
    let denied = |message: &str| CliError::new(ProcessExit::Denied, message);
    let error = if process_env("SYSTEM_OIDCREQUESTURI").is_some() {
        denied("SYSTEM_ACCESSTOKEN is not set in this Azure Pipelines step")
            .hint("add `env: { SYSTEM_ACCESSTOKEN: $(System.AccessToken) }` to the step")
    } else if choice.service_connection.is_some() {
        denied("--service-connection works only in an Azure Pipelines job")
            .hint("this option requires SYSTEM_OIDCREQUESTURI, which the pipeline agent sets")
    } else if job::is_ci(&process_env) {
        denied("this CI job has no identity token").hint(
            "on GitHub, set `permissions: { id-token: write }`; on GitLab, add OAST_ID_TOKEN \
                to `id_tokens`; to sign in as a user, pass --person",
        )
    } else {
        return Ok(None);
    };
    Err(error.into())
}

/// Uses the flow that a flag names, or else the one that this machine, the farm and the provider
/// allow.
async fn as_user(client: &FarmClient, args: &Args) -> anyhow::Result<v1::SignedIn> {
    let mut was_refused = false;
    if args.device_code || !(args.wants_browser() || crate::browser::browser_program().is_some()) {
        match device::begin_sign_in(client).await {
            Ok(begun) => return device::wait_for_sign_in(client, &begun).await,
            // The provider has no device codes, or does not allow them for the farm.
            Err(status) if !args.device_code && status.code() == Code::Unauthenticated => {
                was_refused = true;
            }
            Err(status) => return Err(status.into()),
        }
    }
    let login = BrowserLogin::begin(client, &args.connect, args.port.unwrap_or(0)).await?;
    if !login.is_device_code() {
        if was_refused {
            print_note(
                "The provider does not support device codes, so the browser must be able to reach \
                 this machine.",
            );
        }
        return login.finish(client).await;
    }
    if args.wants_browser() {
        let error = CliError::failed("this member's version does not support browser sign-in");
        return Err(error.hint("upgrade it, or use --device-code").into());
    }
    device::wait_for_sign_in(client, &login.begun).await
}

/// Revokes the token and removes it from the context.
pub fn run_logout(args: &OutArgs) -> anyhow::Result<ProcessExit> {
    crate::command::block_on(async {
        let client = args.connect.client()?;
        let token = args.connect.token()?;
        let token = token.context("there is no token to revoke")?;
        let unrenewed = client.clone().without_renewal();
        let revoked = unrenewed.call(|member| async move {
            let request = v1::SignOutRequest {};
            member.sign_in().sign_out(request).await
        });
        match revoked.await {
            // A job's token may have expired, and must still be forgotten so that nothing renews it.
            Err(status) if !client.outlives(&status) => return Err(status.into()),
            _ => {}
        }
        let contexts = remove_contexts_with_token(&contexts_file_path()?, &token)?;
        print_note(match contexts.is_empty() {
            true => "Signed out.".to_owned(),
            false => format!("Signed out and removed context {}.", contexts.join(", ")),
        });
        Ok(ProcessExit::Ok)
    })
}
