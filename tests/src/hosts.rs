//! Hosts of their own on one machine: Debian with its systemd, in containers of `systemd-nspawn` on
//! a network of their own.
//!
//! ```text
//! bridge 10.77.0.1 --- op 10.77.0.11, m1 .12, m2 .13, ...      all resolve each HOST.example
//!   '- port 80: the Debian archive, the only reachable external service
//! ```

mod image;

use std::fmt::Write as _;
use std::fs;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::net::{TcpListener, TcpStream};

use crate::need;
use crate::wait::{Seen, seen, until_blocking};
pub use image::HostImage;

const BRIDGE: &str = "oast-hosts";
const ARCHIVE: &str = "deb.debian.org";
/// A boot on a busy machine.
const BOOT: Duration = Duration::from_secs(90);

/// Hosts, the first of which reaches the others by ssh as root.
#[derive(Debug)]
pub struct Hosts {
    folder: tempfile::TempDir,
    /// The image's files.
    root: PathBuf,
    hosts: Vec<Host>,
    _turn: fs::File,
}

/// Waits for a lock that also excludes tests in other processes.
fn lock(name: &str) -> Result<fs::File> {
    let file = fs::File::create(std::env::temp_dir().join(format!("oast-test-hosts-{name}")))?;
    file.lock()?;
    Ok(file)
}

#[derive(Debug)]
struct Host {
    name: String,
    container: Child,
    sees_share: bool,
    /// Its process 1, as this machine sees it.
    init: u32,
}

/// A host's network namespace.
#[derive(Clone, Debug)]
pub struct HostNetwork(PathBuf);

impl HostNetwork {
    /// Listens there.
    ///
    /// # Errors
    /// The address is in use, or the host is gone.
    pub fn bind(&self, address: SocketAddr) -> Result<TcpListener> {
        let namespace = fs::File::open(&self.0)?;
        let bind = || -> Result<std::net::TcpListener> {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
            Ok(std::net::TcpListener::bind(address)?)
        };
        let listener = std::thread::scope(|scope| scope.spawn(bind).join());
        let listener = listener.ok().context("the thread panicked")??;
        listener.set_nonblocking(true)?;
        Ok(TcpListener::from_std(listener)?)
    }
}

/// Whether hosts can be made here.
#[must_use]
pub fn possible(test: &str) -> bool {
    need::have(need::root(), "root, for containers with a systemd", test)
        && need::have(
            need::program("systemd-nspawn"),
            "systemd-nspawn (systemd-container)",
            test,
        )
        && need::have(need::program("mmdebstrap"), "mmdebstrap", test)
}

/// Runs a program of this machine to its end.
///
/// # Errors
/// It does not end well; with what it said.
pub fn run(program: &str, arguments: &[&str]) -> Result<String> {
    let done = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("start {program}"))?;
    let said = String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned();
    ensure!(done.status.success(), "{program} {arguments:?}: {said}");
    Ok(said)
}

/// A host's control groups, below those of this process, in the hierarchies that systemd tracks
/// services with. In a shared group, equally named services of all hosts would be one.
fn control_groups(name: &str) -> Vec<String> {
    let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let hierarchies = [
        ("", "0::"),
        ("unified", "0::"),
        ("systemd", ":name=systemd:"),
    ];
    let groups = hierarchies.into_iter().filter_map(|(mount, label)| {
        let (_, group) = own.lines().find_map(|line| line.split_once(label))?;
        let parent = format!("/sys/fs/cgroup/{mount}{group}");
        let mounted = Path::new(&parent).join("cgroup.procs").exists();
        mounted.then(|| format!("{parent}/test-host-{name}"))
    });
    groups.collect()
}

/// A `systemd-nspawn` command that starts in the host's control groups.
fn nspawn(name: &str) -> Command {
    let script = r#"for group in $0; do mkdir -p $group; echo $$ > $group/cgroup.procs; done
        exec systemd-nspawn "$@""#;
    let mut command = Command::new("sh");
    command.args(["-ec", script, &control_groups(name).join(" ")]);
    command
}

impl Hosts {
    /// Boots them. `shared`: those that see one folder at `/var/lib/oast/shared`.
    ///
    /// # Errors
    /// One does not boot.
    pub fn boot(image: &HostImage, names: &[&str], shared: &[&str]) -> Result<Hosts> {
        Hosts::boot_lasting(image, names, shared, &[])
    }

    /// The same, where the files of the `lasting` hosts outlast a [reboot](Hosts::reboot).
    ///
    /// # Errors
    /// One does not boot.
    pub fn boot_lasting(
        image: &HostImage,
        names: &[&str],
        shared: &[&str],
        lasting: &[&str],
    ) -> Result<Hosts> {
        let turn = lock("network")?;
        let folder = tempfile::Builder::new().prefix("oast-hosts-").tempdir()?;
        let mut hosts = Hosts {
            folder,
            root: image.root.clone(),
            hosts: Vec::new(),
            _turn: turn,
        };
        // A run that was killed may have left some.
        clear(names);
        run("ip", &["link", "add", BRIDGE, "type", "bridge"])?;
        run("ip", &["addr", "add", "10.77.0.1/24", "dev", BRIDGE])?;
        run("ip", &["link", "set", BRIDGE, "up"])?;
        for (place, name) in names.iter().enumerate() {
            let network = format!("oast-{name}");
            let link = format!("oh{place}");
            let address = format!("10.77.0.{}/24", 11 + place);
            run("ip", &["netns", "add", &network])?;
            run(
                "ip",
                &[
                    "link", "add", &link, "type", "veth", "peer", "name", "eth0", "netns", &network,
                ],
            )?;
            run("ip", &["link", "set", &link, "master", BRIDGE, "up"])?;
            run(
                "ip",
                &["-n", &network, "addr", "add", &address, "dev", "eth0"],
            )?;
            for device in ["lo", "eth0"] {
                run("ip", &["-n", &network, "link", "set", device, "up"])?;
            }
            let (sees_share, keeps_root) = (shared.contains(name), lasting.contains(name));
            let container = hosts.start_container(name, sees_share, keeps_root)?;
            hosts.hosts.push(Host {
                name: (*name).to_owned(),
                container,
                sees_share,
                init: 0,
            });
        }
        hosts.up()?;
        hosts.acquaint(names)?;
        Ok(hosts)
    }

    fn start_container(&self, name: &str, sees_share: bool, keeps_root: bool) -> Result<Child> {
        let data = self.folder_of(name)?;
        let log = fs::File::create(self.folder.path().join(format!("{name}.log")))?;
        let mut container = nspawn(name);
        if keeps_root {
            let own = self.folder.path().join(format!("{name}.root"));
            if !own.exists() {
                let (from, to) = (self.root.display().to_string(), own.display().to_string());
                run("cp", &["-a", &from, &to])?;
            }
            container.arg("--directory").arg(own);
        } else {
            // Written to memory; the farm's own files to the disk.
            container
                .arg("--directory")
                .arg(&self.root)
                .arg("--volatile=overlay");
        }
        container
            .args(["--boot", "--register=no", "--keep-unit"])
            .arg(format!("--machine={name}"))
            .arg(format!("--network-namespace-path=/run/netns/oast-{name}"))
            // As on a machine of its own: steps make namespaces in it.
            .args([
                "--capability=all",
                "--drop-capability=CAP_SYS_TIME,CAP_SYS_MODULE",
                "--system-call-filter=add_key keyctl bpf pidfd_getfd @mount",
            ])
            .env("SYSTEMD_NSPAWN_API_VFS_WRITABLE", "yes")
            .arg(format!("--bind={}:/var/lib/oast", data.display()));
        if sees_share {
            let share = self.folder_of("shared")?;
            container.arg(format!("--bind={}:/var/lib/oast/shared", share.display()));
        }
        container
            // An argument of systemd, which passes it to every unit.
            .arg(format!("systemd.setenv={}", no_public_archives()))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .context("start systemd-nspawn")
    }

    /// Kills everything on a lasting host, and boots it again.
    ///
    /// # Errors
    /// It does not boot.
    pub fn reboot(&mut self, name: &str) -> Result<()> {
        run("kill", &["-KILL", &self.init(name)?.to_string()])?;
        let place = self.hosts.iter().position(|host| host.name == name);
        let place = place.context("no such host")?;
        self.hosts[place].container.wait()?;
        for group in control_groups(name) {
            run("find", &[&group, "-type", "d", "-delete"])?;
        }
        let container = self.start_container(name, self.hosts[place].sees_share, true)?;
        self.hosts[place].container = container;
        self.up()
    }

    /// Lets these hosts reach Debian's archive through the bridge. Hosts have no other way out.
    ///
    /// # Errors
    /// It was called before.
    pub async fn connect_archive(&self, names: &[&str]) -> Result<()> {
        tokio::spawn(pass_on(TcpListener::bind("10.77.0.1:80").await?));
        // As in Debian's cloud images.
        let script = format!(
            "echo 10.77.0.1 {ARCHIVE} >> /etc/hosts
            echo http://{ARCHIVE}/debian > /etc/apt/mirrors.list
            . /etc/os-release
            echo deb mirror+file:///etc/apt/mirrors.list $VERSION_CODENAME main > /etc/apt/sources.list"
        );
        let mut names = names.iter();
        names.try_for_each(|name| self.on(name, &script).map(drop))
    }

    /// The network of a host.
    #[must_use]
    pub fn network(&self, name: &str) -> HostNetwork {
        HostNetwork(format!("/run/netns/oast-{name}").into())
    }

    /// Repeats a script until it succeeds, and returns what it printed.
    ///
    /// # Errors
    /// It never did.
    pub fn eventually(&self, name: &str, script: &str) -> Result<String> {
        until_blocking(script, BOOT, || {
            let result = self.on(name, script);
            if result.is_err() {
                std::thread::sleep(Duration::from_millis(300));
            }
            result.map(Seen::This)
        })
    }

    /// Writes a file on a host.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn write(&self, name: &str, path: &str, text: &str) -> Result<()> {
        let path = self.path(name, path)?;
        fs::create_dir_all(path.parent().context("a parent folder")?)?;
        Ok(fs::write(path, text)?)
    }

    /// Where this machine sees an absolute path of a host.
    ///
    /// # Errors
    /// There is no such host.
    pub fn path(&self, name: &str, path: &str) -> Result<PathBuf> {
        Ok(format!("/proc/{}/root{path}", self.init(name)?).into())
    }

    /// The host's process 1. It must be inside the container, or scripts would run on this machine.
    fn init(&self, name: &str) -> Result<u32> {
        let host = self.hosts.iter().find(|host| host.name == name);
        let init = host.context("no such host")?.init;
        let program = fs::read_to_string(format!("/proc/{init}/comm"))?;
        ensure!(program == "systemd\n", "{name} has not booted");
        Ok(init)
    }

    fn folder_of(&self, name: &str) -> Result<PathBuf> {
        let folder = self.folder.path().join(name);
        fs::create_dir_all(folder.join("shared"))?;
        Ok(folder)
    }

    fn up(&mut self) -> Result<()> {
        for place in 0..self.hosts.len() {
            let name = self.hosts[place].name.clone();
            let id = self.hosts[place].container.id();
            let children = format!("/proc/{id}/task/{id}/children");
            until_blocking(&format!("{name} is up"), BOOT, || {
                // The first one only prepares the container.
                let child = fs::read_to_string(&children).unwrap_or_default();
                let child = child.split(' ').next().and_then(|id| id.parse().ok());
                self.hosts[place].init = child.unwrap_or_default();
                let state = self.on(&name, "systemctl is-system-running || true");
                let state = state.unwrap_or_else(|error| error.to_string());
                let up = ["running", "degraded"].contains(&state.trim());
                Ok(seen(up.then_some(()), state))
            })
            .with_context(|| self.said(&name))?;
        }
        Ok(())
    }

    /// What a host printed while it booted.
    fn said(&self, name: &str) -> String {
        let log = self.folder.path().join(format!("{name}.log"));
        fs::read_to_string(log).unwrap_or_default()
    }

    /// Gives them each other's names, and the first one the way to the others.
    fn acquaint(&self, names: &[&str]) -> Result<()> {
        let mut known = String::from("127.0.0.1 localhost\\n");
        for (place, name) in names.iter().enumerate() {
            let _ = write!(known, "10.77.0.{} {name}.example\\n", 11 + place);
        }
        let first = names[0];
        self.on(first, "mkdir -p -m 700 /root/.ssh; ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519; printf 'StrictHostKeyChecking no\\nLogLevel ERROR\\n' > /root/.ssh/config")?;
        let key = self.on(first, "cat /root/.ssh/id_ed25519.pub")?;
        for name in names {
            let key = key.trim();
            self.on(
                name,
                "rm -f /etc/apt/sources.list /etc/apt/sources.list.d/*",
            )?;
            self.on(name, &format!("printf '{known}' > /etc/hosts; mkdir -p -m 700 /root/.ssh; echo '{key}' > /root/.ssh/authorized_keys"))?;
        }
        Ok(())
    }

    /// Runs a script as root on a host, and returns what it printed.
    ///
    /// # Errors
    /// One of its commands failed.
    pub fn on(&self, name: &str, script: &str) -> Result<String> {
        let init = self.init(name)?.to_string();
        let environment = [
            "HOME=/root",
            "LANG=C.UTF-8",
            "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
        ];
        let mut words = vec!["-t", &init, "-a", "/usr/bin/env", "-i"];
        words.extend(environment);
        let forbidden = no_public_archives();
        words.push(&forbidden);
        words.extend(["/bin/bash", "-o", "pipefail", "-ec", script]);
        run("nsenter", &words)
    }

    /// Puts a file on a host, into root's home.
    ///
    /// # Errors
    /// It cannot be read or written.
    pub fn give(&self, name: &str, file: &Path) -> Result<()> {
        let called = file.file_name().context("a file has a name")?;
        let to = self.path(name, "/root")?.join(called);
        fs::copy(file, &to).with_context(|| to.display().to_string())?;
        Ok(())
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for host in &mut self.hosts {
            // It ends with what runs in it. One that is still starting has nothing to kill yet.
            while matches!(host.container.try_wait(), Ok(None)) {
                kill_processes(&host.name);
                std::thread::sleep(Duration::from_millis(50));
            }
            for group in control_groups(&host.name) {
                let _ = run("find", &[&group, "-type", "d", "-delete"]);
            }
        }
        let names: Vec<&str> = self.hosts.iter().map(|host| host.name.as_str()).collect();
        clear(&names);
    }
}

fn kill_processes(name: &str) {
    let living = run("ip", &["netns", "pids", &format!("oast-{name}")]).unwrap_or_default();
    for id in living.split_whitespace() {
        // One that ended meanwhile is as good.
        let _ = run("kill", &["-KILL", id]);
    }
}

/// Ends everything on these hosts and removes their networks. What is not there is none.
fn clear(names: &[&str]) {
    for (place, name) in names.iter().enumerate() {
        kill_processes(name);
        // A deleted namespace keeps its link for as long as anything refers to it, such as a closing socket.
        let _ = run("ip", &["link", "del", &format!("oh{place}")]);
        let _ = run("ip", &["netns", "del", &format!("oast-{name}")]);
    }
    let _ = run("ip", &["link", "del", BRIDGE]);
}

/// Passes connections on to Debian's archive.
async fn pass_on(listener: TcpListener) {
    while let Ok((mut near, _)) = listener.accept().await {
        tokio::spawn(async move {
            if let Ok(mut far) = TcpStream::connect((ARCHIVE, 80)).await {
                // How it ends is the two ends' business.
                let _ = tokio::io::copy_bidirectional(&mut near, &mut far).await;
            }
        });
    }
}

fn no_public_archives() -> String {
    let (name, value) = oast_daemon::testing::NO_PUBLIC_ARCHIVES;
    format!("{name}={value}")
}
