//! `ExecCommand`: records a command in the audit log, and then runs it in an instance.

use futures_util::StreamExt as _;
use futures_util::stream;
use oast_ledger::state::{Command, Ledger};
use oast_model::fleet::{InstanceView, ObservedFleet};
use oast_model::names::FleetName;
use oast_model::principal::AccessVerb;
use oast_proto::v1;
use oast_proto::v1::diagnosis_client::DiagnosisClient;
use oast_proto::v1::exec_input::Input;
use oast_proto::v1::exec_output::Output;
use oast_proto::worker::v1::open_shell::Diagnosis as Order;
use oast_proto::worker::v1::shell_from_worker::Message as FromWorker;
use oast_proto::worker::v1::shell_to_worker::Message as ToWorker;
use tonic::{Status, Streaming};
use tracing::info;

use super::{guest_unreachable_error, named_instance, release_of};
use crate::api::auth::ApiCaller;
use crate::api::fleets::fleet_streams::FleetPermission;
use crate::api::fleets::service::find_fleet;
use crate::api::forward::forwarded_request;
use crate::api::relay::{client_messages, first_message, relay_session, resize_message};
use crate::api::runs::service::parse_required_field;
use crate::api::{DiagnosisApi, ResponseStream};
use crate::{audit, status};

/// Maximum bytes of a command as the audit log shows it. The record holds all of it, so that
/// padding cannot hide a part.
const COMMAND_BYTES: usize = 8 << 10;
/// Maximum bytes of a terminal's type.
const TERMINAL_BYTES: usize = 64;

impl DiagnosisApi {
    pub(super) async fn exec(
        &self,
        caller: &ApiCaller,
        mut input: Streaming<v1::ExecInput>,
    ) -> Result<ResponseStream<v1::ExecOutput>, Status> {
        let first = first_message(&**self.farm.clock(), &mut input).await?;
        let Some(Input::Open(mut request)) = first.and_then(|first| first.input) else {
            return Err(status::invalid_field(
                "input",
                "the first message must be `open`",
            ));
        };
        if let Some(leader) = self.leader_connection(caller)? {
            let first = v1::ExecInput {
                input: Some(Input::Open(request)),
            };
            let all =
                forwarded_request(stream::iter([first]).chain(client_messages(input)), caller)?;
            let output = DiagnosisClient::new(leader).exec_command(all).await?;
            return Ok(Box::pin(output.into_inner()));
        }
        let name: FleetName = parse_required_field("fleet", &request.fleet)?;
        let view = self.read_ledger(caller).await?.view;
        let fleet = find_fleet(&view, &name, caller)?;
        caller.may(AccessVerb::Exec, Some(&fleet.spec.team))?;
        let line = command_line(&request)?;
        let observation = self.observation_if(&view, fleet, &|version| {
            view.has_daemon(version) || view.has_windows_app(version)
        })?;
        let instance = match request.instance.as_str() {
            "" => any_instance(&view, &observation)?,
            name => named_instance(&view, fleet, &observation, name)?,
        };
        if runs_windows(&view, instance) {
            check_for_windows(&request)?;
            // The audit log must say that the command ran as SYSTEM.
            request.root = true;
        }
        let started = v1::ExecStarted {
            instance: instance.name.to_string(),
            release: release_of(instance),
        };
        let (name, team) = (fleet.spec.name.clone(), fleet.spec.team.clone());
        drop(view);
        let what = match request.root {
            true => "used exec as root in",
            false => "used exec in",
        };
        let object = format!("instance {} of fleet {name}: {line}", started.instance);
        // Not through the audit queue, which a crash would lose.
        let records = vec![audit::action_record(
            &caller.principal,
            what,
            object,
            Some(team),
        )];
        self.farm
            .write_as_leader(Command::NoteAudit { records })
            .await?;
        let by = &caller.principal.name;
        info!(fleet = %name, instance = started.instance, by, "Running a command in an instance.");
        request.fleet = name.to_string();
        request.instance.clone_from(&started.instance);
        let needed = FleetPermission {
            fleet: name.clone(),
            verb: AccessVerb::Exec,
        };
        let end = self.live_state.diagnose(name, Order::Exec(request)).await?;
        let input = client_messages(input)
            .filter_map(|message| std::future::ready(message.input.and_then(for_worker)))
            // Only `stdin_end` ends the input, so a broken upload never looks complete.
            .chain(stream::pending());
        Ok(self.fleet_stream_to(caller, needed, "exec", move |sender| {
            relay_session(end, input, sender, move |message| {
                for_user(message, &started)
            })
        }))
    }
}

fn for_worker(input: Input) -> Option<ToWorker> {
    match input {
        Input::Stdin(bytes) => Some(ToWorker::Typed(bytes)),
        Input::Size(size) => Some(resize_message(size)),
        Input::StdinEnd(_) => Some(ToWorker::TypedEnd(true)),
        Input::Open(_) => None,
    }
}

fn for_user(
    message: FromWorker,
    started: &v1::ExecStarted,
) -> Result<Option<v1::ExecOutput>, Status> {
    let output = match message {
        FromWorker::Started(_) => Output::Started(started.clone()),
        FromWorker::Printed(bytes) => Output::Stdout(bytes),
        FromWorker::Stderr(bytes) => Output::Stderr(bytes),
        FromWorker::Exit(code) => Output::Exit(code),
        FromWorker::Failed(why) => {
            return Err(guest_unreachable_error(format!(
                "instance {}: {why}",
                started.instance
            )));
        }
        FromWorker::Id(_)
        | FromWorker::Lines(_)
        | FromWorker::Moved(_)
        | FromWorker::Inventory(_) => return Ok(None),
    };
    Ok(Some(v1::ExecOutput {
        output: Some(output),
    }))
}

fn runs_windows(view: &Ledger, instance: &InstanceView) -> bool {
    let version = instance.version.as_ref();
    version.is_some_and(|version| view.is_windows(version))
}

/// Refuses what a Run Command cannot do.
fn check_for_windows(request: &v1::ExecRequest) -> Result<(), Status> {
    if request.size.is_some() {
        let message =
            "a Windows instance has no terminal: give the program after `--`, and pass -n";
        return Err(status::invalid_field("size", message));
    }
    if !request.service.is_empty() {
        let message = "a Windows instance has no containers: leave out --service";
        return Err(status::invalid_field("service", message));
    }
    Ok(())
}

/// The first instance that can run a command, preferably a healthy one.
fn any_instance<'o>(
    view: &Ledger,
    observation: &'o ObservedFleet,
) -> Result<&'o InstanceView, Status> {
    let responds = |one: &&InstanceView| {
        let report = one.guest.as_ref();
        report.is_some_and(|report| report.unreachable.is_none()) || runs_windows(view, one)
    };
    let able = observation.instances.iter().filter(responds);
    able.min_by_key(|one| !one.healthy).ok_or_else(|| {
        guest_unreachable_error(
            "no instance's guest daemon is responding: run `oast fleet top FLEET` to see why",
        )
    })
}

/// The command on one line, quoted so that its arguments stay apart.
fn command_line(request: &v1::ExecRequest) -> Result<String, Status> {
    if request.command.first().is_none_or(String::is_empty) {
        return Err(status::invalid_field(
            "command",
            "specify the program to run",
        ));
    }
    if request.command.iter().any(|word| word.contains('\0')) {
        return Err(status::invalid_field(
            "command",
            "the command must not contain a NUL character",
        ));
    }
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-+=.,:/@".contains(c);
    if request.terminal.len() > TERMINAL_BYTES || !request.terminal.chars().all(is_plain) {
        return Err(status::invalid_field("terminal", "invalid terminal type"));
    }
    let quote = |word: &String| match !word.is_empty() && word.chars().all(is_plain) {
        true => word.clone(),
        false => format!("{word:?}"),
    };
    let line = request
        .command
        .iter()
        .map(quote)
        .collect::<Vec<_>>()
        .join(" ");
    if line.len() > COMMAND_BYTES {
        let message = format!(
            "the command is longer than {COMMAND_BYTES} bytes; pass a script on standard input \
             instead"
        );
        return Err(status::invalid_field("command", message));
    }
    Ok(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(words: &[&str]) -> Result<String, Status> {
        command_line(&v1::ExecRequest {
            command: words.iter().map(|word| (*word).to_owned()).collect(),
            ..v1::ExecRequest::default()
        })
    }

    #[test]
    fn the_audited_command_keeps_its_arguments_apart_and_has_no_control_characters() {
        let shown = line(&["sh", "-c", "id\n\u{1b}[2J", ""]).unwrap();
        assert_eq!(shown, r#"sh -c "id\n\u{1b}[2J" """#);
        let long = "x".repeat(COMMAND_BYTES);
        for refused in [&[][..], &[""], &["a\0b"], &["echo", &long]] {
            assert!(line(refused).is_err());
        }
    }
}
