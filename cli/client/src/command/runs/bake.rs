//! `oast bake`: `explain` shows cache hits and the reasons for misses, `shell` opens the state
//! before a step, and `revoke` bans a cached layer.
//!
//! A layer's key is a hash of all its inputs. The farm records those inputs, so comparing two runs
//! shows which one changed.

use oast_daemon::exit::ProcessExit;
use oast_proto::bake_keys::ChangedKeyPart;
use oast_proto::v1;
use serde::Serialize;

use super::watch::run_id;
use crate::client::FarmClient;
use crate::command::block_on;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::output::{
    OutputArgs, format_time_ago, inline_text, prefixed_line, short_commit, strip_control_sequences,
};

mod revoke;
mod shell;

/// Maximum number of earlier runs to search for one to compare with.
const EARLIER_MAX: u32 = 50;

/// Inspect and debug bakes
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: BakeCommand,
}

#[derive(Debug, clap::Subcommand)]
enum BakeCommand {
    /// Show which steps were cached and, for each miss, which part of the cache key changed
    Explain {
        /// Run ID, such as r-42
        #[arg(value_name = "RUN")]
        id: String,
        /// Run to compare with [default: the pipeline's previous run that baked and was not canceled]
        #[arg(long, value_name = "RUN")]
        against: Option<String>,
        #[command(flatten)]
        connect: ConnectArgs,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Open a shell in the image as it was before the step that failed
    #[command(
        after_help = "The shell can run on any worker, as long as the layers are in the store. \
            Changes are discarded; output is saved with the run's logs.\nThe shell uses the step's \
            variables, directory, user and network, but has no secrets or cached directories."
    )]
    Shell {
        /// Run ID, such as r-42
        #[arg(value_name = "RUN")]
        id: String,
        /// Step title, part of a title, or number from `oast run show` [default: the failed step]
        #[arg(long, value_name = "STEP")]
        step: Option<String>,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Revoke a cached layer and all layers built on it, so that they are never reused
    Revoke {
        /// Layer key or address from `oast bake explain`, or a prefix of it
        #[arg(value_name = "LAYER")]
        layer: String,
        /// Reason to record with the revocation
        #[arg(long)]
        reason: String,
        /// Skip the confirmation
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        connect: ConnectArgs,
        #[command(flatten)]
        output: OutputArgs,
    },
}

/// Runs an `oast bake` subcommand.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    match &args.command {
        BakeCommand::Explain {
            id,
            against,
            connect,
            output,
        } => run_explain(id, against.as_deref(), connect, *output),
        BakeCommand::Shell { id, step, connect } => shell::open_shell(id, step.as_deref(), connect),
        BakeCommand::Revoke {
            layer,
            reason,
            yes,
            connect,
            output,
        } => revoke::revoke_layer(layer, reason, *yes, connect, *output),
    }
}

fn run_explain(
    id: &str,
    against: Option<&str>,
    connect: &ConnectArgs,
    output: OutputArgs,
) -> anyhow::Result<ProcessExit> {
    block_on(async {
        let client = connect.client()?;
        let id = run_id(id)?;
        let keys = fetch_bake_keys(&client, &id).await?;
        if keys.steps.is_empty() {
            return Err(
                CliError::failed(format!("run {id} did not reach its bake steps"))
                    .hint(format!("run `oast run show {id}` to see why"))
                    .into(),
            );
        }
        let before = match against {
            Some(other) => Some(fetch_bake_keys(&client, &run_id(other)?).await?),
            None => previous_run_keys(&client, &id).await?,
        };
        let explained = explain_cache_use(&keys, before.as_ref());
        output.one(&id, &explained, || render_explanation(&explained))?;
        Ok(ProcessExit::Ok)
    })
}

async fn fetch_bake_keys(client: &FarmClient, run: &str) -> Result<v1::BakeKeys, tonic::Status> {
    client
        .call(|member| {
            let run = run.to_owned();
            async move {
                member
                    .runs()
                    .read_bake_keys(v1::ReadBakeKeysRequest { run })
                    .await
            }
        })
        .await
}

/// The newest run of the same pipeline before `id` that reached its steps and was not canceled.
async fn previous_run_keys(client: &FarmClient, id: &str) -> anyhow::Result<Option<v1::BakeKeys>> {
    let run = client
        .call(|member| {
            let run = id.to_owned();
            async move { member.runs().get_run(v1::GetRunRequest { run }).await }
        })
        .await?;
    let request = v1::ListRunsRequest {
        team: run.team.clone(),
        pipeline: run.pipeline.clone(),
        page_size: EARLIER_MAX,
        until_ms: run.started_at_ms,
        ..v1::ListRunsRequest::default()
    };
    let page = client
        .call(|member| {
            let request = request.clone();
            async move { member.runs().list_runs(request).await }
        })
        .await?;
    for other in page.runs.iter().filter(|other| is_comparable(other, &run)) {
        let keys = fetch_bake_keys(client, &other.id).await?;
        if keys.steps.iter().any(|step| !step.key.is_empty()) {
            return Ok(Some(keys));
        }
    }
    Ok(None)
}

/// Like `oast pipeline history`, leaves out the runs that were stopped before they could finish.
fn is_comparable(other: &v1::Run, run: &v1::Run) -> bool {
    other.id != run.id && !matches!(other.phase.as_str(), "cancelled" | "skipped")
}

/// What `-o json` prints.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
struct CacheExplanation {
    run: String,
    no_cache: bool,
    /// Empty where there is none.
    against: String,
    steps: Vec<ExplainedStep>,
}

/// One step.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
struct ExplainedStep {
    /// Its number, as in `oast run show`.
    place: usize,
    title: String,
    result: CacheOutcome,
    why: String,
    /// Parts of the key that are not the same.
    changed: Vec<KeyPart>,
    key: String,
    worker: String,
    made_at_ms: u64,
}

/// What became of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum CacheOutcome {
    /// Taken from the cache.
    Hit,
    /// Done.
    Miss,
    /// It has no layer of its own.
    Sets,
    /// Not done, or not yet.
    Open,
}

/// One part of a key.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct KeyPart {
    name: String,
    /// Empty where it was not there.
    from: String,
    to: String,
}

fn explain_cache_use(run: &v1::BakeKeys, before: Option<&v1::BakeKeys>) -> CacheExplanation {
    let mut steps = Vec::new();
    for (place, step) in run.steps.iter().enumerate() {
        let (result, why, changed) = if step.key.is_empty() {
            (
                CacheOutcome::Open,
                format!("the step is {} and has no cache key yet", step.phase),
                Vec::new(),
            )
        } else if run.is_setting(place) {
            (
                CacheOutcome::Sets,
                "this step only configures later steps".to_owned(),
                Vec::new(),
            )
        } else if step.cached {
            (CacheOutcome::Hit, "cached".to_owned(), Vec::new())
        } else {
            let (why, changed) = run.explain_miss(place, before);
            let changed = changed
                .into_iter()
                .map(|ChangedKeyPart { name, from, to }| KeyPart { name, from, to });
            (CacheOutcome::Miss, why, changed.collect())
        };
        steps.push(ExplainedStep {
            place,
            title: step.title.clone(),
            result,
            why,
            changed,
            key: step.key.clone(),
            worker: step.worker.clone(),
            made_at_ms: step.made_at_ms,
        });
    }
    CacheExplanation {
        run: run.run.clone(),
        no_cache: run.no_cache,
        against: before.map(|before| before.run.clone()).unwrap_or_default(),
        steps,
    }
}

fn render_explanation(explained: &CacheExplanation) -> String {
    let mut text = match explained.against.as_str() {
        "" => format!("{}\n", explained.run),
        against => format!("{}, compared with {against}\n", explained.run),
    };
    for step in &explained.steps {
        let word = match step.result {
            CacheOutcome::Hit => "hit",
            CacheOutcome::Miss => "miss",
            CacheOutcome::Sets => "sets",
            CacheOutcome::Open => "open",
        };
        let provenance = match step.result {
            CacheOutcome::Hit | CacheOutcome::Miss => format!(
                " (layer {} by {}, {})",
                short_commit(&step.key),
                step.worker,
                format_time_ago(step.made_at_ms)
            ),
            _ => String::new(),
        };
        let line = format!(
            "{}: {}{}",
            inline_text(&step.title),
            inline_text(&step.why),
            strip_control_sequences(&provenance)
        );
        text += &prefixed_line(&format!("{word:4}  "), &line);
        for part in &step.changed {
            let (from, to) = (one_line(&part.from), one_line(&part.to));
            let line = format!("{}: {from} -> {to}", strip_control_sequences(&part.name));
            text += &prefixed_line("        ", &line);
        }
    }
    text
}

/// Formats a value on one line, abbreviating digests.
fn one_line(value: &str) -> String {
    let is_digest = value.len() == 64 && value.bytes().all(|byte| byte.is_ascii_hexdigit());
    match value {
        "" => "nothing".to_owned(),
        digest if is_digest => short_commit(digest).to_owned(),
        text => strip_control_sequences(text).replace('\n', "\\n"),
    }
}

#[cfg(test)]
mod tests {
    use oast_proto::bake_keys::BELOW;

    use super::*;

    fn step(title: &str, key: &str, cached: bool, parts: &[(&str, &str)]) -> v1::KeyedStep {
        let own = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        v1::KeyedStep {
            title: title.to_owned(),
            phase: "done".to_owned(),
            cached,
            key: key.to_owned(),
            parts: parts.iter().map(own).collect(),
            ..v1::KeyedStep::default()
        }
    }

    fn keys(run: &str, steps: Vec<v1::KeyedStep>) -> v1::BakeKeys {
        v1::BakeKeys {
            run: run.to_owned(),
            no_cache: false,
            steps,
        }
    }

    #[test]
    fn a_cache_miss_names_the_changed_input_and_the_steps_that_it_invalidates() {
        let before = keys(
            "r-1",
            vec![
                step("base", "k0", true, &[("package index", "i1")]),
                step(
                    "build",
                    "k1",
                    false,
                    &[(BELOW, "k0"), ("step.run", "make"), ("env.A", "1")],
                ),
                step(
                    "site",
                    "k2",
                    false,
                    &[(BELOW, "k1"), ("content.from", "c1")],
                ),
                step("gone", "k3", false, &[(BELOW, "k2")]),
                step(
                    "page",
                    "k8",
                    false,
                    &[
                        (BELOW, "k3"),
                        ("content.from", "c1"),
                        ("file web/a", "1"),
                        ("file web/b", "1"),
                    ],
                ),
            ],
        );
        let mut now = keys(
            "r-2",
            vec![
                step("base", "k0", true, &[("package index", "i1")]),
                step("env", "k0", true, &[]),
                step(
                    "build",
                    "k5",
                    false,
                    &[
                        (BELOW, "k0"),
                        ("step.run", "make"),
                        ("env.A", "2"),
                        ("env.B", "3"),
                    ],
                ),
                step(
                    "site",
                    "k6",
                    false,
                    &[(BELOW, "k5"), ("content.from", "c1")],
                ),
                step("other", "k3", false, &[(BELOW, "k2")]),
                step("new", "k7", false, &[(BELOW, "k3")]),
                step(
                    "page",
                    "k9",
                    false,
                    &[
                        (BELOW, "k3"),
                        ("content.from", "c2"),
                        ("file web/a", "2"),
                        ("file web/b", "1"),
                        ("package index", "i2"),
                    ],
                ),
                v1::KeyedStep {
                    title: "last".to_owned(),
                    phase: "pending".to_owned(),
                    ..v1::KeyedStep::default()
                },
            ],
        );
        let explained = explain_cache_use(&now, Some(&before));
        let results: Vec<_> = explained.steps.iter().map(|step| step.result).collect();
        use CacheOutcome::{Hit, Miss, Open, Sets};
        assert_eq!(results, [Hit, Sets, Miss, Miss, Miss, Miss, Miss, Open]);
        let names = |place: usize| -> Vec<_> {
            explained.steps[place]
                .changed
                .iter()
                .map(|part| part.name.as_str())
                .collect()
        };
        assert_eq!(names(2), ["env.A", "env.B"]);
        assert_eq!(names(3), [BELOW]);
        assert!(
            explained.steps[3].why.contains("only the layer below"),
            "{explained:?}"
        );
        assert!(
            explained.steps[5].why.contains("r-1 has no such step"),
            "{explained:?}"
        );
        let why = |place: usize| explained.steps[place].why.as_str();
        assert_eq!(
            why(2),
            "the variable A and the variable B changed since r-1"
        );
        assert_eq!(why(6), "file web/a and the package index changed since r-1");
        let text = render_explanation(&explained);
        assert!(
            text.contains("        env.A: 1 -> 2\n        env.B: nothing -> 3\n"),
            "{text}"
        );

        now.no_cache = true;
        let explained = explain_cache_use(&now, Some(&before));
        assert!(
            explained.steps[2].why.contains("--no-cache"),
            "{explained:?}"
        );
        now.no_cache = false;
        let explained = explain_cache_use(&now, None);
        assert!(
            explained.steps[2].why.contains("no earlier run"),
            "{explained:?}"
        );
        // The same key, and yet it was done.
        let again = keys(
            "r-3",
            vec![step("base", "k0", false, &[("package index", "i1")])],
        );
        let explained = explain_cache_use(&again, Some(&before));
        assert!(
            explained.steps[0].why.contains("was unavailable"),
            "{explained:?}"
        );
    }

    #[test]
    fn a_canceled_run_is_not_compared_with() {
        let run = |id: &str, phase: &str| v1::Run {
            id: id.to_owned(),
            phase: phase.to_owned(),
            ..v1::Run::default()
        };
        let newest = run("r-58", "succeeded");
        let others = [
            newest.clone(),
            run("r-49", "cancelled"),
            run("r-40", "failed"),
        ];
        let comparable = others.map(|other| is_comparable(&other, &newest));
        assert_eq!(comparable, [false, false, true]);
    }

    #[test]
    fn a_step_that_the_earlier_run_did_not_finish_is_not_called_missing() {
        let before = keys("r-1", vec![step("build", "", false, &[])]);
        let now = keys("r-2", vec![step("build", "k1", false, &[])]);
        let explained = explain_cache_use(&now, Some(&before));
        assert_eq!(explained.steps[0].why, "r-1 did not finish this step");
    }
}
