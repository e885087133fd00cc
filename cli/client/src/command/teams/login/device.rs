//! A user's sign-in with a code that they enter in any browser (RFC 8628).

use std::time::Duration;

use oast_daemon::clock::SystemClock;
use oast_daemon::exit::ProcessExit;
use oast_proto::v1;
use tonic::Status;

use crate::client::FarmClient;
use crate::fail::CliError;
use crate::output::print_note;
use crate::sanitize::strip_control_sequences;

/// What each `slow_down` adds to the polling interval (RFC 8628, section 3.5).
const SLOW_DOWN: Duration = Duration::from_secs(5);

/// Asks the farm for a code.
pub(super) async fn begin_sign_in(client: &FarmClient) -> Result<v1::BeginSignInResponse, Status> {
    let sign_in = client.call(|member| async move {
        let request = v1::BeginSignInRequest::default();
        member.sign_in().begin_sign_in(request).await
    });
    sign_in.await
}

/// Shows the code and waits for the user.
pub(super) async fn wait_for_sign_in(
    client: &FarmClient,
    sign_in: &v1::BeginSignInResponse,
) -> anyhow::Result<v1::SignedIn> {
    print_note(strip_control_sequences(&format!(
        "Open {} and enter {}",
        sign_in.page, sign_in.code
    )));
    if !sign_in.whole_page.is_empty() {
        print_note(format!(
            "or open {}",
            strip_control_sequences(&sign_in.whole_page)
        ));
    }
    print_note("If the provider blocks device codes, use `oast login --browser`.");
    let clock = SystemClock::shared();
    let end = clock.monotonic() + Duration::from_millis(sign_in.expires_in_ms);
    let mut interval = Duration::from_millis(sign_in.interval_ms.max(100));
    while clock.monotonic() < end {
        clock.sleep(interval).await;
        let call = client.call(|member| {
            let request = v1::FinishSignInRequest {
                ticket: sign_in.ticket.clone(),
                ..v1::FinishSignInRequest::default()
            };
            async move { member.sign_in().finish_sign_in(request).await }
        });
        let answer = call.await?;
        if !answer.pending {
            return Ok(answer);
        }
        if answer.slow_down {
            interval += SLOW_DOWN;
        }
    }
    let error = CliError::new(ProcessExit::Denied, "the code was not entered in time");
    Err(error.hint("run `oast login` again").into())
}
