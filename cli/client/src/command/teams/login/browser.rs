//! A user's sign-in through a browser that returns to this process.

use std::time::Duration;

use anyhow::Context as _;
use oast_daemon::clock::{SystemClock, with_timeout};
use oast_daemon::exit::ProcessExit;
use oast_daemon::secret::Secret;
use oast_oidc::loopback::{challenge_of, random_value};
use oast_proto::v1;

use super::loopback::{LoopbackListener, send_text_response};
use crate::browser::open_url;
use crate::client::FarmClient;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::output::print_note;
use crate::sanitize::strip_control_sequences;

/// A sign-in that the farm has begun.
#[derive(Debug)]
pub(super) struct BrowserLogin {
    listener: LoopbackListener,
    verifier: Secret<String>,
    pub(super) begun: v1::BeginSignInResponse,
}

impl BrowserLogin {
    /// Listens on `port`, or on a free one for 0, and asks the farm for the provider's page.
    pub(super) async fn begin(
        client: &FarmClient,
        connect: &ConnectArgs,
        port: u16,
    ) -> anyhow::Result<BrowserLogin> {
        let listener = LoopbackListener::bind(port).await;
        let listener = listener.with_context(|| format!("cannot listen on 127.0.0.1:{port}"))?;
        let verifier = Secret::new(random_value());
        let sign_in = client.call(|member| {
            let browser = Some(v1::BrowserSignIn {
                port: listener.port.into(),
                state: listener.state.clone(),
                challenge: challenge_of(verifier.expose()),
                client_url: connect.url_of(client.address_of(&member)),
            });
            let request = v1::BeginSignInRequest { browser };
            async move { member.sign_in().begin_sign_in(request).await }
        });
        let sign_in = sign_in.await?;
        Ok(BrowserLogin {
            listener,
            verifier,
            begun: sign_in,
        })
    }

    /// Whether the member is too old for this flow, and has answered with a device code.
    pub(super) fn is_device_code(&self) -> bool {
        self.begun.redirect_uri.is_empty()
    }

    /// Opens the page and waits for the user.
    pub(super) async fn finish(self, client: &FarmClient) -> anyhow::Result<v1::SignedIn> {
        print_note(format!(
            "Sign in at {}",
            strip_control_sequences(&self.begun.page)
        ));
        if !open_url(&self.begun.page) {
            let port = self.listener.port;
            print_note(format!(
                "If your browser is on another machine, forward the port first: ssh -L {port}:127.0.0.1:{port} THIS-HOST"
            ));
        }
        let patience = Duration::from_millis(self.begun.expires_in_ms);
        let Ok(arrived) = with_timeout(&SystemClock, patience, self.listener.wait()).await else {
            let hint = format!(
                "check that the provider accepts the redirect URI {}, or use `oast login \
                 --device-code`",
                strip_control_sequences(&self.begun.redirect_uri)
            );
            let error = CliError::new(ProcessExit::Denied, "the sign-in was not completed in time");
            return Err(error.hint(hint).into());
        };
        let (answer, browser) = arrived.context("cannot receive the browser's response")?;
        let outcome = self.redeem(client, answer).await;
        let text = match &outcome {
            Ok(signed_in) => format!("Signed in as {}. You can close this tab.", signed_in.name),
            Err(_) => "The sign-in failed. See your terminal for details.".to_owned(),
        };
        send_text_response(browser, "200 OK", &text).await;
        outcome
    }

    async fn redeem(
        &self,
        client: &FarmClient,
        answer: Result<String, String>,
    ) -> anyhow::Result<v1::SignedIn> {
        let code = answer.map_err(|why| {
            let message = format!(
                "the provider denied the sign-in: {}",
                strip_control_sequences(&why)
            );
            CliError::new(ProcessExit::Denied, message)
        })?;
        let finished = client.call(|member| {
            let request = v1::FinishSignInRequest {
                ticket: code.clone(),
                verifier: self.verifier.expose().clone(),
                redirect_uri: self.begun.redirect_uri.clone(),
            };
            async move { member.sign_in().finish_sign_in(request).await }
        });
        Ok(finished.await?)
    }
}
