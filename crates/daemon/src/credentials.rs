//! Passes a credential to `git` without writing it to disk. Members use it to poll remotes, and
//! workers to fetch.
//!
//! The value is held in an in-memory file of this process. Git calls a short credential helper
//! that knows only the file descriptor, which only this user can open.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use crate::random;
use crate::secret::Secret;

/// The user name for token-only credentials. GitHub, GitLab, Azure DevOps and Gitea accept any
/// name.
const TOKEN_USER: &str = "x-access-token";
/// The host that checks the user name of a token.
const BITBUCKET: &str = "bitbucket.org";
/// The prefix of Bitbucket's repository, project and workspace access tokens.
const BITBUCKET_ACCESS_TOKEN: &str = "ATCTT";
/// The user name for those access tokens.
const BITBUCKET_ACCESS_USER: &str = "x-token-auth";
/// The prefix of Bitbucket's personal API tokens.
const BITBUCKET_API_TOKEN: &str = "ATATT";
/// The user name for a personal Bitbucket API token.
const BITBUCKET_API_USER: &str = "x-bitbucket-api-token-auth";

/// The variable of a git process that limits its password to one host and port, as its URL has them.
pub const ONLY_SERVER_VARIABLE: &str = "OAST_GIT_SERVER";

/// A repository's credential. Git reads it from this process, so it must live as long as the git
/// process does.
#[derive(Debug)]
pub enum GitCredentials {
    /// For http and https.
    Password {
        /// The user's name.
        user: OwnedFd,
        /// The password or token.
        password: OwnedFd,
    },
    /// For ssh.
    Key {
        /// A private key.
        key: OwnedFd,
        /// The only host keys to accept, as a `known_hosts` file.
        host_keys: Option<OwnedFd>,
    },
}

impl GitCredentials {
    /// `user:password` or a token alone for http; a private key for ssh. Without `host_keys`, ssh
    /// trusts the first key that it sees.
    ///
    /// # Errors
    /// The in-memory file cannot be created.
    pub fn new(value: &str, url: &str, host_keys: &[String]) -> io::Result<GitCredentials> {
        let http = url.starts_with("http://") || url.starts_with("https://");
        if !http {
            // ssh rejects a key file with carriage returns or without a final line break.
            let text = format!("{}\n", value.trim().replace('\r', ""));
            let key = memory_file(text.as_bytes())?;
            rustix::fs::fchmod(&key, rustix::fs::Mode::RUSR)?;
            let known_hosts = format!("* {}\n", host_keys.join("\n* "));
            let known_hosts = (!host_keys.is_empty()).then(|| memory_file(known_hosts.as_bytes()));
            let host_keys = known_hosts.transpose()?;
            return Ok(GitCredentials::Key { key, host_keys });
        }
        let value = value.trim();
        let (user, password) = match value.split_once(':') {
            // Bitbucket's API takes a personal token with an e-mail address, but Git does not.
            Some((user, token)) if user.contains('@') && token.starts_with(BITBUCKET_API_TOKEN) => {
                (BITBUCKET_API_USER, token)
            }
            Some(login) => login,
            None => (token_user(url, value), value),
        };
        Ok(GitCredentials::Password {
            user: memory_file(user.as_bytes())?,
            password: memory_file(password.as_bytes())?,
        })
    }

    /// The user name and password; none for an ssh key.
    pub fn login(&self) -> Option<(String, Secret<String>)> {
        let GitCredentials::Password { user, password } = self else {
            return None;
        };
        Some((
            read_memory_file(user).ok()?,
            Secret::new(read_memory_file(password).ok()?),
        ))
    }

    /// The environment variables for a git process. The helper script and ssh host keys are stored
    /// in `home`, but no secrets.
    ///
    /// # Errors
    /// The script cannot be written.
    pub fn environment(&self, home: &Path) -> io::Result<Vec<(&'static str, OsString)>> {
        std::fs::create_dir_all(home)?;
        match self {
            GitCredentials::Password { user, password } => {
                let helper = home.join("askpass");
                write_helper(&helper)?;
                Ok(vec![
                    ("GIT_ASKPASS", helper.into()),
                    ("OAST_GIT_USER", open_file(user).into()),
                    ("OAST_GIT_PASSWORD", open_file(password).into()),
                ])
            }
            GitCredentials::Key { key, host_keys } => {
                let (checking, hosts) = match host_keys {
                    Some(pinned) => (
                        "yes -o UpdateHostKeys=no -o GlobalKnownHostsFile=/dev/null",
                        open_file(pinned),
                    ),
                    None => ("accept-new", home.join("known_hosts").display().to_string()),
                };
                let command = format!(
                    "ssh -F /dev/null -o BatchMode=yes -o IdentitiesOnly=yes -o IdentityAgent=none \
                     -o StrictHostKeyChecking={checking} -o UserKnownHostsFile='{hosts}' -i {}",
                    open_file(key)
                );
                Ok(vec![("GIT_SSH_COMMAND", command.into())])
            }
        }
    }
}

/// The user name that a host requires with a token.
fn token_user(url: &str, token: &str) -> &'static str {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let host = authority.rsplit('@').next().unwrap_or_default();
    let host = host.split(':').next().unwrap_or_default();
    if !host.eq_ignore_ascii_case(BITBUCKET) {
        TOKEN_USER
    } else if token.starts_with(BITBUCKET_ACCESS_TOKEN) {
        BITBUCKET_ACCESS_USER
    } else {
        BITBUCKET_API_USER
    }
}

/// Creates an in-memory file that holds `bytes`, positioned at its start.
///
/// # Errors
/// The in-memory file cannot be created.
pub fn memory_file(bytes: &[u8]) -> io::Result<OwnedFd> {
    let flags = rustix::fs::MemfdFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::memfd_create("oast-git", flags)?);
    file.write_all(bytes)?;
    file.rewind()?;
    Ok(file.into())
}

/// Reads an in-memory file without moving its position, because other processes read it from the
/// start.
fn read_memory_file(fd: &OwnedFd) -> io::Result<String> {
    let file = File::from(fd.try_clone()?);
    let len = usize::try_from(file.metadata()?.len()).unwrap_or_default();
    let mut bytes = vec![0; len];
    file.read_exact_at(&mut bytes, 0)?;
    String::from_utf8(bytes).map_err(io::Error::other)
}

/// The path at which another process of this user can open the file.
fn open_file(fd: &OwnedFd) -> String {
    format!("/proc/{}/fd/{}", std::process::id(), fd.as_raw_fd())
}

fn write_helper(path: &Path) -> io::Result<()> {
    const SCRIPT: &str = "#!/bin/sh\n\
        [ -z \"$OAST_GIT_SERVER\" ] || case \"$1\" in *[/@]\"$OAST_GIT_SERVER': \") ;; *) exit 1 ;; esac\n\
        case \"$1\" in Username*) cat \"$OAST_GIT_USER\" ;; *) cat \"$OAST_GIT_PASSWORD\" ;; esac\n";
    if std::fs::read_to_string(path).is_ok_and(|text| text == SCRIPT) {
        return Ok(());
    }
    // Write under a unique name and rename into place, because another git may be running the old
    // script or writing it concurrently.
    let fresh = path.with_extension(format!("{:016x}", random::number()));
    let write_result = std::fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o700)
        .open(&fresh)
        .and_then(|mut file| file.write_all(SCRIPT.as_bytes()))
        .and_then(|()| std::fs::rename(&fresh, path));
    if write_result.is_err() {
        // The first error is the one that matters.
        let _ = std::fs::remove_file(&fresh);
    }
    write_result
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// What git would hear from the helper.
    fn asked(credentials: &GitCredentials, home: &Path, question: &str) -> String {
        let environment = credentials.environment(home).unwrap();
        let helper = environment[0].1.clone();
        // By its name it could not be run while another thread of this test starts a process.
        let output = Command::new("sh")
            .arg(helper)
            .arg(question)
            .envs(environment)
            .output()
            .unwrap();
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    fn git_gets_user_and_password_from_askpass_and_not_from_its_environment() {
        let home = tempfile::tempdir().unwrap();
        let home = home.path().join("made when needed");
        let url = "https://git.example/web.git";
        let credentials = GitCredentials::new("ann:s3cr:et\n", url, &[]).unwrap();
        assert_eq!(
            asked(&credentials, &home, "Username for 'https://x': "),
            "ann"
        );
        assert_eq!(
            asked(&credentials, &home, "Password for 'https://x': "),
            "s3cr:et"
        );
        let (user, password) = credentials.login().unwrap();
        assert_eq!(
            (user.as_str(), password.expose().as_str()),
            ("ann", "s3cr:et")
        );
        let environment = credentials.environment(&home).unwrap();
        assert!(!format!("{environment:?}").contains("s3cr"));
        assert_eq!(
            std::fs::read_dir(&home).unwrap().count(),
            1,
            "only the script"
        );
    }

    #[test]
    fn a_limited_password_goes_to_no_other_server() {
        let home = tempfile::tempdir().unwrap();
        let credentials = GitCredentials::new("ann:pw", "https://git.test/web", &[]).unwrap();
        let environment = credentials.environment(home.path()).unwrap();
        for (server, expected) in [("git.test", "pw"), ("git.test:81", ""), ("mygit.test", "")] {
            let output = Command::new("sh")
                .arg(&environment[0].1)
                .arg(format!("Password for 'https://ann@{server}': "))
                .envs(environment.clone())
                .env(ONLY_SERVER_VARIABLE, "git.test")
                .output()
                .unwrap();
            assert_eq!(output.stdout, expected.as_bytes(), "{server}");
        }
    }

    #[test]
    fn a_token_goes_with_the_user_name_that_its_host_wants() {
        for (url, token, user) in [
            ("https://github.com/a/b.git", "ghp_1", TOKEN_USER),
            ("https://gitlab.example:8443/a/b.git", "glpat-1", TOKEN_USER),
            (
                "https://bitbucket.org/a/b.git",
                "ATATT3x",
                BITBUCKET_API_USER,
            ),
            (
                "https://BitBucket.org:443/a/b.git",
                "ATCTT3x",
                BITBUCKET_ACCESS_USER,
            ),
            (
                "https://ann@bitbucket.org/a/b.git",
                "ATCTT3x",
                BITBUCKET_ACCESS_USER,
            ),
            (
                "https://git.example/bitbucket.org/b.git",
                "ATCTT3x",
                TOKEN_USER,
            ),
        ] {
            assert_eq!(token_user(url, token), user, "{url}");
        }
    }

    #[test]
    fn a_bitbucket_api_token_loses_its_email_address() {
        for (value, expected) in [
            ("ann@example.com:ATATT3x", BITBUCKET_API_USER),
            ("ann:ATATT3x", "ann"),
            ("ann@example.com:password", "ann@example.com"),
        ] {
            let credentials = GitCredentials::new(value, "https://bitbucket.org/a/b.git", &[]);
            let (user, password) = credentials.unwrap().login().unwrap();
            assert_eq!(user, expected);
            assert!(value.ends_with(&format!(":{}", password.expose())));
        }
    }

    #[test]
    fn ssh_accepts_only_the_listed_host_keys() {
        let home = tempfile::tempdir().unwrap();
        let keys = ["ssh-ed25519 AAAA1".to_owned(), "ssh-rsa AAAA2".to_owned()];
        let credentials = GitCredentials::new("key", "git@git.example:web.git", &keys).unwrap();
        let environment = credentials.environment(home.path()).unwrap();
        let command = environment[0].1.to_string_lossy();
        assert!(command.contains("StrictHostKeyChecking=yes"), "{command}");
        let file = command.split('\'').nth(1).unwrap();
        let known = std::fs::read_to_string(file).unwrap();
        assert_eq!(known, "* ssh-ed25519 AAAA1\n* ssh-rsa AAAA2\n");
    }

    #[test]
    fn ssh_gets_a_key_file_that_ends_with_a_line_break_and_asks_nobody() {
        let home = tempfile::tempdir().unwrap();
        for url in ["git@git.example:web.git", "ssh://git@git.example/web.git"] {
            let credentials = GitCredentials::new("-----KEY\r\n-----\r\n", url, &[]).unwrap();
            let GitCredentials::Key { key, .. } = &credentials else {
                panic!("no key for {url}")
            };
            let text = std::fs::read_to_string(open_file(key)).unwrap();
            assert_eq!(text, "-----KEY\n-----\n");
            let environment = credentials.environment(home.path()).unwrap();
            let [(name, command)] = environment.as_slice() else {
                panic!("{environment:?}")
            };
            let command = command.to_string_lossy();
            assert_eq!(*name, "GIT_SSH_COMMAND");
            assert!(command.contains("BatchMode=yes") && command.contains(&open_file(key)));
        }
    }
}
