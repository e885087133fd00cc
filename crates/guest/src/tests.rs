//! The whole daemon in this process, on loopback, below a temporary root with the scripts of
//! `testdata/` as systemd. The suite `services` runs it under the real systemd.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use oast_guest_protocol::app::{ImageApp, ImageCommand, ImageService, shell_argv};
use oast_guest_protocol::client::BlockingGuestClient;
use oast_guest_protocol::*;
use tempfile::TempDir;

use crate::daemon;
use crate::identity::IdentitySource;
use crate::system::machine::GuestMachine;
use crate::system::sys;

mod access;
mod commands;
mod releases;
mod services;

const SECRET: &str = "heron-at-dawn";
const INSTANCE_SECRET: &[u8] = &[7; 32];
const ALL_RIGHTS: [GuestRight; 5] = [
    GuestRight::Status,
    GuestRight::Logs,
    GuestRight::Release,
    GuestRight::Run,
    GuestRight::Exec,
];

type TestClient = BlockingGuestClient<TcpStream>;

fn authority() -> GuestKeyPair {
    GuestKeyPair::from_seed([1; 32])
}

fn worker() -> GuestKeyPair {
    GuestKeyPair::from_seed([2; 32])
}

fn identity() -> InstanceIdentity {
    InstanceIdentity {
        authorities: vec![authority().public()],
        fleet: "shop".to_owned(),
    }
}

fn ticket() -> GuestTicket {
    GuestTicket {
        fleet: "shop".to_owned(),
        rights: ALL_RIGHTS.to_vec(),
        holder: worker().public(),
        expires: sys::wall_micros() / 1_000_000 + 3600,
    }
}

fn variable(name: &str, value: &str) -> GuestVariable {
    GuestVariable {
        name: name.to_owned(),
        value: value.to_owned(),
        secret: value.contains(SECRET),
    }
}

fn release() -> GuestRelease {
    GuestRelease {
        id: GuestReleaseId {
            fleet: "shop".to_owned(),
            version: "shop:4".to_owned(),
            commit: "c0ffee".to_owned(),
            revision: 2,
        },
        variables: vec![variable("PASSWORD", SECRET)],
        services: Some(vec!["queue".to_owned(), "web".to_owned()]),
        ..GuestRelease::default()
    }
}

fn write(path: &Path, content: impl AsRef<[u8]>) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

/// An image with `app`, as the local cloud prepares it.
fn image() -> (TempDir, GuestMachine) {
    let root = tempfile::tempdir().unwrap();
    let machine = GuestMachine::at(root.path());
    let mut app = ImageApp::default();
    for (name, unit) in [("web", None), ("queue", None), ("old", Some("missing"))] {
        let unit = unit.map(str::to_owned);
        app.services.insert(
            name.to_owned(),
            ImageService {
                unit,
                ..ImageService::default()
            },
        );
    }
    for (name, line) in [
        ("migrate", "echo $PASSWORD; echo ran >> runs"),
        ("fail", "echo 'KeyError: 1'; echo bye; exit 6"),
    ] {
        app.commands.insert(
            name.to_owned(),
            ImageCommand {
                argv: shell_argv(line),
                ..ImageCommand::default()
            },
        );
    }
    write(
        &machine.path(layout::APP_FILE),
        serde_json::to_vec(&app).unwrap(),
    );
    write(
        &machine.provided(layout::IDENTITY_FILE),
        identity().to_json(),
    );
    write(&machine.provided(layout::SECRET_FILE), INSTANCE_SECRET);
    let owner = root.path().metadata().unwrap();
    write(
        &machine.path("/etc/passwd"),
        format!("app:x:{}:{}::/:/bin/sh\n", owner.uid(), owner.gid()),
    );
    write(&machine.path("/journal"), "");
    for directory in ["/units", "/usr/bin"] {
        fs::create_dir_all(machine.path(directory)).unwrap();
    }
    for program in ["systemctl", "journalctl"] {
        let script = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("testdata")
            .join(program);
        symlink(script, machine.path("/usr/bin").join(program)).unwrap();
    }
    (root, machine)
}

fn files_below(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    entries
        .flat_map(|path| {
            if path.is_dir() {
                files_below(&path)
            } else {
                vec![path]
            }
        })
        .collect()
}

fn refusal_in<T>(result: io::Result<T>) -> GuestRefusal {
    let error = result.err().expect("it is refused");
    *error.into_inner().unwrap().downcast().unwrap()
}

struct TestDaemon {
    _root: TempDir,
    machine: GuestMachine,
    address: SocketAddr,
    health: SocketAddr,
}

impl TestDaemon {
    fn start((root, machine): (TempDir, GuestMachine)) -> Self {
        let [workers, health] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let addresses = (workers.local_addr().unwrap(), health.local_addr().unwrap());
        let source = IdentitySource::of(&machine, None).unwrap();
        daemon::start_threads(machine.clone(), source, workers, health).unwrap();
        Self {
            _root: root,
            machine,
            address: addresses.0,
            health: addresses.1,
        }
    }

    /// A healthy instance.
    fn serving(release: GuestRelease) -> Self {
        let daemon = Self::start(image());
        daemon.install(release).unwrap();
        daemon.until(|status| status.healthy);
        daemon
    }

    /// Another machine with only the state directory of this one.
    fn disk(&self) -> (TempDir, GuestMachine) {
        let (root, machine) = image();
        for path in files_below(&self.machine.state("")) {
            let name = path.strip_prefix(self.machine.state("")).unwrap();
            write(&machine.state("").join(name), fs::read(&path).unwrap());
        }
        (root, machine)
    }

    fn socket(&self) -> TcpStream {
        let socket = TcpStream::connect(self.address).unwrap();
        socket.set_nodelay(true).unwrap();
        socket
            .set_read_timeout(Some(Duration::from_secs(60)))
            .unwrap();
        socket
    }

    fn connect(&self, ticket: &str) -> io::Result<TestClient> {
        TestClient::connect(self.socket(), &worker(), ticket, |binding, proof| {
            binding.verify_local(INSTANCE_SECRET, proof)
        })
    }

    fn call(&self, request: &GuestRequest) -> TestClient {
        let mut client = self.connect(&ticket().sign(&authority())).unwrap();
        client.send(request).unwrap();
        client
    }

    fn ask(&self, request: &GuestRequest) -> io::Result<GuestStatus> {
        match self.call(request).receive()? {
            GuestReply::Status(status) => Ok(*status),
            other => panic!("{other:?}"),
        }
    }

    fn install(&self, release: GuestRelease) -> io::Result<GuestStatus> {
        self.ask(&GuestRequest::Install {
            release: Box::new(release),
            mode: GuestMode::Serving,
        })
    }

    fn until(&self, is_done: impl Fn(&GuestStatus) -> bool) -> GuestStatus {
        let mut client = self.call(&GuestRequest::Watch {
            interval_ms: 500,
            probes: None,
        });
        let deadline_ms = sys::now_ms() + 60_000;
        loop {
            match client.receive().unwrap() {
                GuestReply::Status(status) if is_done(&status) => return *status,
                other => assert!(sys::now_ms() < deadline_ms, "{other:#?}"),
            }
        }
    }

    fn health_code(&self, path: &str) -> String {
        let mut socket = TcpStream::connect(self.health).unwrap();
        write!(socket, "GET {path} HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
        io::read_to_string(socket).unwrap()[9..12].to_owned()
    }

    fn running_units(&self) -> Vec<String> {
        let paths = files_below(&self.machine.path("/units"));
        let mut names: Vec<String> = paths
            .iter()
            .map(|path| path.file_name().unwrap().display().to_string())
            .collect();
        names.sort();
        names
    }

    fn append_journal(&self, lines: &str) {
        let file = fs::File::options()
            .append(true)
            .open(self.machine.path("/journal"));
        file.unwrap().write_all(lines.as_bytes()).unwrap();
    }
}

/// An HTTP server that answers with what `respond` makes of the request's head.
fn http_server(respond: impl Fn(&str) -> String + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let serve = move || {
        for mut socket in listener.incoming().flatten() {
            let (mut head, mut byte) = (String::new(), [0]);
            while !head.ends_with("\r\n\r\n") && socket.read_exact(&mut byte).is_ok() {
                head.push(byte[0].into());
            }
            let _ = write!(socket, "HTTP/1.0 200 OK\r\n\r\n{}", respond(&head));
        }
    };
    sys::spawn_thread("server", serve).unwrap();
    address
}
