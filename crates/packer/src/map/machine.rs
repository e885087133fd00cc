//! Recognizes commands that only manage Packer's build VM: waits for cloud-init, which does not run
//! in a bake, reboots and deprovisioning.

/// Why a script line is unnecessary here, or `None` if it is needed.
pub fn skip_reason(line: &str, on_azure: bool) -> Option<&'static str> {
    let line = line.trim().trim_end_matches(';').trim();
    if is_wait(line) && !on_azure {
        return Some("cloud-init does not run during a bake");
    }
    if is_reboot(line) {
        return Some(match on_azure {
            true => "the machine restarts after every step",
            false => "a reboot would prevent the remaining commands from running",
        });
    }
    let parts: Vec<&str> = split_commands(line).collect();
    let deprovisions = |part: &str| part.contains("waagent") && part.contains("-deprovision");
    let ends = |part: &&str| {
        deprovisions(part) || matches!(*part, "sync" | "export HISTSIZE=0" | "HISTSIZE=0")
    };
    if parts.iter().any(|part| deprovisions(part)) && parts.iter().all(ends) {
        return Some("the farm deprovisions the image when the provisioners are done");
    }
    None
}

/// Whether a line only reboots the machine.
pub fn is_reboot(line: &str) -> bool {
    split_commands(line.trim().trim_end_matches(';')).all(is_restart)
}

/// Whether a shell line must be followed by a command.
pub fn opens_block(line: Option<&str>) -> bool {
    let last = line.and_then(|line| line.split_whitespace().next_back());
    last.is_some_and(|word| matches!(word.rsplit(';').next(), Some("then" | "else" | "do" | "{")))
}

fn split_commands(line: &str) -> impl Iterator<Item = &str> {
    line.split("&&").map(|part| without_sudo(part.trim()))
}

/// Removes a script's waits for results of a boot. Returns `None` if it has no such waits.
/// `cloud-init status` can stay, because a stand-in program immediately reports completion.
pub fn without_waits(script: &str) -> Option<String> {
    let mut output = String::with_capacity(script.len());
    let mut is_inside = false;
    let mut has_wait = false;
    for line in script.split_inclusive('\n') {
        let text = line.trim();
        let by_path = without_sudo(text).starts_with('/') && is_status(without_sudo(text));
        if is_inside {
            is_inside = !text.starts_with("done");
        } else if is_loop(text) || by_path {
            has_wait = true;
            is_inside = !by_path && !text.starts_with("timeout") && !text.contains("done");
            // The shell requires a command between `then` and `fi`.
            output.push_str(":\n");
        } else {
            output.push_str(line);
        }
    }
    has_wait.then_some(output)
}

/// Whether a script contains a wait that cannot be removed and would never end.
pub fn has_endless_wait(script: &str) -> bool {
    let loops = script.contains("while") || script.contains("until");
    // With a path, this runs the image's own program, which waits for a boot.
    let asks = |line: &str| !line.starts_with('#') && line.contains("/cloud-init status");
    (loops && script.contains("/boot-finished")) || script.lines().any(|line| asks(line.trim()))
}

fn without_sudo(part: &str) -> &str {
    let part = part.strip_prefix("sudo ").unwrap_or(part);
    part.trim_start_matches("-E ")
        .trim_start_matches("-S ")
        .trim()
}

fn is_wait(line: &str) -> bool {
    is_loop(line) || is_status(without_sudo(line))
}

fn is_loop(line: &str) -> bool {
    let begins = ["while", "until", "timeout"];
    line.contains("boot-finished") && begins.iter().any(|word| line.starts_with(word))
}

fn is_status(line: &str) -> bool {
    let line = line.trim_start_matches("/usr/bin/");
    line.starts_with("cloud-init status") && line.contains("--wait")
}

fn is_restart(part: &str) -> bool {
    let part = part.trim_start_matches("/sbin/").trim_end_matches(" now");
    matches!(
        part,
        "reboot" | "reboot -f" | "shutdown -r" | "systemctl reboot" | "shutdown -r +0" | "init 6"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lines_that_consist_of_vm_specific_commands_are_skipped() {
        for line in [
            "cloud-init status --wait",
            "sudo cloud-init status --wait > /dev/null || true",
            "while [ ! -f /var/lib/cloud/instance/boot-finished ]; do echo 'Waiting...'; sleep 1; done",
            "sudo reboot",
            "shutdown -r now",
            "/usr/sbin/waagent -force -deprovision+user && export HISTSIZE=0 && sync",
        ] {
            assert!(skip_reason(line, false).is_some(), "{line}");
        }
        for line in [
            "",
            "apt-get update && reboot",
            "echo reboot",
            "cloud-init clean",
            "waagent -deprovision && rm -rf /opt/build",
            "rm -f /var/lib/cloud/instance/boot-finished",
        ] {
            assert!(skip_reason(line, false).is_none(), "{line}");
        }
        assert!(skip_reason("cloud-init status --wait", true).is_none());
    }

    #[test]
    fn waits_are_taken_out_of_scripts() {
        let script = "#!/bin/sh\nif true; then\n  while [ ! -f /var/lib/cloud/instance/boot-finished ]; do\n    sleep 1\n  done\nfi\n\
            until [ -e /var/lib/cloud/instance/boot-finished ]; do sleep 1; done\napt-get update\n";
        let kept = without_waits(script).unwrap();
        assert_eq!(kept, "#!/bin/sh\nif true; then\n:\nfi\n:\napt-get update\n");
        assert!(!has_endless_wait(&kept));
        assert_eq!(without_waits("cloud-init status --wait || rc=$?\n"), None);
        let by_path = without_waits("sudo /usr/bin/cloud-init status --wait\n");
        assert_eq!(by_path.as_deref(), Some(":\n"));
        assert!(has_endless_wait(
            "if /usr/bin/cloud-init status --wait; then true; fi"
        ));
        assert!(!has_endless_wait(
            "if cloud-init status --wait; then true; fi"
        ));
        assert!(has_endless_wait(
            "f=/var/lib/cloud/instance/boot-finished\nwhile [ ! -f $f ]; do sleep 1; done"
        ));
    }
}
