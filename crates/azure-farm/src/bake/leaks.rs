//! Searches the files that a step changed in its VM for the step's secrets, before the snapshot.

use std::fmt::Write as _;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use oast_daemon::secret::Secret;
use oast_model::pipeline::OsFamily;
use oast_worker::bake::leaks::{NAMED_FILES_MAX, SecretLeak, WatchedSecret};
use oast_worker::runner::AttemptError;

use super::backend::VmBackend;
use super::machine::ScriptResult;

/// Records when a step with secrets starts. File times are coarse, so the mark is slightly earlier.
pub(super) const MARK_START: &str =
    "mkdir -p /run/oast; touch -d '2 seconds ago' /run/oast/start\n";
/// The mount points of the VM's disk, as shell words.
const DISK_MOUNTS: &str = "/ $(findmnt -rn -t ext4,xfs,btrfs -o TARGET | grep -vx /)";
/// Prints those of its arguments that contain a pattern. It fails if `grep` cannot read a file that
/// still exists; finding nothing is a success.
const SEARCH_FILES: &str = "search() { grep -laF -f /run/oast/forms -- \"$@\"; [ $? -le 1 ]; }; \
    search \"$@\" || for file; do search \"$file\" || [ ! -e \"$file\" ] || exit 1; done";
/// Time limit of one search.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(15 * 60);

impl VmBackend<'_> {
    /// Fails or warns if the step that the Run Command `step_name` ran has stored a secret.
    pub(super) async fn check_for_leaks(
        &mut self,
        index: usize,
        step_name: &str,
    ) -> Result<(), AttemptError> {
        let (secrets, label) = (self.bake.watched_secrets(index), self.bake.label(index));
        if secrets.is_empty() {
            return Ok(());
        }
        if self.base.os == OsFamily::Windows {
            let note = "warning: Windows disks are not searched for secrets; check that this \
                        step does not store any";
            self.log_step(label.number, note);
            return Ok(());
        }
        let (name, script) = (
            format!("{step_name}-leaks"),
            search_script(secrets.len(), DISK_MOUNTS),
        );
        let parameters = secret_pattern_parameters(&secrets);
        let searching = self
            .vm
            .run(&name, script, SEARCH_TIMEOUT, parameters, |_, _| {});
        let problem = match searching.await? {
            ScriptResult::Ran {
                exit: 0, output, ..
            } => {
                return self
                    .bake
                    .report_leaks(index, &parse_leaks(&output, &secrets));
            }
            ScriptResult::Ran { exit, error, .. } => format!("exit code {exit}: {}", error.trim()),
            ScriptResult::Late => "it timed out".to_owned(),
            ScriptResult::Off => "the VM powered off".to_owned(),
            ScriptResult::Gone => "the VM was evicted".to_owned(),
        };
        Err(AttemptError::errored(format!(
            "cannot search the files of {label} for secrets: {problem}"
        )))
    }
}

/// One protected parameter per secret, with the patterns for `grep`. It matches within lines, so a
/// form with several lines is represented by its longest.
fn secret_pattern_parameters(secrets: &[WatchedSecret]) -> Vec<(String, Secret<String>)> {
    let parameter = |(number, secret): (usize, &WatchedSecret)| {
        let is_one_line = |form: &&[u8]| !form.contains(&b'\n');
        let mut patterns: Vec<&[u8]> = secret.forms.texts().filter(is_one_line).collect();
        for form in secret.forms.texts().filter(|form| !is_one_line(form)) {
            if !form.starts_with(b"-----BEGIN") {
                patterns.extend(
                    form.split(|byte| *byte == b'\n')
                        .max_by_key(|line| line.len()),
                );
            }
        }
        let encoded = STANDARD.encode(patterns.join(&b'\n'));
        (format!("OAST_FORMS_{number}"), Secret::new(encoded))
    };
    secrets.iter().enumerate().map(parameter).collect()
}

/// Prints `NUMBER PATH` for the first files below `roots` that changed and contain a secret. The
/// Azure agent's folders hold the step's output, until its Run Command is deleted.
fn search_script(secret_count: usize, roots: &str) -> String {
    let mut script = "set -e\numask 077\nexport LC_ALL=C\n[ -e /run/oast/start ]\ntrap 'rm -f /run/oast/forms /run/oast/found' EXIT\n".to_owned();
    for number in 0..secret_count {
        let _ = writeln!(
            script,
            "printf %s \"$OAST_FORMS_{number}\" | base64 -d > /run/oast/forms\n\
             find {roots} -ignore_readdir_race -xdev \\( -path /var/lib/waagent -o -path /var/log/azure \\) -prune -o -type f -cnewer /run/oast/start \
             -exec sh -c '{SEARCH_FILES}' sh {{}} + > /run/oast/found\n\
             sort -u /run/oast/found | head -n {} | sed 's/^/{number} /'",
            NAMED_FILES_MAX + 1
        );
    }
    script
}

fn parse_leaks(output: &str, secrets: &[WatchedSecret]) -> Vec<SecretLeak> {
    let leak = |line: &str| {
        let (number, path) = line.split_once(' ')?;
        Some(SecretLeak {
            path: path.to_owned(),
            secret: secrets.get(number.parse::<usize>().ok()?)?.name.clone(),
        })
    };
    output.lines().filter_map(leak).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Command;

    use oast_worker::secret_forms::SecretForms;

    use super::*;

    #[test]
    fn a_real_shell_finds_the_files_that_contain_a_secret() {
        let folder = tempfile::tempdir().expect("a folder");
        let (run, disk) = (folder.path().join("run"), folder.path().join("disk"));
        fs::create_dir(&disk).expect("a folder");
        let values = [
            ("token", "deploy:correct-horse"),
            ("short", "abc"),
            ("notes", "one\na second and longer line\n"),
        ];
        let secrets = values.map(|(name, value)| WatchedSecret {
            name: name.parse().expect("a name"),
            forms: SecretForms::for_files(value),
        });
        let step = format!(
            "cd {}\necho 'pw=correct-horse' > 'my settings'\necho abc one > clean\nprintf 'one\\na second and longer line\\n' > notes\n",
            disk.display()
        );
        let search = search_script(secrets.len(), &disk.display().to_string());
        let script = format!("{MARK_START}{step}{search}");
        let script = script.replace("/run/oast", &run.display().to_string());
        let parameters = secret_pattern_parameters(&secrets);
        let ran = Command::new("/bin/sh")
            .args(["-c", &script])
            .envs(
                parameters
                    .iter()
                    .map(|(name, value)| (name, value.expose())),
            )
            .output()
            .expect("a shell");
        assert!(ran.status.success(), "{ran:?}");

        let leaks = parse_leaks(&String::from_utf8_lossy(&ran.stdout), &secrets);
        let leaks = leaks
            .iter()
            .map(|leak| format!("{} {}", leak.secret, leak.path));
        let disk = disk.display();
        assert_eq!(
            leaks.collect::<Vec<String>>(),
            [
                format!("token {disk}/my settings"),
                format!("notes {disk}/notes")
            ]
        );
        assert!(!run.join("forms").exists());

        // A search that does not work must not count as clean.
        let broken = Command::new("/bin/sh")
            .args(["-c", &script.replace("grep -laF", "grep --no-such-option")])
            .output()
            .expect("a shell");
        assert!(!broken.status.success(), "{broken:?}");
        assert!(!run.join("forms").exists());
    }
}
