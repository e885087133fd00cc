//! The account and environment of a machine step, as an SSH session would have them.

use std::collections::BTreeMap;
use std::path::PathBuf;

use oast_sandbox::{DEFAULT_PATH, SandboxSpec};

use super::program::script_text;
use super::{StepCommand, guard};
use crate::bake::steps::account;
use crate::bake::steps::copy::CopyError;
use crate::bake::steps::view::LayerView;

/// The search path that Debian's SSH server gives to users other than root.
const DEBIAN_USER_PATH: &str = "/usr/local/bin:/usr/bin:/bin:/usr/games";
/// Bash reads `~/.bashrc` before a command if it finds these.
const SSH_VARIABLES: [(&str, &str); 2] = [
    ("SSH_CLIENT", "127.0.0.1 40000 22"),
    ("SSH_CONNECTION", "127.0.0.1 40000 127.0.0.1 22"),
];
/// The files from which PAM sets a session's variables.
const ENVIRONMENT_FILES: [&str; 2] = ["etc/environment", "etc/default/locale"];

/// Makes the command a login of the template's user, or else of the step's user.
pub(super) fn log_in(spec: &mut SandboxSpec, order: StepCommand<'_>) -> Result<(), CopyError> {
    let view = LayerView(order.below);
    // A `user` setting of the pipeline is more specific than the template's login.
    let chosen = order.state.user.as_deref().filter(|user| *user != "root");
    let login = order.run.login.as_deref().filter(|_| chosen.is_none());
    if order.run.login.is_some() && !order.state.env.contains_key("DEBIAN_FRONTEND") {
        spec.env.remove("DEBIAN_FRONTEND");
    }
    // An SSH session outlasts its account, so a template can delete that before its last step.
    let account = login.and_then(|name| account::find_account(order.below, name).ok());
    if let Some(account) = account.filter(|it| it.uid == 0 || has_sudo(view)) {
        (spec.uid, spec.gid) = (account.uid, account.gid);
        if order.state.workdir == "/" && view.is_folder(account.home.trim_matches('/'))? {
            spec.cwd = PathBuf::from(&account.home);
        }
    }
    spec.groups = account::supplementary_groups(order.below, spec.uid)?;

    let mut env = BTreeMap::new();
    let is_debian_user = spec.uid != 0 && view.at("etc/debian_version").is_some();
    let path = match login.is_some() && is_debian_user {
        true => DEBIAN_USER_PATH,
        false => DEFAULT_PATH,
    };
    env.insert("PATH".to_owned(), path.to_owned());
    if order.run.login.is_some() {
        env.extend(SSH_VARIABLES.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }
    env.extend(account_variables(&view.read("etc/passwd")?, spec.uid));
    for file in ENVIRONMENT_FILES {
        // PAM also ignores a file that it cannot read.
        let text = view.real_path(file).and_then(|file| view.read(&file));
        env.extend(parse_pam_assignments(&text.unwrap_or_default()));
    }
    // The pipeline's own variables take precedence.
    env.retain(|name, _| !order.state.env.contains_key(name));
    spec.env.extend(env);
    Ok(())
}

pub(super) fn has_sudo(view: LayerView<'_>) -> bool {
    let places = ["/usr/bin/sudo", "/bin/sudo", "/usr/local/bin/sudo"];
    places.iter().any(|path| view.follow(path).is_some())
}

/// A warning if a template's step runs as root, although it names another user.
pub(super) fn root_user_warning(spec: &SandboxSpec, order: StepCommand<'_>) -> Option<String> {
    let name = order.run.login.as_deref().filter(|name| *name != "root")?;
    let lack = match has_sudo(LayerView(order.below)) {
        true => "that user",
        false => "`sudo`; add it to the base's packages",
    };
    (spec.uid == 0 && order.state.user.as_deref().unwrap_or("root") == "root").then(|| {
        format!("warning: the step runs as root instead of {name} because the image lacks {lack}")
    })
}

/// A warning if a machine step uses limits that a real login would take from the image.
pub(super) fn limits_warning(order: StepCommand<'_>) -> Option<String> {
    if !order.run.machine || !String::from_utf8_lossy(&script_text(order)).contains("ulimit") {
        return None;
    }
    let sets_limit = |line: &str| !line.trim().is_empty() && !line.trim().starts_with('#');
    let entries = order.below.iter().flat_map(|layer| layer.index.entries());
    let mut files = entries.filter(|entry| entry.path.starts_with("etc/security/limits."));
    let file = files.find(|entry| {
        let text = LayerView(order.below).read(&entry.path);
        text.is_ok_and(|text| text.lines().any(sets_limit))
    })?;
    Some(format!(
        "warning: `ulimit` sees the worker's limits; /{} applies only once the image boots",
        file.path
    ))
}

/// Names the setting for a failed step that ran as root before its farm was upgraded.
pub(super) fn upgrade_hint(spec: &SandboxSpec, order: StepCommand<'_>) -> Option<String> {
    let name = order.run.login.as_deref().filter(|_| spec.uid != 0)?;
    guard::is_of_older_image(order).then(|| {
        format!("the step ran as {name}, as it does in Packer; if it needs root, use `sudo` or set `bake.packer.user: root`")
    })
}

/// Gives a template's user what `systemctl --user` needs, if a login would. Returns the units.
pub(super) fn start_user_manager(spec: &mut SandboxSpec, order: StepCommand<'_>) -> Vec<String> {
    let settings = ["etc/pam.d/common-session", "etc/pam.d/password-auth"];
    let read = |path: &&str| LayerView(order.below).read(path).unwrap_or_default();
    let has_sessions = settings
        .iter()
        .map(read)
        .any(|text| text.contains("pam_systemd.so"));
    if order.run.login.is_none() || spec.uid == 0 || !has_sessions {
        return Vec::new();
    }
    let folder = format!("/run/user/{}", spec.uid);
    spec.env
        .entry("XDG_RUNTIME_DIR".to_owned())
        .or_insert(folder);
    vec![format!("user@{}.service", spec.uid)]
}

fn account_variables(passwd: &str, uid: u32) -> Vec<(String, String)> {
    let accounts = passwd
        .lines()
        .map(|line| line.split(':').collect::<Vec<_>>());
    let mut accounts = accounts.filter(|fields| fields.len() >= 7 && fields[2].parse() == Ok(uid));
    let Some(fields) = accounts.next() else {
        return Vec::new();
    };
    let shell = Some(fields[6]).filter(|shell| !shell.is_empty());
    let variables = [
        ("HOME", fields[5]),
        ("LOGNAME", fields[0]),
        ("SHELL", shell.unwrap_or("/bin/sh")),
        ("USER", fields[0]),
    ];
    let owned = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
    owned.into()
}

/// Reads `NAME=value` lines as PAM does: without expanding anything.
fn parse_pam_assignments(text: &str) -> Vec<(String, String)> {
    let pairs = text.lines().filter_map(|line| {
        let line = line.trim().trim_start_matches("export ");
        let (name, value) = line.split_once('=')?;
        let is_name = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
        let value = value.trim_matches(['"', '\'']);
        (!name.is_empty() && name.bytes().all(is_name) && !value.contains('\0'))
            .then(|| (name.to_owned(), value.to_owned()))
    });
    pairs.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(pairs: Vec<(String, String)>) -> Vec<String> {
        let line = |(name, value)| format!("{name}={value}");
        pairs.into_iter().map(line).collect()
    }

    #[test]
    fn a_login_gets_its_accounts_variables_and_those_of_the_system() {
        let passwd = "root:x:0:0::/root:/bin/bash\napp:x:1000:1000::/srv/app:\n";
        assert_eq!(
            text(account_variables(passwd, 1000)),
            ["HOME=/srv/app", "LOGNAME=app", "SHELL=/bin/sh", "USER=app"]
        );
        assert!(account_variables(passwd, 7).is_empty());
        let file = "# A=1\nexport B=\"two words\"\nC=$B\nnot a line\n";
        assert_eq!(text(parse_pam_assignments(file)), ["B=two words", "C=$B"]);
    }
}
