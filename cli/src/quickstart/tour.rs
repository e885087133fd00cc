//! What quickstart tells a new user: where to look, what each push did, and what to try next.

use oast_client::context::LocalContext;
use oast_client::output::{format_facts, strip_control_sequences};
use oast_daemon::secret::Secret;

use super::demo::PushResult;
use super::layout::QuickstartLayout;

/// The next step on a farm without the demo.
pub const EMPTY_FARM: &str =
    "The farm is empty. In another terminal, run `oast init` in your repository.";
/// The same on a later start.
pub const RESUMED_FARM: &str =
    "The farm continues with its earlier data. In another terminal, try `oast status`.";
/// The last line, unless the farm stops after the demo.
pub const KEEPS_RUNNING: &str = "The farm is still running. Press Ctrl-C to stop it.";

fn web_ui_url(layout: &QuickstartLayout) -> String {
    let member = layout.members().into_iter().next().unwrap_or_default();
    format!("http://{member}/")
}

/// The first output: how to reach the farm. The sign-in link includes `link_token` as its fragment,
/// which a browser does not send.
pub fn welcome_text(
    layout: &QuickstartLayout,
    context: &LocalContext,
    link_token: Option<&Secret<String>>,
) -> String {
    let url = web_ui_url(layout);
    let sign_in = match link_token {
        Some(token) => format!("{url}sign-in#{}", token.expose()),
        None => format!("{url}sign-in (use the token in the file below)"),
    };
    let name = &context.name;
    let selection = match (&context.replaced, context.current) {
        (_, false) => format!("export OAST_CONTEXT={name}"),
        (Some(address), true) => format!("{name} (replaces the stopped farm at {address})"),
        (None, true) => String::new(),
    };
    format_facts(&[
        ("Web UI", url),
        ("Sign in", sign_in),
        ("Token", layout.token_path("you").display().to_string()),
        ("CLI", layout.exe().display().to_string()),
        ("Context", selection),
    ])
}

pub fn first_push(push: &PushResult, instances: u32) -> String {
    let (version, seconds) = (&push.run.version, push.settled.as_secs());
    format!(
        "✔ Push 1 baked a web server and deployed {version} to {instances} instances in {seconds} s."
    )
}

pub fn second_push(push: &PushResult) -> String {
    let (version, seconds) = (&push.run.version, push.settled.as_secs());
    let baked = push.image_ready.as_secs_f64();
    format!(
        "✔ Push 2 changed the site. {version} was baked in {baked:.1} s and was live after \
         {seconds} s."
    )
}

pub fn third_push(push: &PushResult) -> String {
    match push.rollout.phase.as_str() {
        "rolled_back" => format!(
            "✔ Push 3 broke the site. The canary failed, so Oast rolled back to {}.",
            push.rollout.from
        ),
        phase => format!(
            "✖ Push 3 broke the site, but was not rolled back: {}.",
            strip_control_sequences(phase)
        ),
    }
}

pub fn fourth_push(push: &PushResult, crashes: usize) -> String {
    let (version, seconds) = (&push.run.version, push.settled.as_secs());
    format!(
        "✔ Push 4 deployed {version} in {seconds} s, despite {crashes} crashes of workers and leaders."
    )
}

/// The lines between the demo's verdict and [`KEEPS_RUNNING`].
pub fn next_steps(layout: &QuickstartLayout) -> String {
    format!(
        "Web UI: {}   Demo site: http://{}/\n\
         In another terminal, try `oast status`, or `oast init` in your own repository.",
        web_ui_url(layout),
        layout.fleet(),
    )
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use oast_client::command::farm::quickstart::CACHE;

    use super::*;

    fn layout() -> QuickstartLayout {
        QuickstartLayout::new("/farm".into(), "/bin/oast".into(), 7443, CACHE)
    }

    fn context() -> LocalContext {
        LocalContext {
            name: "quickstart".into(),
            current: true,
            replaced: None,
        }
    }

    #[test]
    fn the_welcome_starts_with_the_web_ui_and_has_a_token_only_if_it_is_given_one() {
        let token = Secret::new("oast_abc".to_owned());
        let expected = "\
Web UI   http://127.0.0.1:7443/
Sign in  http://127.0.0.1:7443/sign-in#oast_abc
Token    /farm/tokens/you
CLI      /bin/oast
";
        assert_eq!(welcome_text(&layout(), &context(), Some(&token)), expected);
        let second_farm = LocalContext {
            current: false,
            ..context()
        };
        let text = welcome_text(&layout(), &second_farm, None);
        assert!(!text.contains('#') && text.contains("export OAST_CONTEXT=quickstart"));
    }

    #[test]
    fn every_line_of_the_tour_fits_80_columns() {
        let mut push = PushResult {
            image_ready: Duration::from_secs(99),
            settled: Duration::from_secs(299),
            ..PushResult::default()
        };
        push.run.version = "web:10".into();
        push.rollout.from = "web:10".into();
        push.rollout.phase = "rolled_back".into();
        let token = oast_daemon::random::access_token();
        for text in [
            welcome_text(&layout(), &context(), Some(&token)),
            first_push(&push, 6),
            second_push(&push),
            third_push(&push),
            fourth_push(&push, 4),
            next_steps(&layout()),
            EMPTY_FARM.to_owned(),
        ] {
            assert!(
                text.lines().all(|line| line.chars().count() <= 80),
                "{text}"
            );
        }
    }
}
