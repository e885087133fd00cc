//! Maps every error to a message, a hint and an exit code.
//!
//! Commands may return any error. Its chain is searched for known types: [`CliError`], a gRPC status, a
//! client without a farm, or a broken pipe.

use std::io::{self, Write};

use oast_daemon::exit::ProcessExit;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use crate::client::failure_cause;
use crate::connection::ClientError;
use crate::sanitize::strip_control_sequences;

/// An error with an explicit exit code and an optional hint.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct CliError {
    exit: ProcessExit,
    message: String,
    hint: Option<String>,
}

impl CliError {
    /// Creates an error that ends the process with this exit code.
    pub fn new(exit: ProcessExit, message: impl Into<String>) -> CliError {
        CliError {
            exit,
            message: message.into(),
            hint: None,
        }
    }

    /// The command line is invalid.
    pub fn usage(message: impl Into<String>) -> CliError {
        CliError::new(ProcessExit::Usage, message)
    }

    /// The operation was attempted and failed.
    pub fn failed(message: impl Into<String>) -> CliError {
        CliError::new(ProcessExit::Failed, message)
    }

    /// Adds a suggestion for what to do next.
    pub fn hint(mut self, hint: impl Into<String>) -> CliError {
        self.hint = Some(hint.into());
        self
    }
}

/// The displayed form of an error.
#[derive(Debug, PartialEq, Eq)]
struct ErrorOutput {
    exit: ProcessExit,
    reason: Option<String>,
    message: String,
    hint: Option<String>,
}

/// Prints the error to standard error and returns the exit code.
pub fn report_error(err: &anyhow::Error) -> ProcessExit {
    let Some(report) = error_output(err) else {
        // The reader closed the pipe (`| head`).
        return ProcessExit::Ok;
    };
    let mut out = anstream::stderr().lock();
    let reason = report
        .reason
        .map(|reason| format!("[{reason}]"))
        .unwrap_or_default();
    // Ignore errors: standard error may be closed.
    let _ = writeln!(
        out,
        "\u{1b}[1;31merror{reason}\u{1b}[0m: {}",
        report.message
    );
    if let Some(hint) = report.hint {
        let _ = writeln!(out, "  hint: {hint}");
    }
    report.exit
}

fn error_output(err: &anyhow::Error) -> Option<ErrorOutput> {
    let broken_pipe = |err: &(dyn std::error::Error + 'static)| {
        err.downcast_ref::<io::Error>()
            .is_some_and(|err| err.kind() == io::ErrorKind::BrokenPipe)
    };
    // Only a broken pipe on our own output counts. A broken connection to the farm is wrapped in a
    // status.
    if err.chain().any(broken_pipe) && err.downcast_ref::<Status>().is_none() {
        return None;
    }
    if let Some(fail) = err.downcast_ref::<CliError>() {
        return Some(ErrorOutput {
            exit: fail.exit,
            reason: None,
            message: format!("{err:#}"),
            hint: fail.hint.clone(),
        });
    }
    if let Some(status) = err.downcast_ref::<Status>() {
        return Some(of_status(status));
    }
    if let Some(client) = err.downcast_ref::<ClientError>() {
        let hint = match client {
            ClientError::NoAddress => {
                "`oast quickstart` starts a farm and saves its context; `oast context list` shows the saved contexts"
            }
            ClientError::Address(_) => "for example: --addr 127.0.0.1:7443",
            ClientError::Clear(_) => "for example: --addr https://m1.example:7443 --ca ca.pem",
            ClientError::Authority(_) | ClientError::Trust(_) => {
                "`oast context set NAME --addr ADDRESS --ca FILE` saves the CA; FILE is a member's ca.pem"
            }
            ClientError::Token => "check OAST_TOKEN or the context's token for extra characters",
        };
        return Some(ErrorOutput {
            exit: ProcessExit::Usage,
            reason: None,
            message: format!("{err:#}"),
            hint: Some(hint.to_owned()),
        });
    }
    Some(ErrorOutput {
        exit: ProcessExit::Failed,
        reason: None,
        message: format!("{err:#}"),
        hint: None,
    })
}

fn of_status(status: &Status) -> ErrorOutput {
    let reason = status.get_details_error_info().map(|info| info.reason);
    let message = match (status.code(), reason.is_some()) {
        (Code::Unavailable, false) => {
            format!(
                "no member of the farm responded: {}",
                strip_control_sequences(&failure_cause(status))
            )
        }
        (Code::DeadlineExceeded, false) => "no member of the farm responded in time".to_owned(),
        _ if status.message().is_empty() => format!("the farm returned `{}`", status.code()),
        _ => strip_control_sequences(status.message()),
    };
    ErrorOutput {
        exit: exit_of(status.code()),
        hint: hint_for(status, reason.as_deref()).map(str::to_owned),
        reason,
        message,
    }
}

/// The exit code for a rejected or failed call.
pub fn exit_of(code: Code) -> ProcessExit {
    match code {
        Code::Ok => ProcessExit::Ok,
        Code::Unavailable | Code::DeadlineExceeded => ProcessExit::Unreachable,
        Code::Unauthenticated | Code::PermissionDenied => ProcessExit::Denied,
        Code::NotFound => ProcessExit::NotFound,
        Code::InvalidArgument | Code::OutOfRange => ProcessExit::Usage,
        _ => ProcessExit::Failed,
    }
}

fn hint_for(status: &Status, reason: Option<&str>) -> Option<&'static str> {
    let message = status.message();
    Some(match (status.code(), reason) {
        (Code::Unavailable, Some("NO_LEADER")) => {
            "the members elect a leader within seconds; `oast operator raft list-peers` shows them"
        }
        (Code::Unavailable, Some("STORE_UNAVAILABLE")) => {
            "the farm is running, but its store is not working: `oast operator store status` \
             shows each member's access; see docs/runbooks/shared-store.md"
        }
        (Code::Unavailable, Some("PROVIDER")) => {
            "the farm is running, but its members cannot reach the provider: try again, or use an \
             access token"
        }
        (Code::Unauthenticated, Some("NOT_ADMITTED")) => {
            "a farm administrator sets `[sign_in]` and `[[workloads]]` in the members' configuration"
        }
        // HTTP/2 reads a TLS alert as such a frame.
        (Code::Unavailable, None) if failure_cause(status).contains("frame with invalid size") => {
            "the address may expect TLS: write it as https://HOST:PORT, and add --ca FILE if the \
             farm has its own CA"
        }
        (Code::Unavailable | Code::DeadlineExceeded, _) => {
            "is the farm running? `oast context show` shows its addresses; check `systemctl status oast-coordinator` on those hosts"
        }
        (Code::Unauthenticated, _) => {
            "a token comes from OAST_TOKEN or the context: `oast context list` shows the saved contexts"
        }
        (Code::PermissionDenied, Some("POLICY")) => {
            "`oast fleet show FLEET` lists the policy; a team administrator can add --override-policy REASON"
        }
        (Code::PermissionDenied, _) => "`oast whoami` shows your identity and role",
        (Code::NotFound, _) if message.contains("no run ") => "`oast run list` shows the runs",
        (Code::NotFound, _) if message.contains("no image ") => {
            "`oast image list` shows the images"
        }
        (Code::NotFound, _) if message.contains("no fleet ") => {
            "`oast fleet list` shows the fleets"
        }
        (Code::NotFound, _) if message.contains("no worker ") => {
            "`oast worker list` shows the connected workers"
        }
        (Code::NotFound, _) if message.contains("no rollout ") => {
            "`oast rollout list` shows the rollouts"
        }
        (Code::NotFound, _) if message.contains("no team member ") => {
            "`oast team members TEAM` lists them; `oast team revoke-tokens` also works for a former member"
        }
        (Code::NotFound, _)
            if message.contains("no team ") || message.contains("no repository ") =>
        {
            "`oast resource list` shows the resources; `oast apply -f FILE` creates one"
        }
        (Code::FailedPrecondition, _)
            if message.contains("is blocked there") || message.contains("is barred there") =>
        {
            "add --again to `oast rollout start`, or repeat the fleet's last rollout with `oast rollout retry FLEET`"
        }
        (Code::FailedPrecondition, _) if message.contains("has published its image") => {
            "`oast rollout retry FLEET` repeats a failed rollout without a bake; `oast run show RUN` lists the fleets"
        }
        _ if message.contains("is permanently revoked")
            || message.contains("is revoked, and that is for") =>
        {
            "that is the layer's address, while `oast bake explain` shows keys; `oast image show \
             VERSION` shows the reason for the revocation"
        }
        (Code::Aborted, Some("MOVED")) => {
            "it was modified concurrently: run the command again to see the new state"
        }
        (Code::Unknown, Some("OUTCOME_UNKNOWN")) => {
            "the farm lost its leader during the request: check whether it took effect before you retry"
        }
        (Code::ResourceExhausted, Some("OVERLOADED")) => "try again in a moment",
        (Code::ResourceExhausted, Some("NO_SPACE")) => "free up space in the artifact store",
        (Code::Unimplemented, _) => {
            "the members run a different version: `oast version` and `oast whoami` show both"
        }
        (Code::Internal, _) => "see the member's log for details",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic_types::ErrorDetails;

    fn shown(err: impl Into<anyhow::Error>) -> ErrorOutput {
        error_output(&err.into()).expect("something to show")
    }

    fn status(code: Code, reason: &str, message: &str) -> Status {
        let details = ErrorDetails::with_error_info(reason, "oast.dev", []);
        Status::with_error_details(code, message, details)
    }

    #[test]
    fn every_kind_of_refusal_has_its_exit_code() {
        let exits = [
            (Code::Unavailable, 3),
            (Code::DeadlineExceeded, 3),
            (Code::Unauthenticated, 4),
            (Code::PermissionDenied, 4),
            (Code::NotFound, 5),
            (Code::InvalidArgument, 64),
            (Code::FailedPrecondition, 1),
            (Code::Aborted, 1),
            (Code::Internal, 1),
        ];
        for (code, exit) in exits {
            assert_eq!(exit_of(code).code(), exit, "{code:?}");
        }
    }

    #[test]
    fn a_farm_without_its_store_is_not_called_stopped() {
        let hint = shown(status(Code::Unavailable, "STORE_UNAVAILABLE", "no answer")).hint;
        assert!(hint.is_some_and(|hint| hint.contains("oast operator store status")));
    }

    #[test]
    fn a_farm_that_answers_with_tls_is_not_called_stopped() {
        let status = Status::unavailable("connection error detected: frame with invalid size");
        let hint = shown(status).hint.unwrap();
        assert!(hint.contains("https://") && hint.contains("--ca"), "{hint}");
    }

    #[test]
    fn a_status_shows_its_reason_and_what_to_type_next() {
        let shown = shown(status(Code::NotFound, "NOT_FOUND", "there is no run `r-9`"));
        assert_eq!(
            shown,
            ErrorOutput {
                exit: ProcessExit::NotFound,
                reason: Some("NOT_FOUND".into()),
                message: "there is no run `r-9`".into(),
                hint: Some("`oast run list` shows the runs".into()),
            }
        );
    }

    #[test]
    fn a_status_cannot_steer_the_terminal() {
        let shown = shown(Status::internal("a\u{1b}]0;title\u{7}b"));
        assert!(!shown.message.contains('\u{1b}'), "{shown:?}");
    }

    #[test]
    fn a_broken_pipe_is_not_reported_as_an_error() {
        let err = anyhow::Error::from(io::Error::from(io::ErrorKind::BrokenPipe)).context("print");
        assert_eq!(error_output(&err), None);
    }

    #[test]
    fn our_own_failures_keep_their_code_under_context() {
        let err = anyhow::Error::from(CliError::usage("no").hint("yes"));
        let shown = error_output(&err).expect("something to show");
        assert_eq!(
            (shown.exit, shown.hint.as_deref()),
            (ProcessExit::Usage, Some("yes"))
        );
    }

    #[test]
    fn refusals_after_a_failed_rollout_name_the_command_that_repeats_it() {
        let run = "r-160".parse().unwrap();
        for message in [
            "shop:2 was rolled back on fleet `stg` and is barred there".to_owned(),
            oast_model::ledger::RetryProblem::Published { run }.to_string(),
        ] {
            let hint = shown(status(Code::FailedPrecondition, "FORBIDDEN", &message)).hint;
            assert!(hint.unwrap().contains("oast rollout retry"), "{message}");
        }
    }

    #[test]
    fn the_hint_for_a_revoked_layer_mentions_its_address() {
        let message = "layer c1dc of web:2 is revoked, and that is forever: bake it again";
        let hint = shown(status(Code::FailedPrecondition, "FORBIDDEN", message)).hint;
        assert!(hint.unwrap().contains("address"));
    }
}
