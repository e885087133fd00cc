//! Completes the advice to start quickstart under sudo, so that it starts the same farm.

use oast_http::PROXY_VARIABLES;
use oast_sandbox::preflight::{PreflightOutcome, shell_word};
use oast_worker::bake::archives::redact_archive_urls;
use oast_worker::config::ARCHIVE_ENV;

const RESTART_QUICKSTART: &str =
    "restart quickstart with the sudo command that it prints when it starts";
const RUN_AS_SERVICE: &str = "run the worker as root, or as a systemd service with Delegate=yes";

/// What the examination's advice to use sudo is about.
#[derive(Clone, Debug)]
pub enum AdvisedFarm {
    /// The one that quickstart starts with these options.
    Planned(Vec<String>),
    /// One that runs. Only its quickstart knows its directory, ports and variables.
    Running,
    /// The one that a worker's configuration names.
    Configured,
}

/// Adds quickstart's options and the network settings to that advice. Other fixes stay as they are.
pub fn complete_fix(
    fix: &str,
    outcome: PreflightOutcome,
    farm: AdvisedFarm,
    env: &dyn Fn(&str) -> Option<String>,
) -> String {
    let parts = fix.split_once("sudo -E ");
    let Some((lead, command)) = parts.filter(|_| fix.ends_with(" quickstart")) else {
        return fix.to_owned();
    };
    let mut options = match farm {
        AdvisedFarm::Planned(options) => options,
        AdvisedFarm::Running => return RESTART_QUICKSTART.to_owned(),
        AdvisedFarm::Configured => return RUN_AS_SERVICE.to_owned(),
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
            Some(value) if may_hold_login(&value) => with_login.push(name),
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

/// Archives take tokens as a password, in the query, or in the path.
fn may_hold_login(value: &str) -> bool {
    let mut urls = value.split(',').filter(|item| item.contains("://"));
    value.contains(['@', '?']) || urls.any(|url| redact_archive_urls(url) != url)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_form_of_the_advice_starts_another_farm_beside_a_running_one() {
        let env = |_: &str| Some("http://ana:secret@mirror.test".to_owned());
        for fix in [
            "sudo -E /oast quickstart",
            "run as root: sudo -E /oast quickstart",
        ] {
            let of_worker =
                complete_fix(fix, PreflightOutcome::Failed, AdvisedFarm::Configured, &env);
            assert!(!of_worker.contains("quickstart"), "{of_worker}");
            let fix = complete_fix(fix, PreflightOutcome::Failed, AdvisedFarm::Running, &env);
            assert!(fix.starts_with("restart quickstart with"), "{fix}");
        }
    }

    #[test]
    fn a_token_in_a_path_or_query_is_not_printed() {
        for (mirrors, is_printed) in [
            ("http://a.test/debian/,http://b.test", true),
            ("http://a.test/debian,https://b.test/t0ken/deb", false),
            ("https://a.test/t0ken", false),
            ("https://a.test/debian?sig=t0ken", false),
        ] {
            let env = |name: &str| (name == "OAST_WORKER_MIRRORS").then(|| mirrors.to_owned());
            let farm = AdvisedFarm::Planned(Vec::new());
            let fix = complete_fix(
                "sudo -E /oast quickstart",
                PreflightOutcome::Failed,
                farm,
                &env,
            );
            assert_eq!(fix.contains("a.test"), is_printed, "{fix}");
        }
    }

    #[test]
    fn the_sudo_command_keeps_options_and_network_settings_but_prints_no_login() {
        let env = |name: &str| match name {
            "OAST_WORKER_PUBLIC_ARCHIVES" => Some("false".to_owned()),
            "OAST_WORKER_MIRRORS" => Some("http://ana:secret@mirror.test".to_owned()),
            "http_proxy" => Some("proxy".to_owned()),
            _ => None,
        };
        let options =
            || AdvisedFarm::Planned(["--verbose", "--data-dir", "a b"].map(str::to_owned).into());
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
