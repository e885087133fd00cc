//! `oast-guest serve`: opens the listeners and starts the threads.

use std::fs::{self, Permissions};
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{SocketAddr, UnixDatagram, UnixListener};
use std::sync::Arc;

use oast_guest_protocol::{DAEMON_PORT, HEALTH_PORT};

use crate::identity::{GuestCredentials, IdentitySource};
use crate::instance::GuestInstance;
use crate::requests::RequestHandler;
use crate::supervisor::UnitSupervisor;
use crate::system::machine::GuestMachine;
use crate::system::sys::{self, error_context};
use crate::{follower, probes, server};

type EndlessTask = fn(&GuestInstance) -> !;

pub(crate) fn serve(machine: GuestMachine) -> io::Result<()> {
    let source = IdentitySource::of(&machine, sys::env_var("OAST_GUEST_METADATA"))?;
    let listen = |port: u16| {
        TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))
            .map_err(error_context(format!("listen on port {port}")))
    };
    start_threads(machine, source, listen(DAEMON_PORT)?, listen(HEALTH_PORT)?)?;
    notify_ready().map_err(error_context("notify systemd"))?;
    loop {
        std::thread::park();
    }
}

/// Starts every thread of the daemon.
pub(crate) fn start_threads(
    machine: GuestMachine,
    source: IdentitySource,
    workers: TcpListener,
    health: TcpListener,
) -> io::Result<()> {
    let instance = Arc::new(GuestInstance::open(machine.clone())?);
    let control = control_listener(&machine).map_err(error_context("create the control socket"))?;
    let credentials = GuestCredentials::new(machine, source);
    let tasks: [(&str, EndlessTask); 4] = [
        ("supervisor", |instance| UnitSupervisor::new(instance).run()),
        ("follower", follower::follow_journal_forever),
        ("checks", probes::run_checks),
        ("scrapes", probes::run_scrapes),
    ];
    for (name, task) in tasks {
        let instance = Arc::clone(&instance);
        sys::spawn_thread(name, move || task(&instance))?;
    }
    let handler = Arc::new(RequestHandler::new(Arc::clone(&instance)));
    let local = Arc::clone(&handler);
    sys::spawn_thread("control", move || server::serve_control(&control, &local))?;
    sys::spawn_thread("health", move || server::serve_health(&health, instance))?;
    sys::spawn_thread("workers", move || {
        server::serve_workers(&workers, handler, credentials)
    })
}

/// Only root can connect. The socket gets its name after its mode, whatever the umask is.
fn control_listener(machine: &GuestMachine) -> io::Result<UnixListener> {
    let (private, path) = (machine.run("private"), machine.control_socket());
    let _ = fs::remove_dir_all(&private);
    crate::system::machine::make_directory(&private, 0o700)?;
    let draft = private.join("s");
    let listener = UnixListener::bind(&draft)?;
    fs::set_permissions(&draft, Permissions::from_mode(0o600))?;
    fs::rename(draft, path)?;
    fs::remove_dir(private)?;
    Ok(listener)
}

fn notify_ready() -> io::Result<()> {
    let Some(name) = sys::env_var("NOTIFY_SOCKET") else {
        return Ok(());
    };
    let address = match name.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(name)?,
    };
    UnixDatagram::unbound()?
        .send_to_addr(b"READY=1", &address)
        .map(drop)
}
