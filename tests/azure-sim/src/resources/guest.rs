//! Guest behaviour: rules determine script results, and every run is recorded.
//!
//! Nothing is executed unless a test sets a [`ScriptRunner`]. A rule matches by a text in the
//! script. Without a rule, a script prints nothing, exits with zero and takes the recorded time.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::state::{Guests, Rule, Run};
use crate::time::Moment;
use crate::wire::json;

/// Maximum number of recorded runs.
const REMEMBERED: usize = 100_000;
/// Bytes of script output that Azure retains.
const OUTPUT_BYTES: usize = 4096;
/// The handler reports the output of a running script at this interval (`updateStatusInSeconds`).
const REPORT_MS: u64 = 30_000;

/// The end of an output, which is all that the handler reports.
fn tail(text: &str) -> &str {
    let from = text.len().saturating_sub(OUTPUT_BYTES);
    (from..text.len())
        .find_map(|at| text.get(at..))
        .unwrap_or_default()
}

impl Guests {
    /// Adds a rule: `{"contains", "exitCode", "stdout", "stderr", "ms", "detachedFails", "unreported"}`.
    /// The last one that matches applies.
    pub fn add(&mut self, rule: &Value) {
        let words = |name: &str| json::text(rule, name).unwrap_or_default().to_owned();
        self.rules.push(Rule {
            contains: words("contains"),
            exit: json::at(rule, "exitCode")
                .and_then(Value::as_i64)
                .unwrap_or(0),
            stdout: words("stdout"),
            stderr: words("stderr"),
            ms: json::number(rule, "ms"),
            detached_fails: rule["detachedFails"] == true,
            unreported: rule["unreported"] == true,
        });
    }

    /// Sets the health state of instances whose id or image contains this text. The last match
    /// wins.
    pub fn set_health(&mut self, contains: &str, state: &str) {
        let rule = (contains.to_ascii_lowercase(), state.to_ascii_lowercase());
        self.health.push(rule);
    }

    /// Records the user data of a VM, a set's model or an instance. An empty value removes it.
    pub(super) fn set_user_data(&mut self, id: &str, encoded: &str) {
        let text = STANDARD.decode(encoded).unwrap_or_default();
        let text = String::from_utf8_lossy(&text).into_owned();
        match text.is_empty() {
            true => self.given.remove(&id.to_ascii_lowercase()),
            false => self.given.insert(id.to_ascii_lowercase(), text),
        };
    }

    /// Gives an instance the user data of its set's model.
    pub(super) fn inherit_user_data(&mut self, set: &str, instance: &str) {
        let encoded = STANDARD.encode(self.user_data_of(set).unwrap_or_default());
        self.set_user_data(instance, &encoded);
    }

    /// Adds the user data to a body at `path`, if the read asks for it.
    pub(super) fn show_user_data(&self, id: &str, expand: &str, path: &str, body: &mut Value) {
        if let Some(data) = self.user_data_of(id)
            && expand.eq_ignore_ascii_case("userData")
        {
            json::set(body, path, STANDARD.encode(data));
        }
    }

    /// The user data of a VM, a set's model or an instance.
    #[must_use]
    pub fn user_data_of(&self, id: &str) -> Option<&str> {
        self.given.get(&id.to_ascii_lowercase()).map(String::as_str)
    }

    /// The user data that each VM would read from its metadata service.
    #[must_use]
    pub fn user_data(&self) -> Value {
        json!(self.given)
    }

    /// An instance's health state: `healthy` unless a rule overrides it.
    #[must_use]
    pub fn health(&self, instance: &str, image: &str) -> String {
        let about = [instance.to_ascii_lowercase(), image.to_ascii_lowercase()];
        let fits = |(text, _): &&(String, String)| about.iter().any(|one| one.contains(text));
        let rule = self.health.iter().rev().find(fits);
        rule.map_or_else(|| "healthy".to_owned(), |(_, state)| state.clone())
    }

    /// The recorded runs, with VM, script and time.
    #[must_use]
    pub fn runs_json(&self) -> Value {
        let one = |(machine, script, at): &(String, String, Moment)| json!({"machine": machine, "script": script, "at": at.rfc3339()});
        self.runs.iter().map(one).collect()
    }

    /// Runs a script. It takes `usual_ms` unless a rule sets a duration.
    pub fn run(
        &mut self,
        machine: &str,
        script: &str,
        now: Moment,
        usual_ms: u64,
        limit_ms: Option<u64>,
    ) -> Run {
        if self.runs.len() < REMEMBERED {
            self.runs.push((machine.to_owned(), script.to_owned(), now));
        }
        let rule = self
            .rules
            .iter()
            .rev()
            .find(|rule| script.contains(&rule.contains));
        let ms = rule.and_then(|rule| rule.ms).unwrap_or(usual_ms);
        let timed_out = limit_ms.is_some_and(|limit| ms > limit);
        Run {
            began: now,
            ends: now.after(limit_ms.map_or(ms, |limit| ms.min(limit))),
            exit: rule.map_or(0, |rule| rule.exit),
            stdout: rule.map_or_else(String::new, |rule| rule.stdout.clone()),
            stderr: rule.map_or_else(String::new, |rule| rule.stderr.clone()),
            timed_out,
            sequence: 0,
            detached_fails: rule.is_some_and(|rule| rule.detached_fails),
            unreported: rule.is_some_and(|rule| rule.unreported),
        }
    }
}

impl Run {
    /// The run as it appears in the Run Command action's response.
    #[must_use]
    pub fn output(&self) -> Value {
        let said = format!(
            "Enable succeeded: \n[stdout]\n{}\n[stderr]\n{}",
            tail(&self.stdout),
            tail(&self.stderr)
        );
        json!({"value": [{
            "code": "ProvisioningState/succeeded",
            "level": "Info",
            "displayStatus": "Provisioning succeeded",
            "message": said,
        }]})
    }

    /// The run as it appears in a managed Run Command's instance view.
    #[must_use]
    pub fn view(&self, now: Moment) -> Value {
        if self.ends > now {
            // Output lines appear at an even rate.
            let (whole, passed) = (self.ends.since(self.began), now.since(self.began));
            let by_now = |text: &str| {
                let lines = text.split_inclusive('\n');
                let all = lines.clone().count() as u64;
                let some = all * (passed - passed % REPORT_MS) / whole.max(1);
                let some = usize::try_from(some).unwrap_or(usize::MAX);
                tail(&lines.take(some).collect::<String>()).to_owned()
            };
            return json!({
                "executionState": "Running",
                "executionMessage": "Execution in progress",
                "output": by_now(&self.stdout),
                "error": by_now(&self.stderr),
                "startTime": self.began.rfc3339(),
            });
        }
        json!({
            "executionState": match (self.timed_out, self.exit) {
                (false, 0) => "Succeeded",
                // The Linux handler never reports `TimedOut` (commandProcessor.go in
                // Azure/run-command-handler-linux).
                _ => "Failed",
            },
            "executionMessage": if self.timed_out { "Execution timed out" } else { "Execution completed" },
            "exitCode": if self.timed_out { -1 } else { self.exit },
            "output": tail(&self.stdout),
            "error": tail(&self.stderr),
            "startTime": self.began.rfc3339(),
            "endTime": self.ends.rfc3339(),
        })
    }

    /// Whether the script succeeded.
    #[must_use]
    pub fn succeeded(&self) -> bool {
        !self.timed_out && self.exit == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::BEGINNING;

    #[test]
    fn the_last_four_kibibytes_are_reported_every_thirty_seconds() {
        let lines: Vec<String> = (0..2000).map(|line| format!("{line:07}\n")).collect();
        let mut guests = Guests::default();
        guests.add(&json!({"stdout": lines.concat()}));
        let run = guests.run("vm", "script", BEGINNING, 60_000, None);
        let output = |ms| run.view(BEGINNING.after(ms))["output"].clone();
        assert_eq!(output(29_000), "");
        assert_eq!(output(59_000), lines[488..1000].concat());
        assert_eq!(output(60_000), lines[1488..].concat());
    }
}
