//! `triggers`: the events that start a run.

use serde::{Deserialize, Serialize};

use super::rules::{self, PatternSubject, glob_matches};
use super::{BakeSpec, BaseImage, Pipeline, PublishSpec, cron};
use crate::format::*;
use crate::names::{ChannelName, ImageName, PipelineName};

/// The maximum number of globs in one list.
const GLOBS_MAX: usize = 100;

/// An event that starts a run. Set exactly one key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[serde(rename_all = "snake_case")]
#[keys(
    what = "a trigger",
    schema = "Trigger",
    extend = key_count(1, 1),
    hint("schedule", "use `cron` instead, as in `- cron: { cron: \"0 3 * * 1\", timezone: UTC }`"),
    hint("push branches paths", "use `- git: { branches: [main], paths: [\"web/**\"] }`"),
    hint("parent from image", "use `base` instead, as in `- base: {}`"),
    hint("timezone", "nest it, as in `cron: { cron: \"0 3 * * 1\", timezone: UTC }`"),
)]
pub enum PipelineTrigger {
    /// Starts a run on a push to the repository.
    Git(GitTrigger),
    /// Starts runs of the default branch on a schedule.
    Cron(CronTrigger),
    /// Starts a run of the default branch when a channel that `bake.from` or a `copy` step uses
    /// gets another version.
    #[keys(
        what = "a base trigger",
        schema = "BaseTrigger",
        nullable,
        hint(
            "*",
            "use `- base: {}`: the images to watch come from `bake.from` and the `copy` steps"
        )
    )]
    #[since(Feature::BaseTriggers)]
    Base,
}

/// Rejects a base trigger that would never fire, or would fire endlessly.
pub(super) fn check_base_trigger(
    reader: &mut DocumentReader,
    node: &YamlNode,
    triggers: &[PipelineTrigger],
    bake: &BakeSpec,
    publish: &PublishSpec,
) {
    if !triggers.contains(&PipelineTrigger::Base) {
        return;
    }
    let place = node.place_of("triggers");
    if let BaseImage::Image { image, channel } = &bake.from
        && *image == publish.image
        && *channel == publish.channel
    {
        let message =
            format!("each run would update {image}@{channel}, which would start another run");
        let hint = "publish to another channel, or under another name";
        reader.error_hint(DiagnosticCode::Contradiction, place, message, hint);
    } else if StartConditions::watched_channels(bake, publish)
        .next()
        .is_none()
    {
        let message = "a base trigger requires an image from this farm";
        let hint = "use `from: { image: NAME, channel: CHANNEL }` in `bake`, copy from an image, or add a cron trigger instead";
        reader.error_hint(DiagnosticCode::Contradiction, place, message, hint);
    }
}

/// The pushes that start a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a git trigger",
    schema = "GitTrigger",
    hint("branch", "use `branches` instead, which takes a list"),
    hint("path", "use `paths` instead, which takes a list"),
    hint(
        "exclude pathsIgnore paths-ignore",
        "use `excludePaths` instead, which takes a list"
    ),
    hint(
        "tag tags pullRequests",
        "to run on tags or pull requests, set `tags` or `pullRequests` in the Repository"
    ),
    hint(
        "repo repository url",
        "a pipeline belongs to the repository that contains it; declare other repositories with `oast apply`"
    )
)]
pub struct GitTrigger {
    /// Branch name globs, such as `main` or `release/*`. Default: all branches.
    #[serde(default)]
    #[key(GlobList(PatternSubject::Branches))]
    pub branches: Vec<String>,
    /// File globs, such as `web/**` or `*.{css,js}`. A file that has changed since the last
    /// successful run must match, unless the branch is new or that commit is gone. The pipeline's own
    /// files always match. A directory name matches everything in it. Default: all files.
    #[serde(default)]
    #[key(GlobList(PatternSubject::Paths))]
    pub paths: Vec<String>,
    /// Globs of the files whose changes start no run, such as `docs` or `**/*.md`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(GlobList(PatternSubject::Paths))]
    #[since(Feature::TriggerFilters)]
    pub exclude_paths: Vec<String>,
    /// Whether `[skip ci]` in the message of its last commit skips a push.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[key(omit)]
    #[since(Feature::TriggerFilters)]
    pub skip_ci: bool,
}

impl GitTrigger {
    /// Whether the branch globs include a branch.
    pub fn matches_branch(&self, branch: &str) -> bool {
        let mut globs = self.branches.iter();
        self.branches.is_empty() || globs.any(|glob| glob_matches(glob, branch))
    }

    /// Whether the changed files matter to it.
    pub fn filters_paths(&self) -> bool {
        !self.paths.is_empty() || !self.exclude_paths.is_empty()
    }

    /// Whether a change of these files starts a run.
    pub fn matches_files(&self, changed: &[String]) -> bool {
        let is_in = |globs: &[String], file: &str| {
            globs.iter().any(|it| rules::pattern_covers_path(it, file))
        };
        let is_wanted = |file: &String| {
            (self.paths.is_empty() || is_in(&self.paths, file)) && !is_in(&self.exclude_paths, file)
        };
        !self.filters_paths() || changed.iter().any(is_wanted)
    }
}

/// A list of globs. Alternatives in braces are expanded when it is read.
pub(crate) struct GlobList(pub PatternSubject);

impl ValueFormat<Vec<String>> for GlobList {
    fn read(&self, reader: &mut DocumentReader, node: &YamlNode) -> Option<Vec<String>> {
        read_globs(reader, node, self.0)
    }

    fn print(&self, globs: &Vec<String>) -> JsonValue {
        json!(globs)
    }

    fn schema(&self, _: &mut SchemaDefinitions) -> JsonValue {
        json!({ "type": "array", "items": { "type": "string" } })
    }
}

fn read_globs(
    reader: &mut DocumentReader,
    node: &YamlNode,
    subject: PatternSubject,
) -> Option<Vec<String>> {
    let globs = reader.list(node, |r, n| {
        let text = r.fixed(n, "a glob")?;
        let patterns = match rules::expand_glob(text, subject) {
            Ok(patterns) => patterns,
            Err(wrong) => {
                r.error(
                    DiagnosticCode::Glob,
                    n.place,
                    format!("`{}` {wrong}", shorten_for_message(text)),
                );
                return None;
            }
        };
        let mut wrong = patterns
            .iter()
            .filter_map(|pattern| rules::never_matches(pattern, subject));
        if let Some((why, hint)) = wrong.next() {
            let message = format!("`{}` can never match: it {why}", shorten_for_message(text));
            r.warn(DiagnosticCode::NoEffect, n.place, message, hint);
        }
        Some(patterns)
    })?;
    let globs: Vec<String> = globs.into_iter().flatten().collect();
    if globs.len() > GLOBS_MAX {
        reader.error(
            DiagnosticCode::OutOfRange,
            node.place,
            format!("a list can have at most {GLOBS_MAX} globs"),
        );
        return None;
    }
    Some(globs)
}

/// A schedule that starts runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a cron trigger",
    schema = "CronTrigger",
    if_text(
        DiagnosticCode::WrongType,
        "a cron trigger must be a map of keys and values",
        "use `cron: { cron: \"0 3 * * 1\", timezone: UTC }`"
    )
)]
pub struct CronTrigger {
    /// Cron expression: minute, hour, day of month, month and day of week. `0 3 * * 1` is every
    /// Monday at 03:00. Shortcuts such as `@daily` also work.
    #[key(FixedText(read_cron))]
    pub cron: String,
    /// IANA time zone of the schedule, such as `Europe/Berlin`.
    #[key(FixedText(read_timezone), default = "UTC".to_owned())]
    pub timezone: String,
}

/// Reads a cron expression and returns its five fields, separated by single spaces.
pub(crate) fn read_cron(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let text = reader.fixed(node, "a calendar")?;
    match cron::canonical_expression(text) {
        Ok(fields) => Some(fields),
        Err(error) => {
            let message = format!(
                "`{}` is not a valid schedule: {error}",
                shorten_for_message(text)
            );
            reader.error(DiagnosticCode::Cron, node.place, message);
            None
        }
    }
}

pub(crate) fn read_timezone(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let name = reader.fixed(node, "a time zone")?;
    if cron::find_time_zone(name).is_some() {
        return Some(name.to_owned());
    }
    let message = format!("`{}` is not a known time zone", shorten_for_message(name));
    let hint = match cron::nearest_zone(name) {
        Some(near) => format!("did you mean `{near}`?"),
        None => "use UTC or an IANA name such as Europe/Berlin".to_owned(),
    };
    reader.error_hint(DiagnosticCode::Timezone, node.place, message, hint);
    None
}

/// The parts of a pipeline that decide when its runs start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartConditions {
    /// The pipeline's name.
    pub pipeline: PipelineName,
    /// The pipeline's triggers.
    pub triggers: Vec<PipelineTrigger>,
    /// The images and channels that a base trigger watches.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub images: Vec<(ImageName, ChannelName)>,
    /// The image that the pipeline publishes and the values of its file that can never have an effect,
    /// if there are any. Such a value may be the reason why no trigger matches.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ineffective: Option<(ImageName, Vec<String>)>,
}

impl StartConditions {
    /// Extracts the triggers of a pipeline.
    pub fn of(pipeline: &Pipeline) -> StartConditions {
        let images = StartConditions::watched_channels(&pipeline.bake, &pipeline.publish);
        StartConditions {
            pipeline: pipeline.name.clone(),
            triggers: pipeline.triggers.clone(),
            ineffective: None,
            images: images
                .map(|(image, channel)| (image.clone(), channel.clone()))
                .collect(),
        }
    }

    /// Returns the channels that a base trigger watches: all that the bake uses, except the one
    /// that the pipeline publishes to.
    pub fn watched_channels<'p>(
        bake: &'p BakeSpec,
        publish: &PublishSpec,
    ) -> impl Iterator<Item = (&'p ImageName, &'p ChannelName)> {
        let own = (&publish.image, &publish.channel);
        let images = bake.images().into_iter();
        images.filter(move |named| *named != own)
    }

    /// Whether the pipeline has a schedule or a base trigger.
    pub fn is_automatic(&self) -> bool {
        let mut triggers = self.triggers.iter();
        triggers.any(|trigger| !matches!(trigger, PipelineTrigger::Git(_)))
    }

    /// Whether a Git trigger matches the branch. True if the pipeline has no Git trigger.
    pub fn matches_branch(&self, branch: &str) -> bool {
        let mut pushes = self.git_triggers().peekable();
        pushes.peek().is_none() || pushes.any(|git| git.matches_branch(branch))
    }

    /// The Git triggers.
    pub fn git_triggers(&self) -> impl Iterator<Item = &GitTrigger> {
        self.triggers.iter().filter_map(|trigger| match trigger {
            PipelineTrigger::Git(git) => Some(git),
            PipelineTrigger::Cron(_) | PipelineTrigger::Base => None,
        })
    }
}
