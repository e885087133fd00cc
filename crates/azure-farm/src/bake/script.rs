//! Renders a step as a Linux shell script. [`oast_worker::windows`] has the scripts for Windows.
//!
//! A step finds the files of the commit under [`FILES`], unpacked from a disk that came with the
//! machine, and its secrets as protected parameters, which cannot be read back. Neither reaches the
//! snapshot, because `/run` is in memory.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use oast_artifacts::Digest;
use oast_model::pipeline::{
    CopyFiles, CopySource, OsFamily, PackagesStep, RunStep, SHELL, SecretDelivery, StepAction,
    SystemdStep,
};
use oast_worker::bake::key::{StepEnvironment, last_segment};

use super::stage_copy::STAGE_FILES;

/// Files of the commit.
const FILES: &str = "/run/oast/files";
/// The directory in the archive with the files of the step of `app`.
pub(super) const APP_FILES: &str = ".oast-app";
/// The directory for secrets that are delivered as files, as in the `disk` engine.
const SECRETS: &str = "/run/secrets";

/// Quotes a string as one shell word.
fn shell_quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// A heredoc delimiter that does not occur as a line of the text.
fn heredoc_delimiter(text: &str) -> String {
    format!("END-{}", Digest::of(text.as_bytes()).short())
}

/// The name of the parameter that passes a secret to the script.
pub(super) fn secret_parameter_name(delivery: &SecretDelivery) -> String {
    match delivery {
        SecretDelivery::Env(name) => name.clone(),
        SecretDelivery::File(name) => {
            let plain = name
                .chars()
                .map(|c| if c.is_ascii_alphanumeric() { c } else { '_' });
            format!("OAST_{}", plain.collect::<String>())
        }
    }
}

/// The VM reboots after each step, and systems usually clear `/tmp` at boot or keep it in memory.
/// Steps leave files there for later steps, so it is preserved until [`generalize_script`].
const KEEP_TMP: &str = "\
if [ ! -e /var/lib/oast-tmp ]; then
  for unit in /etc/tmpfiles.d/tmp.conf /etc/systemd/system/tmp.mount; do
    [ -e \"$unit\" ] || { ln -s /dev/null \"$unit\" && echo \"$unit\" >> /var/lib/oast-tmp; }
  done
  if mountpoint -q /tmp; then umount -l /tmp; fi
fi
";

/// Updates the package lists. A booting system may be doing that too, and apt has no timeout for
/// their lock.
const APT_UPDATE: &str = r#"tries=0
until output=$(LC_ALL=C apt-get update 2>&1); do
  tries=$((tries + 1))
  case $output in *'Could not get lock'*) if [ $tries -lt 60 ]; then sleep 5; continue; fi;; esac
  printf '%s\n' "$output" >&2
  exit 100
done
printf '%s\n' "$output"
"#;

/// Sets `$disk` to the data disk at LUN 0. On NVMe sizes, only images with azure-vm-utils have a
/// link to it; the remote disk controller exposes LUN N as namespace N + 2.
const FIND_DISK: &str = r#"disk=
for link in /dev/disk/azure/scsi1/lun0 /dev/disk/azure/data/by-lun/0; do
  if [ -e "$link" ]; then disk=$link; break; fi
done
[ -n "$disk" ] || for device in /sys/block/nvme*n*; do
  if grep -qs '^MSFT NVMe Accelerator' "$device/device/model" && grep -qsx 2 "$device/nsid" && [ -e "/dev/${device##*/}" ]; then
    disk=/dev/${device##*/}
  fi
done
[ -n "$disk" ] || { echo 'the VM has no data disk at LUN 0 with the files of the commit; install azure-vm-utils in the base image' >&2; exit 1; }
"#;

/// Converts the file `$script` as `unix_text` does for the disk engine. Each step unpacks its own
/// files, so a `copy` of the same file is not affected.
const UNIX_TEXT: &str = r#"if [ "$(LC_ALL=C tr -dc '\000' < "$script" | wc -c)" -eq 0 ]; then
  LC_ALL=C sed -i -e '1s/^\xef\xbb\xbf//' -e 's/\r$//' "$script"
fi
"#;

/// Runs a command as the user `$1`, in that user's home and with `sudo` for its duration, and sets
/// `$status`. A template may have deleted the account by now; root then runs the command.
const LOG_IN: &str = r##"status=0
(
  login=$1; shift
  id "$login" >/dev/null 2>&1 || login=root
  rule=/etc/sudoers.d/zz-oast-step
  trap 'rm -f $rule' EXIT
  if [ -d /etc/sudoers.d ]; then (umask 337; echo "#$(id -u "$login") ALL=(ALL:ALL) NOPASSWD: ALL" > $rule); fi
  cd "$(getent passwd "$login" | cut -d: -f6)" 2>/dev/null || cd /
  runuser -u "$login" -- "$@"
) || status=$?
"##;

/// Copies `$from` to `$to` as `scp -r` does for the user `$owner`. `$name` is the source's name,
/// and is empty for the content of a directory. `cp` leaves existing files their owner and mode.
const UPLOAD: &str = r#"id "$owner" >/dev/null 2>&1 || owner=root
case $to in '~/'*) to=$(getent passwd "$owner" | cut -d: -f6)/${to#'~/'} ;; esac
if [ -n "$name" ] && { [ -d "$to" ] || { [ ! -d "$from" ] && [ "${to%/}" != "$to" ]; }; }; then to=${to%/}/$name; fi
as_owner() { if [ "$owner" = root ]; then "$@"; else runuser -u "$owner" -- "$@"; fi; }
if [ -d "$from" ]; then as_owner mkdir -p "$to"; as_owner cp -RL "$from/." "$to/"
else as_owner mkdir -p "$(dirname "$to")"; as_owner cp -L "$from" "$to"; fi
"#;

/// Renders the script of a step that does more than change a setting.
pub(super) fn render_step(action: &StepAction, state: &StepEnvironment) -> String {
    let mut script =
        format!("set -e\nexport DEBIAN_FRONTEND=noninteractive HOME=/root\n{KEEP_TMP}");
    if !action.sources().is_empty() || matches!(action, StepAction::App(_)) {
        let _ = write!(
            script,
            "{FIND_DISK}mkdir -p {FILES}\ntar --no-same-owner -xf \"$disk\" -C {FILES}\n"
        );
    }
    match action {
        StepAction::Run(run) => run_linux(&mut script, run, state),
        StepAction::Copy(copy) => copy_linux(&mut script, copy),
        StepAction::Packages(packages) => append_package_install(&mut script, packages),
        StepAction::Systemd(units) => append_systemd_commands(&mut script, units),
        // The caller appends the layer's own script.
        StepAction::App(_) => {
            let _ = writeln!(script, "from={FILES}/{APP_FILES}");
        }
        // Settings have no script, and playbooks are rejected when the pipeline is checked.
        StepAction::Env(_)
        | StepAction::Workdir(_)
        | StepAction::User(_)
        | StepAction::Ansible(_) => {}
        // Only stages have them, and no stage runs in the VM.
        StepAction::Instruction(_) => {}
    }
    script
}

fn run_linux(script: &mut String, run: &RunStep, state: &StepEnvironment) {
    if !run.secrets.is_empty() {
        script.push_str(super::leaks::MARK_START);
    }
    let variables: BTreeMap<&String, &String> = state.env.iter().chain(&run.env).collect();
    for (name, text) in variables {
        let _ = writeln!(script, "export {name}={}", shell_quote(text));
    }
    for secret in &run.secrets {
        if let SecretDelivery::File(name) = &secret.delivery {
            let (path, from) = (
                shell_quote(&format!("{SECRETS}/{name}")),
                secret_parameter_name(&secret.delivery),
            );
            let _ = writeln!(
                script,
                "mkdir -p {SECRETS}; (umask 077; printf %s \"${from}\" > {path}); unset {from}; export OAST_SECRETS={SECRETS}"
            );
        }
    }
    let args: String = run
        .args
        .iter()
        .flat_map(|arg| [" ".to_owned(), shell_quote(arg)])
        .collect();
    let command = match &run.script {
        Some(path) => {
            let path = shell_quote(&format!("{FILES}/{}", path.trim_start_matches("./")));
            // A subshell, because the step may have its own variable `script`.
            let _ = writeln!(script, "(script={path}\n{UNIX_TEXT})");
            // A script's shebang line selects its interpreter. Without one, the calling shell would
            // run it and ignore failed commands.
            match run.shell.as_str() {
                SHELL => format!(
                    "chmod +x {path}\nset -- {path}{args}\ncase $(head -c 4 \"$1\") in '#!'* | ?ELF) ;; *) set -- {SHELL} \"$@\" ;; esac\n"
                ),
                shell => format!("set -- {shell} {path}{args}\n"),
            }
        }
        None if !run.exec.is_empty() => {
            let words: Vec<String> = run.exec.iter().map(|word| shell_quote(word)).collect();
            // `env` finds a program where the shell would find its own builtin.
            format!("set -- env -- {}\n", words.join(" "))
        }
        None => {
            let end = heredoc_delimiter(&run.command);
            format!(
                "mkdir -p /run/oast\ncat > /run/oast/step <<'{end}'\n{}\n{end}\nset -- {} /run/oast/step{args}\n",
                run.command, run.shell
            )
        }
    };
    script.push_str(&command);
    if let Some(launcher) = &run.launcher {
        let path = match &run.script {
            Some(path) => format!("{FILES}/{}", path.trim_start_matches("./")),
            None => "/run/oast/step".to_owned(),
        };
        let (launcher, path) = (shell_quote(launcher), shell_quote(&path));
        let _ = writeln!(script, "set -- /bin/sh -c {launcher} oast {path}");
    }
    if let Some(login) = run.login.as_deref().filter(|_| state.user.is_none()) {
        let _ = writeln!(
            script,
            "set -- {} \"$@\"\n{LOG_IN}rm -rf {SECRETS}; exit $status",
            shell_quote(login)
        );
        return;
    }
    let folder = shell_quote(&state.workdir);
    let _ = writeln!(script, "mkdir -p {folder}; cd {folder}");
    match state
        .user
        .as_deref()
        .map(|user| user.split_once(':').unwrap_or((user, "")))
    {
        None => script.push_str("status=0; \"$@\" || status=$?\n"),
        Some((user, group)) => {
            let group = match group {
                "" => String::new(),
                group => format!(" -g {}", shell_quote(group)),
            };
            let _ = writeln!(
                script,
                "status=0; runuser -u {}{group} -- \"$@\" || status=$?",
                shell_quote(user)
            );
        }
    }
    let _ = writeln!(script, "rm -rf {SECRETS}; exit $status");
}

fn copy_linux(script: &mut String, copy: &CopyFiles) {
    let name = shell_quote(last_segment(&copy.from));
    let to = shell_quote(&copy.to);
    match &copy.source {
        CopySource::Url { sha256 } => {
            let _ = write!(
                script,
                "mkdir -p /run/oast/web; from=/run/oast/web/{name}\n\
                 curl -fsSL --retry 3 -o \"$from\" {}\necho '{sha256}  '\"$from\" | sha256sum -c -\n",
                shell_quote(&copy.from)
            );
        }
        _ => {
            let from = copy.from.trim_start_matches("./").trim_end_matches('/');
            let _ = writeln!(script, "from={}", shell_quote(&format!("{FILES}/{from}")));
        }
    }
    if copy.upload {
        let owner = shell_quote(copy.owner.as_deref().unwrap_or("root"));
        let name = if copy.from.ends_with('/') {
            "''"
        } else {
            &name
        };
        let _ = write!(script, "to={to} name={name} owner={owner}\n{UPLOAD}");
        return;
    }
    if copy.source == CopySource::Commit {
        // The files of a commit have no dates. One for all keeps make from comparing them with each other.
        // Those of a cached stage may be older than what they replace, but Python's bytecode records
        // the dates of its sources.
        let undated = match copy.from.starts_with(STAGE_FILES) {
            true => "! -name '*.py'",
            false => "! -newermt @1",
        };
        let _ = writeln!(
            script,
            "find \"$from\" {undated} -exec touch -h -d \"@$(date +%s.%N)\" {{}} +"
        );
    }
    if let Some(mode) = copy.mode {
        // Directories get execute permission wherever they have read permission.
        let folders = mode | ((mode & 0o444) >> 2);
        let _ = write!(
            script,
            "find \"$from\" -type f -exec chmod {mode:o} {{}} +\nfind \"$from\" -type d -exec chmod {folders:o} {{}} +\n"
        );
    }
    if let Some(owner) = &copy.owner {
        let _ = writeln!(script, "chown -R -- {} \"$from\"", shell_quote(owner));
    }
    let _ = write!(
        script,
        "to={to}\nif [ -d \"$from\" ]; then mkdir -p \"$to\"; cp -a \"$from/.\" \"$to/\"\n\
         elif [ -d \"$to\" ] || [ \"${{to%/}}\" != \"$to\" ]; then mkdir -p \"$to\"; cp -a \"$from\" \"${{to%/}}/\"{name}\n\
         else mkdir -p \"$(dirname \"$to\")\"; cp -a \"$from\" \"$to\"; fi\n"
    );
}

fn append_package_install(script: &mut String, packages: &PackagesStep) {
    let names: Vec<String> = packages
        .install
        .iter()
        .map(|name| shell_quote(name))
        .collect();
    let recommends = match packages.recommends {
        true => "",
        false => " --no-install-recommends",
    };
    let _ = write!(
        script,
        "command -v apt-get >/dev/null || {{ echo 'this image has no apt-get: install packages in a run step' >&2; exit 1; }}\n\
         {APT_UPDATE}\
         apt-get -o DPkg::Lock::Timeout=300 -y install{recommends} -- {}\napt-get clean\n",
        names.join(" ")
    );
}

fn append_systemd_commands(script: &mut String, units: &SystemdStep) {
    for path in &units.install {
        let name = last_segment(path);
        let from = shell_quote(&format!("{FILES}/{}", path.trim_start_matches("./")));
        let to = shell_quote(&format!("/etc/systemd/system/{name}"));
        let _ = writeln!(script, "install -D -m 0644 -- {from} {to}");
    }
    for (verb, units) in &units.verbs()[1..] {
        if !units.is_empty() {
            let units: Vec<String> = units.iter().map(|unit| shell_quote(unit)).collect();
            let _ = writeln!(script, "systemctl {verb} -- {}", units.join(" "));
        }
    }
}

/// Returns the script that removes machine-specific state, so that other VMs can boot from the
/// disk. The VM is not started again afterwards.
///
/// On Linux the VM shuts itself down after the script has ended, because deprovisioning stops the
/// agent that reports script results (`stop_agent_service` in WALinuxAgent's
/// `pa/deprovision/default.py`).
pub(super) fn generalize_script(os: OsFamily) -> String {
    match os {
        OsFamily::Linux => include_str!("generalize.sh").to_owned(),
        OsFamily::Windows => oast_worker::windows::step::generalize_script().text,
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// The machine's shell runs it, with folders of this test in place of the machine's.
    fn played(script: &str, root: &std::path::Path) -> (i32, String) {
        let root = root.display().to_string();
        let script = script
            .replace(KEEP_TMP, "")
            .replace("/run/", &format!("{root}/run/"))
            .replace(" /srv", &format!(" {root}/srv"))
            .replace("'/srv", &format!("'{root}/srv"));
        let ran = Command::new("/bin/sh")
            .arg("-c")
            .arg(script)
            .output()
            .expect("a shell");
        let said = String::from_utf8_lossy(&ran.stdout).into_owned()
            + &String::from_utf8_lossy(&ran.stderr);
        (ran.status.code().unwrap_or(-1), said)
    }

    fn state() -> StepEnvironment {
        let mut state = StepEnvironment::fresh();
        state
            .env
            .insert("GREETING".to_owned(), "it's \"me\" $HOME".to_owned());
        state.workdir = "/srv/app".to_owned();
        state
    }

    #[test]
    fn a_command_finds_its_variables_its_folder_and_its_secrets_and_keeps_its_status() {
        let folder = tempfile::tempdir().expect("a folder");
        let mut run = RunStep::new("echo \"$GREETING\"; pwd\ncat \"$OAST_SECRETS/key\"\nexit 7");
        run.secrets.push(oast_model::pipeline::SecretUse {
            name: "key".parse().expect("a name"),
            delivery: SecretDelivery::File("key".to_owned()),
        });
        let script = render_step(&StepAction::Run(run), &state());
        let (status, said) = played(&format!("export OAST_key=sesame\n{script}"), folder.path());
        assert_eq!(status, 7, "{said}");
        assert!(said.contains("it's \"me\" $HOME"), "{said}");
        assert!(said.contains("/srv/app"), "{said}");
        assert!(said.contains("sesame"), "{said}");
        assert!(
            !folder.path().join("run/secrets").exists(),
            "a secret stays"
        );
    }

    #[test]
    fn the_arguments_of_exec_reach_the_program_unchanged() {
        let folder = tempfile::tempdir().expect("a folder");
        let run = RunStep {
            exec: ["printf", "<%s>", "it's $HOME", "*"]
                .map(str::to_owned)
                .to_vec(),
            ..RunStep::new("")
        };
        let script = render_step(&StepAction::Run(run), &state());
        let (status, said) = played(&script, folder.path());
        assert_eq!(status, 0, "{said}");
        assert!(said.contains("<it's $HOME><*>"), "{said}");
    }

    #[test]
    fn files_land_where_the_other_engine_puts_them() {
        let folder = tempfile::tempdir().expect("a folder");
        let files = folder.path().join("run/oast/files/site");
        std::fs::create_dir_all(&files).expect("a folder");
        std::fs::write(files.join("index.html"), "hello").expect("a file");
        let copy = |from: &str, to: &str| {
            StepAction::Copy(CopyFiles {
                mode: Some(0o640),
                ..CopyFiles::new(from, to)
            })
        };
        for (from, to, lands) in [
            ("site", "/srv/www", "srv/www/index.html"),
            ("site/index.html", "/srv/one/", "srv/one/index.html"),
            ("./site/index.html", "/srv/page", "srv/page"),
        ] {
            let script = render_step(&copy(from, to), &state());
            // What was unpacked is there already.
            let (unpack, copying) = script.split_once("from=").expect("a copy");
            assert!(unpack.contains("tar "), "{unpack}");
            let (status, said) = played(&format!("set -e\nfrom={copying}"), folder.path());
            assert_eq!(status, 0, "{said}");
            let text = std::fs::read_to_string(folder.path().join(lands));
            assert_eq!(text.expect("copied"), "hello");
        }
    }

    #[test]
    fn a_stages_files_get_the_time_of_their_copy_except_pythons_sources() {
        let folder = tempfile::tempdir().expect("a folder");
        let from = format!("{STAGE_FILES}/0/files");
        let files = folder.path().join("run/oast/files").join(&from);
        std::fs::create_dir_all(&files).expect("a folder");
        let built = std::time::UNIX_EPOCH + std::time::Duration::from_secs(1_700_000_000);
        for name in ["page.html", "app.py"] {
            let file = std::fs::File::create(files.join(name)).expect("a file");
            file.set_modified(built).expect("a date");
        }
        let copy = StepAction::Copy(CopyFiles::new(from, "/srv/app"));
        let script = render_step(&copy, &state());
        let (_, copying) = script.split_once("from=").expect("a copy");
        let (status, said) = played(&format!("set -e\nfrom={copying}"), folder.path());
        assert_eq!(status, 0, "{said}");
        let date = |name: &str| {
            let metadata = folder.path().join("srv/app").join(name).metadata();
            metadata.and_then(|file| file.modified()).expect("copied")
        };
        assert!(date("page.html") > built && date("app.py") == built);
    }

    #[test]
    fn an_upload_follows_the_rules_of_scp() {
        let folder = tempfile::tempdir().expect("a folder");
        let files = folder.path().join("run/oast/files/site");
        std::fs::create_dir_all(&files).expect("a folder");
        std::fs::write(files.join("index.html"), "hello").expect("a file");
        for (from, to, lands) in [
            ("site", "/srv/www", "srv/www/index.html"),
            ("site", "/srv/www", "srv/www/site/index.html"),
            (
                "site/",
                "/srv/www/site/more",
                "srv/www/site/more/index.html",
            ),
            ("site/index.html", "/srv/page", "srv/page"),
        ] {
            let upload = CopyFiles {
                upload: true,
                ..CopyFiles::new(from, to)
            };
            let mut script = "set -e\n".to_owned();
            copy_linux(&mut script, &upload);
            let (status, said) = played(&script, folder.path());
            assert_eq!(status, 0, "{said}");
            assert!(folder.path().join(lands).is_file(), "{from} to {to}");
        }
    }

    #[test]
    fn a_launcher_starts_the_script() {
        let folder = tempfile::tempdir().expect("a folder");
        let run = RunStep {
            launcher: Some("echo \"it's\"; cat \"$1\"".to_owned()),
            ..RunStep::new("text")
        };
        let mut script = "set -e\n".to_owned();
        run_linux(&mut script, &run, &state());
        assert_eq!(
            played(&script, folder.path()),
            (0, "it's\ntext\n".to_owned())
        );
    }

    #[test]
    fn a_script_with_windows_line_endings_runs_and_one_with_a_payload_stays_unchanged() {
        let folder = tempfile::tempdir().expect("a folder");
        let files = folder.path().join("run/oast/files");
        std::fs::create_dir_all(&files).expect("a folder");
        let mut run = RunStep::new("");
        run.script = Some("setup.sh".to_owned());
        run.args = vec!["a b".to_owned()];
        let mut script = "set -e\n".to_owned();
        run_linux(&mut script, &run, &state());
        let windows = "\u{feff}#!/bin/sh\r\nif true; then\r\n  echo \"$1\"\r\nfi\r\n";
        std::fs::write(files.join("setup.sh"), windows).expect("a file");
        assert_eq!(played(&script, folder.path()), (0, "a b\n".to_owned()));

        let payload = "#!/bin/sh\ntail -c 3 \"$0\"\nexit\n\0\r\n";
        std::fs::write(files.join("setup.sh"), payload).expect("a file");
        assert_eq!(played(&script, folder.path()), (0, "\0\r\n".to_owned()));
    }

    #[test]
    fn a_script_without_a_shebang_line_stops_at_its_first_error() {
        let folder = tempfile::tempdir().expect("a folder");
        let files = folder.path().join("run/oast/files");
        std::fs::create_dir_all(&files).expect("a folder");
        let mut run = RunStep::new("");
        run.script = Some("setup.sh".to_owned());
        let mut script = "set -e\n".to_owned();
        run_linux(&mut script, &run, &state());
        for (text, status, output) in [
            ("echo one\nfalse\necho two\n", 1, "one\n"),
            ("#!/bin/sh\necho one\nfalse\necho two\n", 0, "one\ntwo\n"),
        ] {
            std::fs::write(files.join("setup.sh"), text).expect("a file");
            assert_eq!(played(&script, folder.path()), (status, output.to_owned()));
        }
    }

    #[test]
    fn the_files_disk_is_found_on_nvme_without_udev_links() {
        let folder = tempfile::tempdir().expect("a folder");
        let root = folder.path().display().to_string();
        let script = format!("set -e\n{FIND_DISK}echo \"$disk\"")
            .replace("/dev/", &format!("{root}/dev/"))
            .replace("/sys/", &format!("{root}/sys/"));
        let attach = |name: &str, model: &str, namespace: &str| {
            let device = folder.path().join("sys/block").join(name);
            std::fs::create_dir_all(device.join("device")).expect("a folder");
            std::fs::create_dir_all(folder.path().join("dev").join(name)).expect("a folder");
            std::fs::write(device.join("device/model"), model).expect("a file");
            std::fs::write(device.join("nsid"), namespace).expect("a file");
        };
        attach("nvme0n1", "MSFT NVMe Accelerator v1.0   \n", "1\n");
        attach("nvme1n2", "Microsoft NVMe Direct Disk v2\n", "2\n");
        let (status, output) = played(&script, folder.path());
        assert!(status == 1 && output.contains("no data disk"), "{output}");
        attach("nvme0n3", "MSFT NVMe Accelerator v1.0   \n", "2\n");
        let found = format!("{root}/dev/nvme0n3\n");
        assert_eq!(played(&script, folder.path()), (0, found));
    }

    #[test]
    fn the_package_update_is_repeated_only_while_its_lock_is_held() {
        let folder = tempfile::tempdir().expect("a folder");
        for (error, expected) in [("Could not get lock", (0, "3\n")), ("404", (100, "404\n"))] {
            let script = format!(
                "set -e\nsleep() {{ :; }}\n\
                 update() {{ [ $tries = 3 ] && echo 3 || {{ echo {error}; return 100; }}; }}\n{}",
                APT_UPDATE.replace("apt-get ", "")
            );
            let (status, output) = played(&script, folder.path());
            assert_eq!((status, output.as_str()), expected);
        }
    }
}
