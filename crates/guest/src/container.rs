//! Containers: stages of the bake whose trees are directories of the image.
//!
//! Services, hooks, health checks and `exec` all enter one in the same way. A process gets a mount
//! namespace of its own with the tree as its root, and shares the machine's network and processes.
//! This separates files, and is no security boundary. See docs/design/instances.md#containers.

mod entry;
mod tree;
mod words;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::process::Command;

use oast_guest_protocol::app::{ImageApp, ImageContainer};
use oast_guest_protocol::layout;

use crate::system::account::UserAccount;
use crate::system::hosts;
use crate::system::machine::{GuestMachine, SEARCH_PATH};
use crate::system::sys::{self, error_context};
use entry::ContainerEntry;
use tree::ContainerTree;

/// What a container shares with the machine, at the same path. Those that do not exist are left out.
const SHARED: [&str; 6] = [
    "/proc",
    "/sys",
    "/dev",
    "/etc/resolv.conf",
    "/etc/hostname",
    layout::FILES_DIR,
];

/// One container of the image.
pub(crate) struct GuestContainer<'a> {
    pub(crate) machine: &'a GuestMachine,
    name: &'a str,
    pub(crate) description: &'a ImageContainer,
    tree: ContainerTree,
}

impl<'a> GuestContainer<'a> {
    pub(crate) fn find(
        machine: &'a GuestMachine,
        app: &'a ImageApp,
        name: &'a str,
    ) -> io::Result<Self> {
        let root = machine.path(layout::CONTAINERS_DIR).join(name);
        match app.containers.get(name).filter(|_| root.is_dir()) {
            None => Err(io::Error::other(format!(
                "the image has no container `{name}`"
            ))),
            Some(description) => Ok(Self {
                machine,
                name,
                description,
                tree: ContainerTree::at(root),
            }),
        }
    }

    /// Looks up `user`, or else the container's `USER`, in the container's own files.
    pub(crate) fn account(&self, user: Option<&str>) -> io::Result<UserAccount> {
        let (users, groups) = (self.tree.read("/etc/passwd"), self.tree.read("/etc/group"));
        let user = user.unwrap_or(&self.description.user);
        UserAccount::of_container(&users, &groups, user).map_err(|missing| {
            io::Error::other(format!(
                "the container `{}` has no {missing}; add it in the container's build stage, or \
                 use a numeric USER",
                self.name
            ))
        })
    }

    /// Prepares a command in the container, in a session of its own. `settings` override its `ENV`.
    pub(crate) fn command(
        &self,
        argv: &[String],
        user: &UserAccount,
        settings: &BTreeMap<String, String>,
    ) -> io::Result<Command> {
        let mut variables = BTreeMap::from([
            ("PATH".to_owned(), SEARCH_PATH.to_owned()),
            ("HOME".to_owned(), user.home.clone()),
        ]);
        variables.extend(self.description.env.clone());
        variables.extend(settings.clone());
        let argv = self.runnable(argv, &variables)?;
        let [program, arguments @ ..] = &argv[..] else {
            return Err(io::Error::other("the command is empty"));
        };
        let mut command = Command::new(program);
        command.args(arguments).env_clear().envs(&variables);
        sys::start_session(&mut command);
        let entry = self.entry(user).map_err(error_context(format_args!(
            "prepare the container `{}`",
            self.name
        )))?;
        entry.apply_to(&mut command);
        Ok(command)
    }

    /// Replaces a call of a shell that the container lacks by the program that it would run.
    fn runnable(
        &self,
        argv: &[String],
        variables: &BTreeMap<String, String>,
    ) -> io::Result<Vec<String>> {
        match argv {
            [shell, option, line]
                if shell == "/bin/sh"
                    && ["-c", "-ec"].contains(&option.as_str())
                    && !self.tree.has(shell) =>
            {
                words::split_simple_command(line, variables).ok_or_else(|| {
                    io::Error::other(format!(
                        "the container `{}` has no /bin/sh, so it can only run a single program \
                         with arguments; to open a shell on the instance, use `oast fleet exec \
                         --host`",
                        self.name
                    ))
                })
            }
            _ => Ok(argv.to_vec()),
        }
    }

    /// Creates the directories and mount points that the tree lacks.
    fn entry(&self, user: &UserAccount) -> io::Result<ContainerEntry> {
        let workdir = &self.description.workdir;
        for directory in self.description.volumes.iter().chain([workdir]) {
            self.tree.ensure_directory(directory)?;
        }
        let shared = SHARED.map(|path| (self.machine.path(path), path));
        let hosts = (hosts::hosts_file_path(self.machine), "/etc/hosts");
        let mut mounts: Vec<(PathBuf, PathBuf)> = Vec::new();
        for (source, path) in shared.into_iter().chain([hosts]) {
            let target = match fs::metadata(&source) {
                Ok(found) if found.is_dir() => self.tree.ensure_directory(path)?,
                Ok(_) => self.tree.ensure_file(path)?,
                Err(_) => continue,
            };
            mounts.push((source, target));
        }
        ContainerEntry::new(self.tree.root(), &mounts, workdir, user)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_override_the_containers_variables_and_need_no_shell() {
        let root = tempfile::tempdir().unwrap();
        let machine = GuestMachine::at(root.path());
        let tree = machine.path(layout::CONTAINERS_DIR).join("site");
        fs::create_dir_all(tree.join("etc")).unwrap();
        fs::write(tree.join("etc/passwd"), "web:x:70:71::/home/web:/x\n").unwrap();
        let pairs = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
            let pairs = pairs.iter();
            pairs.map(|it| (it.0.to_owned(), it.1.to_owned())).collect()
        };
        let description = ImageContainer {
            user: "web".to_owned(),
            workdir: "/srv/site".to_owned(),
            env: pairs(&[("PORT", "80"), ("PATH", "/opt/bin")]),
            ..ImageContainer::default()
        };
        let mut app = ImageApp::default();
        app.containers.insert("site".to_owned(), description);
        assert!(GuestContainer::find(&machine, &app, "other").is_err());
        let container = GuestContainer::find(&machine, &app, "site").unwrap();
        let user = container.account(None).unwrap();
        let settings = pairs(&[("PORT", "3000")]);
        let prepare = |line: &str| {
            container.command(
                &oast_guest_protocol::app::strict_shell_argv(line),
                &user,
                &settings,
            )
        };

        let command = prepare("site --port $PORT").unwrap();
        assert_eq!(command.get_program(), "site");
        assert_eq!(Vec::from_iter(command.get_args()), ["--port", "3000"]);
        let variables = command.get_envs();
        let variables: Vec<String> = variables
            .map(|(name, value)| format!("{}={}", name.display(), value.unwrap().display()))
            .collect();
        assert_eq!(variables, ["HOME=/home/web", "PATH=/opt/bin", "PORT=3000"]);
        assert!(tree.join("srv/site").is_dir());
        let refused = prepare("site | tee").unwrap_err().to_string();
        assert!(refused.contains("has no /bin/sh"), "{refused}");
        let unknown = container.account(Some("app")).unwrap_err().to_string();
        assert!(unknown.contains("no user `app`"), "{unknown}");
    }
}
