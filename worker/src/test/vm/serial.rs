//! Runs commands in a virtual machine over a serial line, on which an injected unit listens.
//!
//! ```text
//! worker -> "NUMBER base64(command)"       unit -> "NUMBER STATUS base64(end of the output)"
//! ```
//!
//! Data sent before the unit listens is lost, so the unit is pinged until it responds, and only
//! then given a command.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::BytesMut;
use futures_util::future::BoxFuture;
use oast_daemon::clock::{Clock, SharedClock, with_timeout};
use oast_disk::image::InjectedFile;
use oast_local_cloud::backend::Dial;
use oast_sandbox::netns::NamespaceDialer;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::check::{GuestOutput, GuestShell};

/// Initial delay between pings to a unit that does not respond yet. The delay doubles each time,
/// because pings queue up on the line and are handled one by one, which takes an emulated VM longer
/// than this.
const CALL: Duration = Duration::from_millis(500);
const CALL_MAX: Duration = Duration::from_secs(8);

const UNIT: &str = "[Unit]\nDescription=Commands of a test of this image\n\n[Service]\nExecStart=/bin/sh /etc/oast-test\nRestart=always\n\n[Install]\nWantedBy=multi-user.target\n";
const SCRIPT: &str = r#"# Part of a test's copy of the image, not of the image.
exec 3<>/dev/ttyS1
stty raw -echo <&3
while read -r number text <&3; do
  [ -n "$text" ] || continue
  printf %s "$text" | base64 -d >/run/oast-test.command
  /bin/sh /run/oast-test.command </dev/null >/run/oast-test.output 2>&1 3<&-
  status=$?
  printf '%s %s %s\n' "$number" "$status" "$(tail -c 4000 /run/oast-test.output | base64 | tr -d '\n')" >&3
done
"#;

/// The files of the unit.
pub(super) fn unit_files() -> [InjectedFile<'static>; 3] {
    [
        InjectedFile::File("etc/oast-test", SCRIPT),
        InjectedFile::File("etc/systemd/system/oast-test.service", UNIT),
        InjectedFile::Link(
            "etc/systemd/system/multi-user.target.wants/oast-test.service",
            "/etc/systemd/system/oast-test.service",
        ),
    ]
}

/// The worker's end of the serial line.
#[derive(Debug)]
pub(super) struct SerialLine {
    dialer: NamespaceDialer,
    port: u16,
    clock: SharedClock,
    talk: tokio::sync::Mutex<SerialSession>,
}

#[derive(Debug, Default)]
struct SerialSession {
    stream: Option<TcpStream>,
    /// Received bytes that do not form a complete line yet.
    heard: BytesMut,
    answers: bool,
    last: u64,
}

impl SerialLine {
    pub(super) fn new(dialer: NamespaceDialer, port: u16, clock: SharedClock) -> SerialLine {
        SerialLine {
            dialer,
            port,
            clock,
            talk: tokio::sync::Mutex::default(),
        }
    }

    async fn execute(&self, command: &str) -> io::Result<GuestOutput> {
        let mut talk = self.talk.lock().await;
        while talk.stream.is_none() {
            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, self.port));
            match self.dialer.connect(address).await {
                Ok(stream) => talk.stream = Some(stream),
                // qemu has only just been started; the caller sets the timeout.
                Err(err) if err.kind() == io::ErrorKind::ConnectionRefused => {
                    self.clock.sleep(CALL).await;
                }
                Err(err) => return Err(err),
            }
        }
        talk.ping_until_ready(&*self.clock).await?;
        let number = talk.send_command(command).await?;
        talk.receive_response(number).await
    }
}

impl SerialSession {
    fn stream(&mut self) -> io::Result<&mut TcpStream> {
        self.stream
            .as_mut()
            .ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    /// Pings the unit until it responds.
    async fn ping_until_ready(&mut self, clock: &dyn Clock) -> io::Result<()> {
        let (first, mut pause) = (self.last + 1, CALL);
        while !self.answers {
            self.send_command("true").await?;
            // Accept a response to any of the pings, because the last one may be far behind the
            // others.
            let answer = with_timeout(clock, pause, self.receive_response(first)).await;
            self.answers = answer.is_ok_and(|answer| answer.is_ok());
            pause = (pause * 2).min(CALL_MAX);
        }
        Ok(())
    }

    async fn send_command(&mut self, command: &str) -> io::Result<u64> {
        self.last += 1;
        let number = self.last;
        // The leading line break terminates any truncated line.
        let line = format!("\n{number} {}\n", STANDARD.encode(command));
        self.stream()?.write_all(line.as_bytes()).await?;
        Ok(number)
    }

    /// Receives the first response with this number or a later one. Cancel-safe, because received
    /// bytes are buffered.
    async fn receive_response(&mut self, first: u64) -> io::Result<GuestOutput> {
        loop {
            while let Some(end) = self.heard.iter().position(|byte| *byte == b'\n') {
                let line = self.heard.split_to(end + 1);
                if let Some((answered, ran)) = parse_response(&line)
                    && answered >= first
                {
                    return Ok(ran);
                }
            }
            let stream = self.stream.as_mut().ok_or(io::ErrorKind::NotConnected)?;
            if stream.read_buf(&mut self.heard).await? == 0 {
                self.stream = None;
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}

fn parse_response(line: &[u8]) -> Option<(u64, GuestOutput)> {
    let line = std::str::from_utf8(line).ok()?;
    let mut words = line.split_whitespace();
    let number = words.next()?.parse().ok()?;
    let status = words.next()?.parse().ok()?;
    let output = STANDARD.decode(words.next().unwrap_or_default()).ok()?;
    let output = String::from_utf8_lossy(&output).into_owned();
    Some((number, GuestOutput { status, output }))
}

impl GuestShell for SerialLine {
    fn run<'a>(&'a self, command: &'a str) -> BoxFuture<'a, Result<GuestOutput, String>> {
        Box::pin(async move { self.execute(command).await.map_err(|err| err.to_string()) })
    }
}

/// Ports of the machine, forwarded by qemu.
///
/// qemu accepts a connection before it knows whether the VM does, so the VM is queried first.
#[derive(Debug)]
pub(super) struct ForwardedPorts {
    pub dialer: NamespaceDialer,
    pub shell: Arc<SerialLine>,
}

impl Dial for ForwardedPorts {
    fn dial(&self, port: u16) -> BoxFuture<'_, io::Result<TcpStream>> {
        Box::pin(async move {
            // State 0A is LISTEN. A socket bound only to loopback is not reachable from outside.
            let listens = format!(
                "cat /proc/net/tcp /proc/net/tcp6 2>/dev/null | grep -E '^ *[0-9]+: [0-9A-F]+:{port:04X} [0-9A-F]+:0000 0A ' | grep -vqE ': (0100007F|0{{24}}01000000):'"
            );
            if self.shell.execute(&listens).await?.status != 0 {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
            self.dialer.connect(address).await
        })
    }
}

#[cfg(test)]
mod tests {
    use oast_daemon::clock::SystemClock;
    use tokio::io::{AsyncBufReadExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    /// An emulated machine takes longer for a command than calls are apart.
    #[tokio::test]
    async fn a_slow_vm_still_gets_its_response_through() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await;
        let (unit, _) = listener.accept().await.unwrap();
        let answering = async {
            let (from, mut to) = unit.into_split();
            let mut lines = BufReader::new(from).lines();
            while let Some(line) = lines.next_line().await.unwrap() {
                if let Some((number, _)) = line.split_once(' ') {
                    SystemClock.sleep(CALL + CALL / 2).await;
                    let answer = format!("{number} 0 \n");
                    to.write_all(answer.as_bytes()).await.unwrap();
                }
            }
        };
        let mut talk = SerialSession {
            stream: Some(stream.unwrap()),
            ..SerialSession::default()
        };
        let asking = async {
            talk.ping_until_ready(&SystemClock).await.unwrap();
            let number = talk.send_command("uptime").await.unwrap();
            talk.receive_response(number).await.unwrap()
        };
        let asked = with_timeout(&SystemClock, CALL * 20, async {
            tokio::select! {
                ran = asking => ran,
                () = answering => panic!("the unit is gone"),
            }
        });
        assert_eq!(asked.await.expect("an answer").status, 0);
    }

    #[test]
    fn a_response_is_parsed_and_console_noise_is_ignored() {
        let ran = GuestOutput {
            status: 3,
            output: "no such unit".to_owned(),
        };
        let line = format!("7 3 {}\r\n", STANDARD.encode("no such unit"));
        assert_eq!(parse_response(line.as_bytes()), Some((7, ran)));
        assert_eq!(parse_response(b"7 0 \n").unwrap().1.output, "");
        for noise in ["", "login: ", "7", "x 0 aGk=", "7 0 ?"] {
            assert_eq!(parse_response(noise.as_bytes()), None, "{noise:?}");
        }
    }
}
