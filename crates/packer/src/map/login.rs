//! The account that Packer logs in as (`ssh_username`). A cloud or an installer creates it with
//! the VM; here a step creates it before the first provisioner.

use oast_model::pipeline::{BakeStep, OsFamily, RunStep, StepAction, StepNetwork, is_login_name};

use super::answers::UserAccount;
use super::command::shell_quote;
use super::mapper::BuildMapper;
use super::{PartOutcome, TemplatePart};
use crate::problem::TemplateProblem;
use crate::settings::BlockSettings;
use crate::syntax::HclSpan;

/// Substrings of lines that use an account.
const USES: [&str; 18] = [
    "/home/", "chage", "chgrp", "chown", "crontab", "gpasswd", "loginctl", "passwd", "runuser",
    "su ", "sudoers", "adduser", "usermod", " -u ", " -o ", "owner", "user", "User=",
];
/// Text whose meaning depends on the user that runs it.
const DEPENDS_ON_USER: [&str; 9] = [
    "~/",
    "$HOME",
    "${HOME}",
    "$USER",
    "${USER}",
    "SUDO_USER",
    "whoami",
    "id -un",
    "/home/packer",
];
/// The account's groups in distribution images, used only if they exist.
const GROUPS: [&str; 2] = ["adm", "sudo"];
/// Maximum number of a playbook's files that are searched.
const FILES_MAX: usize = 500;
/// The effect of `waagent -deprovision`.
const DEPROVISION: &str = include_str!("deprovision.sh");

/// An account that a source or the pipeline names.
#[derive(Debug, Clone)]
pub(super) struct LoginAccount {
    name: String,
    span: HclSpan,
}

/// Finds the login account, and records who runs the provisioners. `chosen` is the pipeline's
/// `user`.
pub(super) fn choose_login_account(
    mapper: &mut BuildMapper<'_>,
    source: &BlockSettings,
    chosen: Option<&str>,
) -> Option<LoginAccount> {
    if mapper.os == OsFamily::Windows {
        return None;
    }
    let username = ssh_username(mapper, source);
    mapper.account = username.as_ref().map(|account| account.name.clone());
    let account = match chosen {
        Some("root") => return username,
        Some(name) => LoginAccount {
            name: name.to_owned(),
            span: source.span,
        },
        None => username?,
    };
    mapper.account = Some(account.name.clone());
    if mapper.has_logins {
        mapper.login = Some(account.name.clone());
    }
    Some(account)
}

/// The source's `ssh_username`. One without a usable value is no error, because root can run the
/// provisioners.
fn ssh_username(mapper: &mut BuildMapper<'_>, source: &BlockSettings) -> Option<LoginAccount> {
    let setting = source.get("ssh_username").cloned()?;
    let was_open = std::mem::replace(&mut mapper.is_open, true);
    let (saved_problems, needs) = (mapper.problems.clone(), mapper.needs.clone());
    let name = mapper.text_of(&setting.value, setting.span, &[]);
    mapper.is_open = was_open;
    mapper.needs = needs;
    *mapper.problems = saved_problems;
    let (name, span) = (name.unwrap_or_default(), setting.span);
    if is_login_name(&name) {
        return Some(LoginAccount { name, span });
    }
    let may_get_value = mapper.is_open && name.contains("${");
    if mapper.has_logins && !may_get_value {
        let message = "`ssh_username` does not resolve to a user name, so provisioners run as root";
        let hint = "set it to a non-secret value, or set `user` next to `template`";
        let problem = TemplateProblem::reference(span, message).hint(hint);
        mapper.problems.push(problem.warning());
    }
    None
}

/// The user that Packer logs in as although the source names none.
pub(super) fn implied_login(
    mapper: &BuildMapper<'_>,
    source: &BlockSettings,
) -> Option<&'static str> {
    let is_implied = mapper.kind == "azure-arm" && source.get("ssh_username").is_none();
    (is_implied && mapper.os == OsFamily::Linux).then_some("packer")
}

/// Warns about provisioners that depend on the login user, if they run as root for lack of a name.
pub(super) fn warn_about_root(
    mapper: &mut BuildMapper<'_>,
    source: &BlockSettings,
    provisioners: &[TemplatePart],
) {
    let logs_in = mapper.os == OsFamily::Linux && !mapper.kind.ends_with("chroot");
    if !mapper.has_logins || !logs_in || source.get("ssh_username").is_some() {
        return;
    }
    for part in provisioners {
        let texts: Vec<String> = part_steps(part)
            .iter()
            .flat_map(|step| step_texts(mapper, step))
            .collect();
        let mut marks = DEPENDS_ON_USER.iter();
        let Some(mark) = marks.find(|mark| texts.iter().any(|text| text.contains(**mark))) else {
            continue;
        };
        let message = format!(
            "this provisioner uses `{mark}` and runs as root, because the source has no `ssh_username`"
        );
        let hint = "set `ssh_username` in the source, or set `user` next to `template`; on Azure, \
             Packer logs in as `packer`";
        let problem = TemplateProblem::refused(part.span, message).hint(hint);
        mapper.problems.push(problem.warning());
    }
}

/// Creates the account before the provisioners, which start at `first`, and deprovisions after
/// them if the template does.
pub(super) fn add_parts(
    mapper: &BuildMapper<'_>,
    source: &BlockSettings,
    account: Option<LoginAccount>,
    parts: &mut Vec<TemplatePart>,
    first: usize,
) {
    let part = |kind: &str, label: &str, span: HclSpan, title: String, command: String| {
        let mut run = RunStep::new(command);
        run.network = StepNetwork::None;
        let step = mapper.step(source, Some(title), StepAction::Run(run));
        TemplatePart {
            kind: kind.to_owned(),
            label: label.to_owned(),
            span,
            fate: PartOutcome::Steps(vec![step]),
            notes: Vec::new(),
        }
    };
    if let Some(LoginAccount { name, span }) = account.filter(|account| account.name != "root") {
        let word = shell_quote(&name);
        let is_there = parts[..first].iter().flat_map(part_steps).any(|step| {
            matches!(&step.action, StepAction::Run(run) if run.command.contains("useradd") && run.command.contains(&word))
        });
        let mut provisioning = parts[first..].iter().flat_map(part_steps);
        let is_needed =
            provisioning.any(|step| mapper.login.is_some() || is_used(mapper, step, &name));
        if is_needed && !is_there {
            let title = format!("create the account {name}");
            let mut account_part = part(
                "account",
                &name,
                span,
                title,
                create_account_script(mapper, &name),
            );
            account_part.notes.push(match mapper.login {
                Some(_) => "provisioners run as this user".to_owned(),
                None => "Packer logs in as this user, and a step uses the account".to_owned(),
            });
            parts.insert(first, account_part);
        }
        let may_exist = mapper.has_logins || (is_needed && !is_there);
        if mapper.removes_login && may_exist {
            let command = format!(
                "if id {word} > /dev/null 2>&1; then userdel --force --remove {word}; fi\n"
            );
            let title = format!("remove the account {word}");
            let mut removed = part("account", &name, span, title, command);
            let note = "`waagent -deprovision+user` removes it";
            removed.notes.push(note.to_owned());
            parts.push(removed);
        }
    }
    // An Azure VM is deprovisioned by its own agent when the steps are done.
    if let Some(span) = mapper.deprovisioned_at
        && mapper.has_logins
        && !mapper.on_azure
    {
        let (title, command) = ("deprovision".to_owned(), DEPROVISION.to_owned());
        let mut cleaned = part("deprovision", "waagent", span, title, command);
        let note = "removes the SSH host keys, root's password and history, and the agent's state";
        cleaned.notes.push(note.to_owned());
        parts.push(cleaned);
    }
}

/// The commands that create the account. An account of the base stays as it is.
fn create_account_script(mapper: &BuildMapper<'_>, name: &str) -> String {
    let account = UserAccount {
        name: name.to_owned(),
        usual: &GROUPS,
        ..UserAccount::default()
    };
    let mut command = String::new();
    if mapper.login.is_some() {
        command = format!(
            "if id {} > /dev/null 2>&1; then exit; fi\n",
            shell_quote(name)
        );
    }
    account.script(&mut command);
    command
}

fn part_steps(part: &TemplatePart) -> &[BakeStep] {
    match &part.fate {
        PartOutcome::Steps(steps) => steps,
        _ => &[],
    }
}

/// A step's commands or destination.
fn step_texts(mapper: &BuildMapper<'_>, step: &BakeStep) -> Vec<String> {
    match &step.action {
        StepAction::Run(run) => {
            let script = run.script.as_deref().map(|path| file_text(mapper, path));
            script.into_iter().chain([run.command.clone()]).collect()
        }
        StepAction::Copy(copy) => vec![copy.to.clone()],
        _ => Vec::new(),
    }
}

fn file_text(mapper: &BuildMapper<'_>, path: &str) -> String {
    let bytes = mapper.around.files.read(path).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

fn is_used(mapper: &BuildMapper<'_>, step: &BakeStep, name: &str) -> bool {
    match &step.action {
        StepAction::User(user) => user.split(':').next() == Some(name),
        StepAction::Ansible(play) => {
            let below = mapper.around.files.below(play.folder().trim_matches('.'));
            let ends = [".yml", ".yaml", ".j2", ".sh"];
            let read = below
                .iter()
                .filter(|path| ends.iter().any(|end| path.ends_with(end)));
            read.take(FILES_MAX)
                .any(|path| uses_account(&file_text(mapper, path), name))
        }
        _ => step_texts(mapper, step)
            .iter()
            .any(|text| uses_account(text, name)),
    }
}

/// Whether a text uses an account.
fn uses_account(text: &str, name: &str) -> bool {
    let is_word = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    text.lines().any(|line| {
        let mut words = line.split(|c| !is_word(c));
        !line.trim_start().starts_with('#')
            && USES.iter().any(|mark| line.contains(mark))
            && words.any(|word| word == name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn use_of_an_account_is_distinguished_from_a_mention_of_its_name() {
        for line in [
            "chown -R ubuntu:ubuntu /opt/app",
            "sudo -u ubuntu pm2 start",
            "cp a /home/ubuntu/",
            "  become_user: ubuntu",
            "usermod -aG docker ubuntu",
        ] {
            assert!(uses_account(line, "ubuntu"), "{line}");
        }
        for line in [
            "echo ubuntu",
            "# chown ubuntu a",
            "deb http://archive.ubuntu.com/ubuntu noble main",
            "chown www-data: /srv/ubuntu-24.04",
            "id ubuntu",
        ] {
            assert!(!uses_account(line, "ubuntu"), "{line}");
        }
    }
}
