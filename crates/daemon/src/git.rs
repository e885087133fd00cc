//! The environment that the farm's git processes inherit, and the explanation of their failures.
//!
//! Members poll remotes and workers fetch from them, so both need the same settings.

use crate::config::process_env;
use crate::secret::redact_urls;

/// The proxy variables that curl reads (it accepts `HTTP_PROXY` only in lower case), and the CA
/// variables.
const PASSED_ON: [&str; 12] = [
    "PATH",
    "http_proxy",
    "https_proxy",
    "HTTPS_PROXY",
    "all_proxy",
    "ALL_PROXY",
    "no_proxy",
    "NO_PROXY",
    "GIT_SSL_CAINFO",
    "GIT_SSL_CAPATH",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
];

/// The ssh command for a repository without a credential. By default ssh looks for keys in the home
/// directory from the password file, regardless of `HOME`, and this machine's keys belong to no
/// team.
const SSH_OF_NOBODY: &str = "ssh -F /dev/null -o BatchMode=yes -o IdentitiesOnly=yes -o IdentityAgent=none \
     -o IdentityFile=none";

/// The inherited variables that are set, with their values. A credential's variables override them.
pub fn inherited_environment() -> impl Iterator<Item = (&'static str, String)> {
    let set = PASSED_ON.into_iter();
    set.filter_map(|name| Some((name, process_env(name)?)))
        .chain([("GIT_SSH_COMMAND", SSH_OF_NOBODY.to_owned())])
}

/// Characters of git's error output that a message quotes.
const QUOTED_MAX: usize = 300;

/// The beginnings of lines that git and ssh print whatever the cause is.
const BOILERPLATE: [&str; 9] = [
    "fatal: Could not read from remote repository",
    "Please make sure you have the correct access rights",
    "and the repository exists",
    "Warning: Permanently added",
    "@",
    "IT IS POSSIBLE",
    "Someone could be eavesdropping",
    "It is also possible that",
    "Please contact your system administrator",
];

/// Words of ssh, and what to do about them. The first match counts.
const SSH_ADVICE: [(&str, &str); 3] = [
    (
        "Host key verification failed",
        "the server's SSH host key is not the expected one: verify its new key, and add it to the \
         Repository's `hostKeys`",
    ),
    (
        "Load key",
        "the secret in `credentials` must be a private SSH key without a passphrase; to use a \
         token, use an https:// URL",
    ),
    (
        "Permission denied (",
        "the server rejected the SSH key in `credentials`: authorize the key on the server, and \
         make sure it has no passphrase",
    ),
];

/// Turns the error output of git into one line, which starts with the fix if ssh failed.
#[must_use]
pub fn explain_failure(stderr: &str) -> String {
    let lines = stderr.lines().filter(|line| {
        let line = line.trim_start();
        !BOILERPLATE.iter().any(|start| line.starts_with(start))
    });
    let words: Vec<&str> = lines.flat_map(str::split_whitespace).collect();
    let mut text = words.join(" ");
    text.retain(|c| !c.is_control());
    let text = redact_urls(&text);
    // The cause comes last.
    let excess = text.chars().count().saturating_sub(QUOTED_MAX);
    let quoted: String = text.chars().skip(excess).collect();
    let quoted = match (excess, quoted.is_empty()) {
        (_, true) => "no reason given".to_owned(),
        (0, false) => quoted,
        (_, false) => format!("...{quoted}"),
    };
    match SSH_ADVICE.iter().find(|(words, _)| stderr.contains(words)) {
        Some((_, advice)) => format!("{advice} ({quoted})"),
        None => quoted,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ssh_failure_names_its_cause_and_fix() {
        let ending = "\r\nfatal: Could not read from remote repository.\n\nPlease make sure you have the correct access rights\nand the repository exists.\n";
        let denied = "git@git.example: Permission denied (publickey).";
        let unreadable = format!("Load key \"/proc/1/fd/9\": error in libcrypto\r\n{denied}");
        let changed = "@@@@\r\n@ WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED! @\r\nHost key verification failed.";
        for (output, expected) in [
            (denied, "authorize the key"),
            (&unreadable, "must be a private SSH key"),
            (changed, "`hostKeys`"),
            (
                "ssh: connect to host a port 22: Connection refused",
                "refused",
            ),
        ] {
            let line = explain_failure(&format!("{output}{ending}"));
            assert!(
                line.contains(expected) && !line.contains("exists"),
                "{line}"
            );
        }
        assert_eq!(explain_failure("\n"), "no reason given");
    }
}
