//! A client for QEMU's monitor protocol (QMP): commands, responses and events as JSON lines.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use oast_daemon::clock::Clock;
use oast_model::keystrokes::KeyAction;
use oast_sandbox::netns::NamespaceDialer;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// Retry interval until QEMU is listening.
const CALL: Duration = Duration::from_millis(200);
/// How long a key is held down, and then released before the next one. Boot loaders poll the
/// keyboard only occasionally.
const PRESS: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct QemuMonitor {
    stream: BufReader<TcpStream>,
    /// Whether the guest has restarted the VM since [`QemuMonitor::reset_restart_flag`].
    restarted: bool,
}

impl QemuMonitor {
    pub async fn open(
        dialer: &NamespaceDialer,
        port: u16,
        clock: &dyn Clock,
    ) -> io::Result<QemuMonitor> {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let stream = loop {
            match dialer.connect(address).await {
                Ok(stream) => break stream,
                Err(err) if err.kind() == io::ErrorKind::ConnectionRefused => {
                    clock.sleep(CALL).await;
                }
                Err(err) => return Err(err),
            }
        };
        let mut monitor = QemuMonitor {
            stream: BufReader::new(stream),
            restarted: false,
        };
        monitor.execute("qmp_capabilities", json!({})).await?;
        Ok(monitor)
    }

    /// Sends a command and waits for it to complete.
    async fn execute(&mut self, order: &str, arguments: Value) -> io::Result<()> {
        let line = json!({ "execute": order, "arguments": arguments }).to_string() + "\n";
        self.stream.get_mut().write_all(line.as_bytes()).await?;
        loop {
            let mut line = String::new();
            if self.stream.read_line(&mut line).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let reply: Value = serde_json::from_str(&line)?;
            if let Some(error) = reply.get("error") {
                return Err(io::Error::other(format!("{order}: {}", error["desc"])));
            }
            if reply.get("return").is_some() {
                return Ok(());
            }
            self.restarted |= reply["event"] == "RESET" && reply["data"]["guest"] == true;
        }
    }

    /// Ignores earlier restarts, because the firmware may restart a VM too.
    pub async fn reset_restart_flag(&mut self) -> io::Result<()> {
        self.execute("query-status", json!({})).await?;
        self.restarted = false;
        Ok(())
    }

    pub async fn send_key_action(
        &mut self,
        typed: KeyAction,
        pace: u32,
        clock: &dyn Clock,
    ) -> io::Result<()> {
        match typed {
            KeyAction::Wait(length) => clock.sleep(length.duration() * pace).await,
            KeyAction::Hold(name) => self.keys(&[name], true).await?,
            KeyAction::Release(name) => self.keys(&[name], false).await?,
            KeyAction::Key { name, shift } => {
                let keys: &[&str] = match shift {
                    true => &["shift", name],
                    false => &[name],
                };
                self.keys(keys, true).await?;
                clock.sleep(PRESS).await;
                self.keys(keys, false).await?;
                clock.sleep(PRESS).await;
            }
        }
        Ok(())
    }

    async fn keys(&mut self, names: &[&str], down: bool) -> io::Result<()> {
        let event = |name: &&str| {
            let key = json!({ "type": "qcode", "data": name });
            json!({ "type": "key", "data": { "down": down, "key": key } })
        };
        let events: Vec<Value> = match down {
            true => names.iter().map(event).collect(),
            false => names.iter().rev().map(event).collect(),
        };
        self.execute("input-send-event", json!({ "events": events }))
            .await
    }

    /// Makes the VM exit instead of rebooting from now on. Returns whether it has already rebooted.
    pub async fn exit_on_reboot(&mut self) -> io::Result<bool> {
        self.execute("set-action", json!({ "reboot": "shutdown" }))
            .await?;
        // Earlier events are delivered before the response to this command.
        self.execute("query-status", json!({})).await?;
        Ok(self.restarted)
    }

    /// Presses the VM's power button.
    pub async fn power_off(&mut self) -> io::Result<()> {
        self.execute("system_powerdown", json!({})).await
    }
}
