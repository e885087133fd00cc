//! `OpenShell`: connects a user to a debug shell on a worker.

use futures_util::StreamExt as _;
use oast_ledger::state::{RunRecord, ShellScope};
use oast_model::ids::RunId;
use oast_model::principal::AccessVerb;
use oast_model::task::{ShellOrder, StepPhase, TaskKind};
use oast_proto::v1;
use oast_proto::v1::runs_client::RunsClient;
use oast_proto::v1::shell_input::Input;
use oast_proto::v1::shell_output::Output;
use oast_proto::worker::v1::shell_from_worker::Message as From;
use oast_proto::worker::v1::shell_to_worker::Message as To;
use tonic::{Code, Status, Streaming};
use tracing::info;

use super::service::parse_required_field;
use crate::api::auth::ApiCaller;
use crate::api::forward::forwarded_request;
use crate::api::relay::{client_messages, first_message, relay_session, resize_message};
use crate::api::{ResponseStream, RunsApi, status};
use crate::audit;

/// The state that a shell is opened on.
struct ShellSource {
    order: ShellOrder,
    title: String,
    /// Key of the layer below the step.
    near: oast_model::digest::Digest,
}

impl RunsApi {
    pub(crate) async fn shell(
        &self,
        caller: ApiCaller,
        mut input: Streaming<v1::ShellInput>,
    ) -> Result<ResponseStream<v1::ShellOutput>, Status> {
        let first = first_message(&**self.farm.clock(), &mut input).await?;
        let Some(Input::Open(request)) = first.and_then(|first| first.input) else {
            return Err(status::invalid_field(
                "input",
                "the first message must be `open`",
            ));
        };
        if let Some(leader) = self.leader_connection(&caller)? {
            let first = v1::ShellInput {
                input: Some(Input::Open(request)),
            };
            let all = futures_util::stream::iter([first]).chain(client_messages(input));
            let mut leader = RunsClient::new(leader);
            let passed = leader.open_shell(forwarded_request(all, &caller)?).await?;
            return Ok(Box::pin(passed.into_inner()));
        }
        let id: RunId = parse_required_field("run", &request.run)?;
        let look = self.read_ledger(&caller).await?;
        let record = self.visible_run(&look.view, id, &caller).await?;
        caller.may_on_record(&look.view, AccessVerb::Run, &record.run.team, id.0)?;
        let pipeline = record.run.pipeline.as_ref();
        let scope = ShellScope {
            team: record.run.team.clone(),
            placement: pipeline.and_then(|pipeline| pipeline.placement.clone()),
        };
        drop(look);
        let by = caller.principal.name.to_string();
        let source = shell_source(&record, request.step, by)?;
        let (step, title) = (source.order.step, source.title);
        info!(run = %id, step, by = source.order.by, "Opened a shell.");
        let team = record.run.team;
        let opening = self.live_state.shell(source.order, scope, source.near);
        let end = opening.await?;
        let object = format!("run {id} before step {step}, on worker {}", end.worker);
        let opened =
            audit::action_record(&caller.principal, "opened a shell in", object, Some(team));
        self.notes.add(opened);
        let size = resize_message(request.size.unwrap_or_default());
        let typed = client_messages(input).filter_map(|message| {
            std::future::ready(match message.input {
                Some(Input::Typed(bytes)) => Some(To::Typed(bytes)),
                Some(Input::Size(size)) => Some(resize_message(size)),
                Some(Input::Open(_)) | None => None,
            })
        });
        // The shell ends with the user's input.
        let input = futures_util::stream::iter([size]).chain(typed);
        let opened = v1::ShellOpened {
            worker: end.worker.clone(),
            step: u32::from(step),
            title,
            script: String::new(),
        };
        Ok(self.stream_to(&caller, "shell", move |sender| {
            relay_session(end, input, sender, move |message| {
                for_user(message, &opened)
            })
        }))
    }
}

fn for_user(message: From, opened: &v1::ShellOpened) -> Result<Option<v1::ShellOutput>, Status> {
    let output = match message {
        From::Started(started) => Output::Opened(v1::ShellOpened {
            script: started.script,
            ..opened.clone()
        }),
        From::Printed(bytes) => Output::Printed(bytes),
        From::Exit(code) => Output::Exit(code),
        From::Failed(why) => {
            let message = format!("{} cannot open a shell: {why}", opened.worker);
            return Err(status::with_reason(
                Code::FailedPrecondition,
                "NO_SHELL",
                message,
            ));
        }
        From::Id(_) | From::Stderr(_) | From::Lines(_) | From::Moved(_) | From::Inventory(_) => {
            return Ok(None);
        }
    };
    Ok(Some(v1::ShellOutput {
        output: Some(output),
    }))
}

/// The state before the given step, or by default before the failed step.
fn shell_source(record: &RunRecord, step: Option<u32>, by: String) -> Result<ShellSource, Status> {
    let wrong =
        |message: String| status::with_reason(Code::FailedPrecondition, "WRONG_STATE", message);
    let run = &record.run;
    let (Some(pipeline), Some(tree)) = (&run.pipeline, run.tree()) else {
        return Err(wrong(format!("run {} has not loaded its pipeline", run.id)));
    };
    let bake = record
        .tasks
        .iter()
        .rfind(|task| task.kind == TaskKind::Bake);
    let steps = bake.map(|task| task.steps.as_slice()).unwrap_or_default();
    let undone = |phase: &StepPhase| !matches!(phase, StepPhase::Done { .. });
    let place = match step {
        Some(step) => usize::try_from(step).unwrap_or(usize::MAX),
        // Other stages may have unfinished steps before the one that failed.
        None => steps
            .iter()
            .position(|step| matches!(step.phase, StepPhase::Stopped { .. }))
            .or_else(|| steps.iter().position(|step| undone(&step.phase)))
            .ok_or_else(|| {
                wrong(format!(
                    "every step of run {} has finished; specify the step before which to open the \
                     shell: 1 to {}",
                    run.id,
                    steps.len().saturating_sub(1)
                ))
            })?,
    };
    let Some(below) = place.checked_sub(1) else {
        return Err(wrong(format!(
            "cannot open a shell in run {}: a shell can only be opened after the base image step",
            run.id
        )));
    };
    let (Some(below), Some(step)) = (steps.get(below), steps.get(place)) else {
        let most = steps.len().saturating_sub(1);
        return Err(status::invalid_field(
            "step",
            format!("there is no such step: the bake only has steps 1 to {most}"),
        ));
    };
    if below.stage != step.stage {
        return Err(wrong(format!(
            "step {place} is a base image, so a shell cannot be opened before it; choose a later \
             step"
        )));
    }
    let StepPhase::Done { layer, .. } = &below.phase else {
        return Err(wrong(format!(
            "step {} has not finished, so a shell cannot be opened after it",
            place - 1
        )));
    };
    Ok(ShellSource {
        title: step.title.clone(),
        near: layer.key,
        order: ShellOrder {
            run: run.id,
            by,
            bake: Box::new(pipeline.bake.clone()),
            tree,
            step: u16::try_from(place)
                .map_err(|_| status::invalid_field("step", "there is no such step"))?,
            below: layer.manifest,
        },
    })
}
