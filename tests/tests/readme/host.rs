//! A host on which the user `ana` has built a clone. She logs in by ssh, and may use sudo only while a
//! test allows it.

use std::time::Duration;

use anyhow::{Result, ensure};
use oast_sandbox::preflight::shell_word;
use oast_tests::public_archive::PublicArchive;
use oast_tests::wait::{Seen, until_blocking};

/// The longest wait: the tour on a busy machine.
const PATIENCE: Duration = Duration::from_secs(900);
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Starts a farm and stops it again.
pub(super) const BRIEF_START: &str = "target/debug/oast quickstart --no-demo --exit";
pub(super) const CLEAN: &str = "target/debug/oast quickstart --clean";

/// Expects the binary in `/var/lib/oast`, the only folder of a container that is on a disk.
const SET_UP: &str = r#"
apt-get update -qq
DEBIAN_FRONTEND=noninteractive apt-get install -qq --no-install-recommends sudo libpam-systemd dbus-user-session
useradd --uid 1500 --create-home --home-dir /var/lib/oast/ana --shell /bin/bash ana
cd ~ana
mkdir -p .ssh clone/target/debug
mv ../oast clone/target/debug/oast
cp /root/.ssh/id_ed25519.pub .ssh/authorized_keys
printf '[user]\nname = Ana\nemail = ana@example.com\n' > .gitconfig
chown -R ana: .
echo "127.0.0.1 $(uname -n)" >> /etc/hosts
printf 'ControlMaster auto\nControlPath /run/ana-login\nControlPersist yes\n' >> /root/.ssh/config
mkdir /root/own
cp -aL /etc/apt /etc/os-release /usr/share/keyrings /root/own
"#;

/// Whose apt sources, keys and `os-release` the host has.
#[derive(Clone, Copy, Debug)]
pub(super) enum AptSources {
    Own,
    Debian13,
    Ubuntu,
    /// As on Fedora.
    Absent,
}

/// Runs a script as root, and returns what it printed.
type RootShell = Box<dyn Fn(&str) -> Result<String>>;

pub(super) struct UserHost {
    pub(super) archive: PublicArchive,
    shell: RootShell,
}

impl UserHost {
    pub(super) fn set_up(archive: PublicArchive, shell: RootShell) -> Result<UserHost> {
        let host = UserHost { archive, shell };
        // Both ssh and sudo read this file.
        for (name, value) in host.archive.variables() {
            host.as_root(&format!("echo {name}={value} >> /etc/environment"))?;
        }
        let url = host.archive.url();
        host.as_root(&format!(
            ". /etc/os-release; rm -f /etc/apt/sources.list.d/*
            echo 'Acquire::Languages none;' > /etc/apt/apt.conf.d/languages
            echo deb {url}/debian $VERSION_CODENAME main > /etc/apt/sources.list
            echo deb {url}/debian-security $VERSION_CODENAME-security main >> /etc/apt/sources.list{SET_UP}"
        ))?;
        host.start_over()?;
        Ok(host)
    }

    pub(super) fn as_root(&self, script: &str) -> Result<String> {
        (self.shell)(script)
    }

    /// Runs a script in the clone, in the user's login session.
    pub(super) fn as_user(&self, script: &str) -> Result<String> {
        let script = format!("set -e; exec 2>&1; cd clone\n{script}");
        self.as_root(&format!("ssh ana@127.0.0.1 {}", shell_word(&script)))
    }

    /// Runs a command that must exit with 1 and print these texts.
    pub(super) fn fails(&self, command: &str, expected: &[&str]) -> Result<String> {
        let output = self.as_user(&format!("set +e; {command}; test $? = 1"))?;
        expect_texts(&output, expected)?;
        Ok(output)
    }

    /// Repeats a script of the user until it succeeds.
    pub(super) fn wait_for(&self, script: &str) -> Result<String> {
        until_blocking(script, PATIENCE, || {
            let result = self.as_user(script);
            result
                .map(Seen::This)
                .inspect_err(|_| std::thread::sleep(POLL_INTERVAL))
        })
    }

    /// Returns quickstart's output once it matches. It is read only once, because it grows.
    fn wait_for_output(&self, pattern: &str) -> Result<String> {
        self.wait_for(&format!(
            r#"text=$(cat ~/output); echo "$text"; grep -qE '{pattern}' <<< "$text""#
        ))
    }

    /// Lets the user run sudo during `work`.
    pub(super) fn with_sudo<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        self.as_root(
            "echo 'ana ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/ana
            echo 'Defaults env_file=/etc/environment' >> /etc/sudoers.d/ana",
        )?;
        let result = work();
        self.as_root("rm /etc/sudoers.d/ana")?;
        result
    }

    pub(super) fn use_sources(&self, sources: AptSources) -> Result<()> {
        let url = self.archive.url();
        let with_apt = |id: &str, suite: &str| {
            format!(
                r"mkdir -p /etc/apt/sources.list.d
                printf '%s\n' 'Types: deb' 'URIs: {url}/{id}' 'Suites: {suite} {suite}-updates' 'Components: main' \
                  'Signed-By: /usr/share/keyrings/{id}-archive-keyring.gpg' > /etc/apt/sources.list.d/{id}.sources
                printf '%s\n' ID={id} VERSION_CODENAME={suite} > /etc/os-release"
            )
        };
        let script = match sources {
            AptSources::Own => "cp -a apt os-release /etc; cp -a keyrings /usr/share".to_owned(),
            AptSources::Debian13 => with_apt("debian", "trixie") + "; cp -a keyrings /usr/share",
            AptSources::Ubuntu => with_apt("ubuntu", "noble"),
            AptSources::Absent => "echo ID=fedora > /etc/os-release".to_owned(),
        };
        let clear = "cd /root/own; rm -rf /etc/apt /etc/os-release /usr/share/keyrings";
        self.as_root(&format!("{clear}\n{script}")).map(drop)
    }

    /// Starts a quickstart that keeps running, and returns its output up to the end of the tour.
    pub(super) fn start_farm(&self, command: &str) -> Result<String> {
        self.as_user(&format!(
            ": > ~/output; ({command} & echo $! > ~/pid; set +e; wait $!; echo \"ended with $?\") >> ~/output 2>&1 < /dev/null &"
        ))?;
        let output = self.wait_for_output("Ctrl-C|^ended with")?;
        expect_texts(&output, &["The farm is still running."])?;
        Ok(output)
    }

    /// Stops it, and waits until none of its processes, mounts and control groups is left.
    pub(super) fn stop_farm(&self) -> Result<()> {
        self.as_root("kill $(cat ~ana/pid)")?;
        let output = self.wait_for_output("^ended with")?;
        expect_texts(&output, &["ended with 0"])?;
        self.wait_for(
            "! (set +e; pgrep -ax oast; grep quickstart /proc/mounts; find /sys/fs/cgroup -name 'oast-*' 2> /dev/null) | grep .",
        )
        .map(drop)
    }

    /// Removes the farm, and empties the user's repository.
    pub(super) fn start_over(&self) -> Result<()> {
        let script = format!(
            "{CLEAN}; test ! -e .oast/quickstart
            rm -rf ~/my-repository; git init -q -b main ~/my-repository"
        );
        self.as_user(&script).map(drop)
    }
}

/// Checks that the output has these texts, in this order.
pub(super) fn expect_texts(output: &str, expected: &[&str]) -> Result<()> {
    let mut rest = output;
    for text in expected {
        ensure!(
            rest.contains(text),
            "`{text}` is missing or too early:\n{output}"
        );
        rest = rest.split_once(text).map_or("", |(_, after)| after);
    }
    Ok(())
}

/// The rest of the first line that advises sudo.
pub(super) fn advised_command(output: &str) -> &str {
    let start = output.find("sudo /").or_else(|| output.find("sudo "));
    start
        .and_then(|start| output[start..].lines().next())
        .unwrap_or("false")
}
