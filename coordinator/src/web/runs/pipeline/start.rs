//! The Run button of a pipeline: its form, and the handler that starts the run.

use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use maud::{Html, html};
use oast_model::digest::Digest;
use oast_model::principal::AccessVerb;
use oast_proto::v1;
use oast_proto::v1::runs_server::Runs;
use tonic::{Code, Status};

use crate::api::ApiService;
use crate::web::teams::session;
use crate::web::teams::visitor::PageVisitor;
use crate::web::{actions, page, redirect_local};

/// The prefix of the form fields that hold inputs.
const INPUT_PREFIX: &str = "input.";

/// Empty unless the visitor can start a run of this branch.
pub(super) fn start_run_button(
    visitor: &PageVisitor,
    pipeline: &v1::Pipeline,
    history: &v1::PipelineHistory,
) -> Html {
    let is_offered = history.runnable && visitor.may(AccessVerb::Run, &pipeline.team);
    let Some(token) = visitor.form.as_ref().filter(|_| is_offered) else {
        return html! {};
    };
    let form = html! {
        form action="/act/run" method="post" {
            p { "Runs the newest commit of " span.branch { (history.branch) } " as a push would, including the pipeline's rollouts." }
            input type="hidden" name="form" value=(token);
            input type="hidden" name="team" value=(pipeline.team);
            input type="hidden" name="repository" value=(pipeline.repository);
            input type="hidden" name="branch" value=(history.branch);
            // Part of the request ID, so that each page starts at most one run with these values.
            input type="hidden" name="seq" value=(visitor.api.farm.view().seq().as_u64());
            @for input in &history.inputs { (input_field(input)) }
            label.run-option { input type="checkbox" name="no_cache"; span { "Run every step without the cache" } }
            button.main { "Run " (pipeline.name) }
        }
    };
    actions::dialog_button("act-run", "Run", form)
}

fn input_field(input: &v1::PipelineInput) -> Html {
    let name = format!("{INPUT_PREFIX}{}", input.name);
    let default = input.default_value.as_deref();
    html! {
        label {
            span {
                code { (input.name) } @if input.required { " (required)" }
                @if !input.description.is_empty() { ": " (input.description) }
            }
            @if input.kind == "bool" {
                select name=(name) required[input.required] {
                    option value="" { @if input.required { "Choose" } @else { "Default (" (default.unwrap_or("false")) ")" } }
                    option { "true" } option { "false" }
                }
            } @else {
                input name=(name) type=(if input.kind == "number" { "number" } else { "text" })
                    placeholder=[default] required[input.required] autocomplete="off";
            }
        }
    }
}

/// Starts the run and shows its page.
pub(crate) async fn start_run(
    State(api): State<ApiService>,
    Extension(visitor): Extension<PageVisitor>,
    uri: Uri,
    headers: HeaderMap,
    body: String,
) -> Response {
    let is_foreign = session::is_foreign(&uri, &headers);
    let started = async {
        let (token, request) = parse_form(&body)?;
        visitor.check_form(&token, is_foreign)?;
        api.runs.submit_run(visitor.api_request(request)).await
    };
    match started.await {
        Ok(run) => redirect_local(&format!("/runs/{}", run.get_ref().id)),
        Err(status) => {
            api.audit_denial(&visitor.caller, "pressed run on", &status);
            page::error_page(&api, &visitor, &status)
        }
    }
}

/// The CSRF token and the submission. An empty input keeps its default.
fn parse_form(body: &str) -> Result<(String, v1::SubmitRunRequest), Status> {
    let mut token = String::new();
    let mut request = v1::SubmitRunRequest {
        request_id: format!("page-{}", Digest::of(body.as_bytes()).short()),
        ..v1::SubmitRunRequest::default()
    };
    for (name, value) in form_urlencoded::parse(body.as_bytes()).into_owned() {
        match (name.as_str(), name.strip_prefix(INPUT_PREFIX)) {
            (_, Some(_)) if value.is_empty() => {}
            (_, Some(input)) => drop(request.inputs.insert(input.to_owned(), value)),
            ("form", _) => token = value,
            ("team", _) => request.team = value,
            ("repository", _) => request.repository = value,
            ("branch", _) => request.branch = value,
            ("no_cache", _) => request.no_cache = true,
            ("seq", _) => {}
            _ => {
                let message = format!("the form is missing the field `{name}`");
                return Err(Status::new(Code::InvalidArgument, message));
            }
        }
    }
    Ok((token, request))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_inputs_keep_their_defaults_and_a_repeated_form_has_the_same_request_id() {
        let body = "form=T&repository=web&branch=a%2Fb&seq=7&input.a=1+2&input.b=&no_cache=on";
        let (token, request) = parse_form(body).unwrap();
        assert_eq!((token.as_str(), request.branch.as_str()), ("T", "a/b"));
        assert_eq!((request.inputs.len(), &*request.inputs["a"]), (1, "1 2"));
        assert!(request.no_cache);
        let id_of = |body: &str| parse_form(body).unwrap().1.request_id;
        assert_eq!(id_of(body), request.request_id);
        assert_ne!(id_of(&body.replace("seq=7", "seq=8")), request.request_id);
        assert!(parse_form("tree=abc").is_err());
    }
}
