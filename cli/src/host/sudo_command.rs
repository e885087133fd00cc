//! Completes the advice to start quickstart under sudo, so that it starts the same farm.

use oast_http::PROXY_VARIABLES;
use oast_sandbox::preflight::{PreflightOutcome, shell_word};
use oast_worker::config::ARCHIVE_ENV;

/// Adds quickstart's options and the network settings to that advice. Other fixes stay as they are.
pub fn complete_fix(
    fix: &str,
    outcome: PreflightOutcome,
    mut options: Vec<String>,
    env: &dyn Fn(&str) -> Option<String>,
) -> String {
    let parts = fix.split_once("sudo -E ");
    let Some((lead, command)) = parts.filter(|_| fix.ends_with(" quickstart")) else {
        return fix.to_owned();
    };
    // The tour works within a limit, so it needs no sudo.
    if outcome == PreflightOutcome::Limited {
        options.retain(|option| !["--verbose", "--no-demo"].contains(&option.as_str()));
        options.push("--no-demo".to_owned());
    }
    let (mut words, mut with_login) = (vec![format!("{lead}sudo -E")], Vec::new());
    // `-E` misses variables that were set only for this command.
    for name in ARCHIVE_ENV.iter().map(|key| key.var).chain(PROXY_VARIABLES) {
        match env(name) {
            Some(value) if value.contains('@') => with_login.push(name),
            Some(value) => words.push(format!("{name}={}", shell_word(&value))),
            None => {}
        }
    }
    words.push(command.to_owned());
    words.extend(options.iter().map(|option| shell_word(option)));
    let command = words.join(" ");
    match with_login.join(" and ").as_str() {
        "" => command,
        names => format!("export {names} first, because logins are not printed; then\n{command}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sudo_command_keeps_options_and_network_settings_but_prints_no_login() {
        let env = |name: &str| match name {
            "OAST_WORKER_PUBLIC_ARCHIVES" => Some("false".to_owned()),
            "OAST_WORKER_MIRRORS" => Some("http://ana:secret@mirror.test".to_owned()),
            "http_proxy" => Some("proxy".to_owned()),
            _ => None,
        };
        let options = || ["--verbose", "--data-dir", "a b"].map(str::to_owned).into();
        for (outcome, expected) in [
            (PreflightOutcome::Failed, "--verbose --data-dir 'a b'"),
            (PreflightOutcome::Limited, "--data-dir 'a b' --no-demo"),
        ] {
            assert_eq!(
                complete_fix("sudo -E /oast quickstart", outcome, options(), &env),
                format!(
                    "export OAST_WORKER_MIRRORS first, because logins are not printed; then\n\
                     sudo -E OAST_WORKER_PUBLIC_ARCHIVES=false http_proxy=proxy /oast quickstart {expected}"
                )
            );
            assert_eq!(complete_fix("wait", outcome, options(), &env), "wait");
        }
    }
}
