//! A Fleet's `hooks` and `jobs`: when it runs the commands of its image's `app`.

use serde::{Deserialize, Serialize};

use super::FleetSpec;
use crate::format::*;
use crate::pipeline::{is_default, read_cron, read_timezone};

const COMMAND_NAME: FixedText<String> = FixedText(read_command_name);
const HOOK_LIST: BoundedList<CustomFormat<FleetHook>> =
    ListOf(HOOK).at_most(16, "a list of hooks can have at most $MAX entries");

/// Commands that run once per rollout, each in a temporary instance of the new release.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "`hooks`",
    hint(
        "when",
        "set it on each hook: `before: [{ command: migrate, when: always }]`"
    ),
    hint("pre release", "use `before: [migrate]`"),
    hint("post", "use `after: [warm]`")
)]
pub struct FleetHooks {
    /// Commands that run in order before the first batch. A failure ends the rollout.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(HOOK_LIST)]
    #[since(Feature::FleetCommands)]
    pub before: Vec<FleetHook>,
    /// Commands that run in order after the last batch. A failure counts as a failed gate.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(HOOK_LIST)]
    #[since(Feature::FleetCommands)]
    pub after: Vec<FleetHook>,
}

/// One hook. A command's name alone is short for `{ command: NAME }`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a hook",
    hint(
        "timeout irreversible",
        "set it on the command in the pipeline's `app.commands`"
    )
)]
pub struct FleetHook {
    /// Name of an entry of the pipeline's `app.commands`.
    #[key(COMMAND_NAME)]
    #[since(Feature::FleetCommands)]
    pub command: String,
    /// Rollouts that run it. `version`: those of another version. `always`: also those that change
    /// only settings.
    #[serde(default, skip_serializing_if = "is_default")]
    #[key(default)]
    #[since(Feature::FleetCommands)]
    pub when: HookCondition,
}

/// The rollouts that run a hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, FileKeyword)]
#[serde(rename_all = "snake_case")]
#[keys(what = "a hook's `when`")]
pub enum HookCondition {
    /// Those of another version.
    #[default]
    #[since(Feature::FleetCommands)]
    Version,
    /// Also those that change only settings.
    #[since(Feature::FleetCommands)]
    Always,
}

const HOOK: CustomFormat<FleetHook> = CustomFormat {
    read: |reader, node| match node.scalar() {
        Some(_) => Some(FleetHook {
            command: read_command_name(reader, node)?,
            when: HookCondition::Version,
        }),
        None => FleetHook::FORMAT.read(reader, node),
    },
    print: |hook| match hook.when {
        HookCondition::Version => hook.command.as_str().into(),
        HookCondition::Always => FleetHook::FORMAT.print(hook),
    },
    schema: |definitions| json!({ "anyOf": [of_type("string"), FleetHook::FORMAT.schema(definitions)] }),
};

/// A command that runs on a schedule, in a temporary instance of the fleet's good release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a job",
    if_text(
        DiagnosticCode::WrongType,
        "a job must be a map of keys and values",
        "use `{ command: $TEXT, cron: \"0 3 * * *\" }`"
    ),
    hint("schedule", "use `cron` instead"),
    hint("timeout", "set it on the command in the pipeline's `app.commands`")
)]
pub struct FleetJob {
    /// Name of an entry of the pipeline's `app.commands`.
    #[key(COMMAND_NAME)]
    #[since(Feature::FleetCommands)]
    pub command: String,
    /// Cron expression: minute, hour, day of month, month and day of week. Shortcuts such as
    /// `@daily` also work.
    #[key(FixedText(read_cron))]
    #[since(Feature::FleetCommands)]
    pub cron: String,
    /// IANA time zone of the schedule, such as `Europe/Berlin`.
    #[key(FixedText(read_timezone), default = "UTC".to_owned())]
    #[since(Feature::FleetCommands)]
    pub timezone: String,
}

impl FleetSpec {
    /// The commands that its hooks and jobs name, each with its key.
    pub fn named_commands(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let before = self.hooks.before.iter();
        let before = before.map(|hook| ("hooks.before", hook.command.as_str()));
        let after = self.hooks.after.iter();
        let after = after.map(|hook| ("hooks.after", hook.command.as_str()));
        let jobs = self.jobs.iter().map(|job| ("jobs", job.command.as_str()));
        before.chain(after).chain(jobs)
    }
}

fn read_command_name(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let text = reader.fixed(node, "a command name")?;
    if crate::names::check(text).is_ok() {
        return Some(text.to_owned());
    }
    let message = format!(
        "`{}` is not a valid command name",
        shorten_for_message(text)
    );
    let hint = "put the command line in the pipeline's `app.commands`, and use its name here";
    reader.error_hint(DiagnosticCode::Name, node.place, message, hint);
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resource::{Resource, parse_resources};

    fn read(keys: &str) -> Result<FleetSpec, String> {
        let text = format!(
            "apiVersion: oast/v1\nkind: Fleet\nname: shop\nspec:\n  team: shop\n  provider: local\n  sets: [{{ name: a, count: 1 }}]\n  channel: {{ image: shop, channel: stable }}\n  {keys}\n"
        );
        let checked = parse_resources("farm.yaml", &text);
        match checked.value.and_then(|mut all| all.pop()) {
            Some(Resource::Fleet(fleet)) => Ok(fleet),
            _ => {
                let told = |one: &crate::document::Diagnostic| format!("{one} {:?}", one.hint);
                Err(checked.problems.iter().map(told).collect())
            }
        }
    }

    #[test]
    fn a_hook_is_a_name_or_a_map() {
        let fleet = read("hooks: { before: [migrate, { command: seed, when: always }] }");
        let hooks = fleet.expect("a fleet").hooks;
        let conditions: Vec<_> = hooks.before.iter().map(|hook| hook.when).collect();
        assert_eq!(conditions, [HookCondition::Version, HookCondition::Always]);
        let printed = json!({ "before": ["migrate", { "command": "seed", "when": "always" }] });
        assert_eq!(FleetHooks::FORMAT.print(&hooks), printed);
    }

    #[test]
    fn mistakes_in_hooks_and_jobs_name_their_fix() {
        for (keys, fix) in [
            ("hooks: { before: [node migrate.js] }", "app.commands"),
            ("hooks: { before: [migrate], when: always }", "each hook"),
            (
                "hooks: { after: [{ command: warm, timeout: 1m }] }",
                "app.commands",
            ),
            ("jobs: [prune]", "command: prune, cron"),
            (
                "jobs: [{ command: prune, cron: nightly }]",
                "not a valid schedule",
            ),
            (
                "jobs: [{ command: prune, cron: '@daily', timezone: Berlin }]",
                "time zone",
            ),
        ] {
            let report = read(keys).expect_err(keys);
            assert!(report.contains(fix), "{keys}: {report}");
        }
    }
}
