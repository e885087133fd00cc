//! Opens pages in the user's browser.

use std::io::Write as _;
use std::process::{Command, Stdio};

use oast_daemon::config::process_env;
use oast_daemon::exit::ProcessExit;

use crate::connection::ClientError;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::output::{OutputArgs, print_note, strip_control_sequences};

/// The program that opens a URL, if this session has one.
pub fn browser_program() -> Option<Command> {
    let variable = |name: &str| process_env(name).filter(|value| !value.is_empty());
    if let Some(program) = variable("BROWSER") {
        return Some(Command::new(program));
    }
    match std::env::consts::OS {
        // The page would open on a screen that the user does not see.
        "macos" | "windows" if variable("SSH_CONNECTION").is_some() => None,
        "macos" => Some(Command::new("open")),
        "windows" => {
            // Unlike `start`, it needs no shell, which would read the `&` of a query.
            let mut opener = Command::new("rundll32");
            opener.arg("url.dll,FileProtocolHandler");
            Some(opener)
        }
        _ => {
            let display = variable("DISPLAY").or_else(|| variable("WAYLAND_DISPLAY"));
            display.map(|_| Command::new("xdg-open"))
        }
    }
}

/// Starts the browser, which may outlive this process. Returns whether it started.
pub fn open_url(url: &str) -> bool {
    // An opener would also take a file or an option.
    let is_web = url.starts_with("https://") || url.starts_with("http://");
    let Some(mut opener) = browser_program().filter(|_| is_web) else {
        return false;
    };
    let started = opener
        .arg(url)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    if let Err(err) = &started {
        let program = opener.get_program().display();
        print_note(format!("warning: cannot start `{program}`: {err}"));
    }
    started.is_ok()
}

/// Implements `--web`: prints the URL of the farm's page at `path`, and opens it if there is a
/// browser.
pub fn show_page(
    connect: &ConnectArgs,
    output: OutputArgs,
    path: &str,
) -> anyhow::Result<ProcessExit> {
    if !output.is_text() {
        let error = CliError::usage("--web cannot be used with --output");
        return Err(error.hint("omit one of them").into());
    }
    connect.check_context()?;
    let url = connect.first_url().ok_or(ClientError::NoAddress)? + &strip_control_sequences(path);
    open_url(&url);
    writeln!(anstream::stdout().lock(), "{url}")?;
    Ok(ProcessExit::Ok)
}

/// Appends the parameters that have a value to a page's path.
pub fn path_with_query(path: &str, parameters: &[(&str, &String)]) -> String {
    let mut query = url::form_urlencoded::Serializer::new(String::new());
    query.extend_pairs(parameters.iter().filter(|(_, value)| !value.is_empty()));
    match query.finish().as_str() {
        "" => path.to_owned(),
        query => format!("{path}?{query}"),
    }
}

/// The ID in the URL of a page below `/{section}/`. Any other text is returned unchanged.
pub fn id_in_url<'a>(text: &'a str, section: &str) -> &'a str {
    let Some((_, address)) = text.split_once("://") else {
        return text;
    };
    let mut path = address.split(['/', '?', '#']).skip(1);
    match (path.next(), path.next()) {
        (Some(first), Some(id)) if first == section => id,
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_is_encoded_and_omits_empty_values() {
        let (release, empty) = ("web:3+2".to_owned(), String::new());
        let path = path_with_query("/compare", &[("from", &release), ("fleet", &empty)]);
        assert_eq!(path, "/compare?from=web%3A3%2B2");
    }

    #[test]
    fn only_the_url_of_a_page_in_that_section_has_an_id() {
        for (text, id) in [
            ("https://farm.example:7443/runs/r-7", "r-7"),
            ("http://farm.example/runs/r-7#line-3", "r-7"),
            ("http://farm.example/runs/r-7/log?task=1", "r-7"),
            ("r-7", "r-7"),
            ("http://runs/r-7", "http://runs/r-7"),
            ("http://h/rollouts/ro-7", "http://h/rollouts/ro-7"),
        ] {
            assert_eq!(id_in_url(text, "runs"), id);
        }
    }
}
