//! `oast validate`: reports all problems in files before anything runs.
//!
//! It needs no farm. A document with `kind: Policy` is an operator's policy, one with another
//! `kind:` is a resource, and any other is a pipeline. The diagnostics are the command's result, so
//! they go to standard output in every format. The exit code is 1 if a file is unusable.

mod dockerfiles;
mod references;
mod sarif;
mod sources;
mod templates;

use std::io::{IsTerminal, Read, Write};
use std::path::{Path, PathBuf};

pub use dockerfiles::DirectoryFiles;
use miette::{
    GraphicalReportHandler, GraphicalTheme, LabeledSpan, MietteError, MietteSpanContents,
    NamedSource, SourceCode, SourceSpan, SpanContents,
};
use oast_daemon::exit::ProcessExit;
use oast_model::document::{Diagnostic, DiagnosticCode, DiagnosticSeverity, TextSpan, text, yaml};
use oast_model::{pipeline, resource};

/// Maximum number of problems shown with a source excerpt; the rest are only counted. Other formats
/// list all of them.
const DRAWN_MAX: usize = 50;
/// Characters shown on either side of a problem in a long line, such as JSON without line breaks.
const BESIDE_MAX: usize = 100;
/// The rendering width when the output is not a terminal.
const WIDTH: usize = 100;

/// Validate pipelines, resources, policies and Dockerfiles offline
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Files to validate, or `-` for standard input
    #[arg(default_value = pipeline::PIPELINE_PATH)]
    files: Vec<PathBuf>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = DiagnosticFormat::Text)]
    output: DiagnosticFormat,
}

/// Output format for diagnostics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum DiagnosticFormat {
    /// Human-readable, with source excerpts.
    Text,
    /// `file:line:column: error[code]: message`, for editors.
    Compact,
    /// One JSON object.
    Json,
    /// GitHub Actions annotations.
    Github,
    /// SARIF 2.1.0, for code scanning.
    Sarif,
}

/// What a file turned out to be.
#[derive(Debug)]
pub struct ValidationReport {
    /// Its name.
    pub file: String,
    /// Its text.
    pub text: String,
    /// What is in it.
    pub kind: &'static str,
    /// What is wrong with it.
    pub problems: Vec<Diagnostic>,
}

/// Validates the files and prints the problems.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    let mut reports: Vec<ValidationReport> =
        args.files.iter().map(|file| validate_file(file)).collect();
    references::check_references(&mut reports);
    sources::check_sources(&mut reports);
    dockerfiles::check_dockerfiles(&mut reports);
    templates::check_templates(&mut reports);
    print_reports(&reports, args.output)
}

/// Prints the files' problems as a command's result.
pub fn print_reports(
    reports: &[ValidationReport],
    output: DiagnosticFormat,
) -> anyhow::Result<ProcessExit> {
    let mut out = anstream::stdout().lock();
    let broken = reports
        .iter()
        .flat_map(|r| &r.problems)
        .any(|p| p.severity == DiagnosticSeverity::Error);
    match output {
        DiagnosticFormat::Text => write_rendered(&mut out, reports)?,
        DiagnosticFormat::Compact => {
            all_problems(reports).try_for_each(|problem| writeln!(out, "{problem}"))?
        }
        DiagnosticFormat::Github => {
            all_problems(reports).try_for_each(|p| writeln!(out, "{}", github_annotation(p)))?
        }
        DiagnosticFormat::Json => writeln!(out, "{:#}", reports_json(reports, !broken))?,
        DiagnosticFormat::Sarif => writeln!(out, "{:#}", sarif::sarif_log(all_problems(reports)))?,
    }
    out.flush()?;
    Ok(if broken {
        ProcessExit::Failed
    } else {
        ProcessExit::Ok
    })
}

fn all_problems(reports: &[ValidationReport]) -> impl Iterator<Item = &Diagnostic> {
    reports.iter().flat_map(|report| &report.problems)
}

fn validate_file(path: &Path) -> ValidationReport {
    let file = if path == Path::new("-") {
        "<stdin>".to_owned()
    } else {
        path.display().to_string()
    };
    let text = match dockerfiles::has_usual_name(&file) {
        true => read_with(path, |bytes| oast_dockerfile::decode_dockerfile(&bytes)),
        false => read_limited_text(path),
    };
    match text {
        Ok(text) => {
            let (kind, problems) = validate_text(&file, &text);
            ValidationReport {
                file,
                text,
                kind,
                problems,
            }
        }
        Err(error) => {
            let other = path.with_extension("yml");
            let hint = match error.kind() {
                std::io::ErrorKind::NotFound if other != path && other.exists() => Some(format!(
                    "found {}: pass that file as an argument, or rename it",
                    other.display()
                )),
                std::io::ErrorKind::NotFound if path.ends_with("oast.yaml") => {
                    Some("create a pipeline with `oast init`".to_owned())
                }
                std::io::ErrorKind::NotFound => Some("check the file's path".to_owned()),
                _ => None,
            };
            let problem = Diagnostic {
                code: DiagnosticCode::Unreadable,
                severity: DiagnosticSeverity::Error,
                file: file.clone(),
                place: TextSpan {
                    line: 1,
                    column: 1,
                    ..TextSpan::default()
                },
                path: String::new(),
                message: format!("cannot read {file}: {error}"),
                hint,
            };
            ValidationReport {
                file,
                text: String::new(),
                kind: "unknown",
                problems: vec![problem],
            }
        }
    }
}

/// Reads a text file up to a size limit. The parser rejects a larger file.
pub fn read_limited_text(path: &Path) -> std::io::Result<String> {
    read_with(path, text::decode)
}

fn read_bytes(path: &Path) -> std::io::Result<Vec<u8>> {
    let limit = u64::try_from(yaml::FILE_BYTES_MAX)
        .unwrap_or(u64::MAX)
        .saturating_add(1);
    let mut bytes = Vec::new();
    if path == Path::new("-") {
        std::io::stdin()
            .lock()
            .take(limit)
            .read_to_end(&mut bytes)?;
    } else {
        std::fs::File::open(path)?
            .take(limit)
            .read_to_end(&mut bytes)?;
    }
    Ok(bytes)
}

fn read_with(
    path: &Path,
    decode: fn(Vec<u8>) -> Result<String, text::TextError>,
) -> std::io::Result<String> {
    let bytes = read_bytes(path)?;
    if bytes.len() > yaml::FILE_BYTES_MAX {
        // The limit may have split a character.
        return Ok(String::from_utf8_lossy(&bytes).into_owned());
    }
    decode(bytes)
        .map_err(|why| std::io::Error::new(std::io::ErrorKind::InvalidData, why.to_string()))
}

fn validate_text(file: &str, text: &str) -> (&'static str, Vec<Diagnostic>) {
    let documents = yaml::parse(file, text).documents;
    let is_ours = documents.iter().any(|one| one.get("apiVersion").is_some());
    if !is_ours && dockerfiles::has_usual_name(file) {
        return (dockerfiles::KIND, dockerfiles::check_alone(file, text));
    }
    let mut kinds = documents.iter().filter_map(|document| document.get("kind"));
    let (kind, mut problems) = match kinds.next() {
        Some(kind) if kind.scalar() == Some("Policy") => {
            ("policies", pipeline::parse_policies(file, text).problems)
        }
        Some(_) => ("resources", resource::parse_resources(file, text).problems),
        None => ("pipeline", pipeline::parse_pipeline(file, text).problems),
    };
    // The parser only warns of these, because the farm accepts them in a pipeline that baked before.
    for problem in &mut problems {
        if problem.code == DiagnosticCode::NoEffect {
            problem.severity = DiagnosticSeverity::Error;
        }
    }
    (kind, problems)
}

/// Prints a file's problems to standard error, for commands that have a different result.
pub fn print_problems(file: &str, text: &str, problems: Vec<Diagnostic>) -> anyhow::Result<()> {
    if problems.is_empty() {
        return Ok(());
    }
    let report = ValidationReport {
        file: file.to_owned(),
        text: text.to_owned(),
        kind: "file",
        problems,
    };
    let terminal = std::io::stderr().is_terminal();
    let text = render_reports(&[report], diagnostic_theme(terminal))?;
    anstream::stderr().lock().write_all(text.as_bytes())?;
    Ok(())
}

/// Whether the terminal supports Unicode.
pub fn supports_unicode() -> bool {
    unicode_locale(env_var)
}

fn write_rendered(out: &mut impl Write, reports: &[ValidationReport]) -> anyhow::Result<()> {
    let theme = diagnostic_theme(std::io::stdout().is_terminal());
    out.write_all(render_reports(reports, theme)?.as_bytes())?;
    Ok(())
}

fn diagnostic_theme(terminal: bool) -> GraphicalTheme {
    match (terminal, supports_unicode()) {
        (true, true) => GraphicalTheme::unicode(),
        (true, false) => GraphicalTheme {
            characters: miette::ThemeCharacters::ascii(),
            ..GraphicalTheme::unicode()
        },
        (false, true) => GraphicalTheme::unicode_nocolor(),
        (false, false) => GraphicalTheme::none(),
    }
}

/// Renders the reports as one string.
fn render_reports(reports: &[ValidationReport], theme: GraphicalTheme) -> anyhow::Result<String> {
    let handler = GraphicalReportHandler::new_themed(theme)
        .with_width(WIDTH)
        .with_context_lines(1);
    let mut text = String::new();
    let mut left = DRAWN_MAX;
    for report in reports {
        let source = SourceExcerpt(NamedSource::new(&report.file, report.text.clone()));
        for problem in report.problems.iter().take(left) {
            handler.render_report(
                &mut text,
                &RenderedDiagnostic {
                    problem,
                    source: &source,
                    len: report.text.len(),
                },
            )?;
            text.push('\n');
        }
        left = left.saturating_sub(report.problems.len());
    }
    let count = |severity| {
        all_problems(reports)
            .filter(|p| p.severity == severity)
            .count()
    };
    let (errors, warnings) = (
        count(DiagnosticSeverity::Error),
        count(DiagnosticSeverity::Warning),
    );
    let files = format_count(reports.len(), "file");
    let line = if errors + warnings == 0 {
        format!("{files} checked, no problems found\n")
    } else {
        let all = all_problems(reports).count();
        let more = if all > DRAWN_MAX {
            format!(
                " ({} not shown; use -o compact to see all)",
                all - DRAWN_MAX
            )
        } else {
            String::new()
        };
        format!(
            "{files} checked: {}, {}{more}\n",
            format_count(errors, "error"),
            format_count(warnings, "warning")
        )
    };
    text.push_str(&line);
    Ok(text)
}

fn format_count(count: usize, noun: &str) -> String {
    if count == 1 {
        format!("1 {noun}")
    } else {
        format!("{count} {noun}s")
    }
}

/// Whether the locale supports Unicode, checking the variables in POSIX precedence order.
fn unicode_locale(lookup: impl Fn(&str) -> Option<String>) -> bool {
    let decisive = ["LC_ALL", "LC_CTYPE", "LANG"]
        .iter()
        .find_map(|name| lookup(name).filter(|v| !v.is_empty()));
    decisive.is_some_and(|locale| {
        let locale = locale.to_ascii_lowercase();
        locale.contains("utf-8") || locale.contains("utf8")
    })
}

#[expect(
    clippy::disallowed_methods,
    reason = "the locale is the terminal's, not configuration of ours"
)]
fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// A file of which long lines are shown around the place only.
#[derive(Debug)]
struct SourceExcerpt(NamedSource<String>);

impl SourceCode for SourceExcerpt {
    fn read_span<'a>(
        &'a self,
        span: &SourceSpan,
        before: usize,
        after: usize,
    ) -> Result<Box<dyn SpanContents<'a> + 'a>, MietteError> {
        let whole = self.0.read_span(span, before, after)?;
        if whole.data().len() <= 10 * BESIDE_MAX {
            return Ok(whole);
        }
        let text = self.0.inner().as_str();
        let line_start = text[..text.floor_char_boundary(span.offset())]
            .rfind('\n')
            .map_or(0, |end| end + 1);
        let last = text.floor_char_boundary(span.offset() + span.len());
        let line_end = text[last..].find('\n').map_or(text.len(), |end| last + end);
        let start = text.floor_char_boundary(span.offset().saturating_sub(BESIDE_MAX));
        let start = start.max(line_start);
        let end = text.ceil_char_boundary(last + BESIDE_MAX).min(line_end);
        Ok(Box::new(MietteSpanContents::new_named(
            self.0.name().to_owned(),
            &text.as_bytes()[start..end],
            (start, end - start).into(),
            text[..start].matches('\n').count(),
            text[line_start..start].chars().count(),
            1,
        )))
    }
}

/// A diagnostic as miette draws it.
#[derive(Debug)]
struct RenderedDiagnostic<'a> {
    problem: &'a Diagnostic,
    source: &'a SourceExcerpt,
    len: usize,
}

impl std::fmt::Display for RenderedDiagnostic<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.problem.message)
    }
}

impl std::error::Error for RenderedDiagnostic<'_> {}

impl miette::Diagnostic for RenderedDiagnostic<'_> {
    fn code<'a>(&'a self) -> Option<Box<dyn std::fmt::Display + 'a>> {
        Some(Box::new(self.problem.code))
    }

    fn severity(&self) -> Option<miette::Severity> {
        Some(match self.problem.severity {
            DiagnosticSeverity::Error => miette::Severity::Error,
            DiagnosticSeverity::Warning => miette::Severity::Warning,
        })
    }

    fn help<'a>(&'a self) -> Option<Box<dyn std::fmt::Display + 'a>> {
        self.problem.hint.as_ref().map(|hint| Box::new(hint) as _)
    }

    fn source_code(&self) -> Option<&dyn SourceCode> {
        // A file that could not be read has nothing to show.
        (self.len > 0).then_some(self.source)
    }

    fn labels(&self) -> Option<Box<dyn Iterator<Item = LabeledSpan> + '_>> {
        let TextSpan { offset, length, .. } = self.problem.place;
        let offset = offset.min(self.len.saturating_sub(1));
        let length = length.min(self.len - offset).min(BESIDE_MAX);
        let label = Some(self.problem.path.clone()).filter(|path| !path.is_empty());
        Some(Box::new(std::iter::once(LabeledSpan::new(
            label, offset, length,
        ))))
    }
}

/// `::error file=...,line=...::message`, as GitHub's runners read it from the log.
fn github_annotation(problem: &Diagnostic) -> String {
    let data = |text: &str| {
        text.replace('%', "%25")
            .replace('\r', "%0D")
            .replace('\n', "%0A")
    };
    let property = |text: &str| data(text).replace(':', "%3A").replace(',', "%2C");
    let hint = problem
        .hint
        .as_ref()
        .map(|hint| format!("\n{hint}"))
        .unwrap_or_default();
    format!(
        "::{} file={},line={},col={},title={}::{}",
        problem.severity.as_str(),
        property(&problem.file),
        problem.place.line,
        problem.place.column,
        problem.code,
        data(&format!("{}{hint}", problem.message)),
    )
}

fn reports_json(reports: &[ValidationReport], ok: bool) -> serde_json::Value {
    let files: Vec<_> = reports
        .iter()
        .map(|r| {
            let ok = r
                .problems
                .iter()
                .all(|p| p.severity != DiagnosticSeverity::Error);
            serde_json::json!({ "file": r.file, "kind": r.kind, "ok": ok })
        })
        .collect();
    let problems: Vec<&Diagnostic> = all_problems(reports).collect();
    serde_json::json!({ "ok": ok, "files": files, "problems": problems })
}

#[cfg(test)]
mod tests {
    use super::*;

    const BAD: &str = "apiVersion: oast/v1\nname: web\nteam: demo\nbkae: { from: debian-12 }\npublish: { image: web, channel: c }\n";

    fn report(text: &str) -> ValidationReport {
        let (kind, problems) = validate_text("oast.yaml", text);
        ValidationReport {
            file: "oast.yaml".to_owned(),
            text: text.to_owned(),
            kind,
            problems,
        }
    }

    #[test]
    fn network_none_in_an_azure_vm_is_only_a_warning() {
        let text = "apiVersion: oast/v1\nname: vm\nteam: demo\nbake:\n  \
            from: { azure: { publisher: Debian, offer: debian-12, sku: 12-gen2 } }\n  \
            engine: azure-vm\n  steps: [{ run: { command: make, network: none } }]\n\
            publish: { image: vm, channel: stable }\n";
        let problems = report(text).problems;
        let [problem] = problems.as_slice() else {
            panic!("{problems:?}");
        };
        assert_eq!(problem.severity, DiagnosticSeverity::Warning);
        assert!(problem.message.contains("`network: none` is ignored"));
        // Workers bake it, and do not report it as a value that fails a first run.
        assert_ne!(problem.code, DiagnosticCode::NoEffect);
        assert!(pipeline::parse_pipeline("oast.yaml", text).value.is_some());
    }

    #[test]
    fn a_problem_is_drawn_at_its_place_with_its_hint() {
        let text = render_reports(&[report(BAD)], GraphicalTheme::none()).expect("a drawing");
        for part in [
            "OAST-P0101",
            "oast.yaml:4:1",
            "bkae: { from",
            "did you mean `bake`?",
            "1 file checked: 1 error",
        ] {
            assert!(text.contains(part), "{part} in\n{text}");
        }
    }

    #[test]
    fn every_place_can_be_drawn_even_at_the_end_of_the_text() {
        for bad in [
            "",
            "a",
            "a: [",
            "\u{e9}\u{e9}: \"",
            "name: web\n\tteam: x\n",
            "x: *y",
        ] {
            let text = render_reports(&[report(bad)], GraphicalTheme::none()).expect("a drawing");
            assert!(text.contains("error"), "{text}");
        }
    }

    #[test]
    fn a_problem_in_a_long_line_is_drawn_without_the_rest_of_the_line() {
        let long = "x".repeat(100_000);
        let bad = format!(
            "apiVersion: oast/v1\nname: web\nteam: demo\nbake: {{ from: debian-12, env: {{ A: {long} }}, packages: [--force] }}\npublish: {{ image: web, channel: c }}\n"
        );
        let mut report = report(&bad);
        report
            .problems
            .retain(|p| p.severity == DiagnosticSeverity::Error);
        let text = render_reports(&[report], GraphicalTheme::none()).expect("a drawing");
        assert!(text.len() < 2_000, "{} bytes", text.len());
        let column = bad.lines().nth(3).and_then(|line| line.find("--force"));
        let place = format!("oast.yaml:4:{}", column.expect("it is there") + 1);
        assert!(text.contains(&place) && text.contains("--force"), "{text}");
    }

    #[test]
    fn a_file_of_policies_is_checked_as_one() {
        let policy = "apiVersion: oast/v1\nkind: Policy\nname: agent\nafter:\n  - run: id\n";
        let good = report(policy);
        assert_eq!((good.kind, good.problems.len()), ("policies", 0));
        let bad = report(&policy.replace("run: id", "copy: { from: a, to: /a }"));
        assert!(bad.problems[0].message.contains("has no repository"));
    }

    #[test]
    fn a_pattern_that_can_never_match_is_an_error_before_anything_runs() {
        let file = "apiVersion: oast/v1\nname: web\nteam: demo\ntriggers: [{ git: { paths: [\"../web/**\"] } }]\nbake: { from: debian-12 }\npublish: { image: web, channel: c }\n";
        let found = report(file).problems;
        assert_eq!(found[0].severity, DiagnosticSeverity::Error, "{found:?}");
        // A run goes on.
        assert!(pipeline::parse_pipeline("oast.yaml", file).value.is_some());
    }

    #[test]
    fn annotations_cannot_be_broken_out_of() {
        let problem = Diagnostic {
            file: "a,b:c\n::error::x".to_owned(),
            message: "100%\n::stop-commands::".to_owned(),
            ..report(BAD).problems.remove(0)
        };
        let line = github_annotation(&problem);
        assert_eq!(line.lines().count(), 1);
        assert!(line.starts_with("::error file=a%2Cb%3Ac%0A%3A%3Aerror%3A%3Ax,line=4,col=1,title=OAST-P0101::100%25%0A"), "{line}");
    }

    #[test]
    fn a_document_with_a_kind_is_a_resource() {
        assert_eq!(report("kind: Team\n").kind, "resources");
        assert_eq!(report("name: web\n").kind, "pipeline");
    }

    #[test]
    fn the_first_locale_variable_that_is_set_decides_on_unicode() {
        let set = |pairs: &'static [(&str, &str)]| {
            move |name: &str| {
                pairs
                    .iter()
                    .find(|(n, _)| *n == name)
                    .map(|(_, v)| (*v).to_owned())
            }
        };
        assert!(unicode_locale(set(&[("LANG", "en_GB.UTF-8")])));
        assert!(!unicode_locale(set(&[
            ("LC_ALL", "C"),
            ("LANG", "en_GB.UTF-8")
        ])));
        assert!(!unicode_locale(set(&[])));
    }
}
