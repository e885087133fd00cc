//! The `/etc/hosts` of containers.

use std::io;
use std::path::PathBuf;

use crate::system::machine::{GuestMachine, replace_file};

/// The file, in memory.
pub(crate) fn hosts_file_path(machine: &GuestMachine) -> PathBuf {
    machine.run("hosts")
}

/// Writes the file from the machine's own.
pub(crate) fn write_hosts_file(machine: &GuestMachine) -> io::Result<()> {
    let read = |path: &str| machine.read(path).unwrap_or_default();
    let text = container_hosts_text(
        &read("/etc/hosts"),
        read("/proc/sys/kernel/hostname").trim(),
    );
    replace_file(&hosts_file_path(machine), text.as_bytes(), 0o644)
}

/// Adds the names that the machine may resolve through modules, which a container does not have.
fn container_hosts_text(of_machine: &str, hostname: &str) -> String {
    let mut lines: Vec<String> = of_machine.lines().map(str::to_owned).collect();
    for (address, name) in [("127.0.0.1", "localhost"), ("127.0.1.1", hostname)] {
        let has_name = |line: &String| {
            let entry = line.split('#').next().unwrap_or_default();
            entry.split_whitespace().any(|word| word == name)
        };
        if !name.is_empty() && !lines.iter().any(has_name) {
            lines.push(format!("{address} {name}"));
        }
    }
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hosts_file_names_localhost_and_the_instance_once() {
        assert_eq!(
            container_hosts_text("10.0.0.9 db # not a-0", "a-0"),
            "10.0.0.9 db # not a-0\n127.0.0.1 localhost\n127.0.1.1 a-0\n"
        );
        let complete = "127.0.0.1\tlocalhost a-0\n";
        assert_eq!(container_hosts_text(complete, "a-0"), complete);
    }
}
