//! Logging: one subscriber per process, and formatting of error chains.
//!
//! The level comes from the configuration (`log.filter`) or `OAST_LOG`, in the syntax of
//! `tracing_subscriber`'s `EnvFilter`. The text format is for humans and JSON is for collectors.
//! Both go to stderr or are appended to one file. The file is opened once, and rotation is left to
//! the system.

use std::error::Error;
use std::fmt;
use std::fs::OpenOptions;
use std::io;
use std::path::PathBuf;
use std::sync::Mutex;

use serde::Deserialize;
use tracing_subscriber::filter::{EnvFilter, ParseError};
use tracing_subscriber::fmt::writer::BoxMakeWriter;

/// The default log filter: info for Oast's own crates, and warnings for others.
pub const DEFAULT_FILTER: &str = "warn,oast=info,oast_coordinator=info,oast_worker=info,\
                                  oast_artifacts=info,oast_daemon=info,oast_http=info,\
                                  oast_server=info,oast_tls=info";

/// How a log line looks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One object per line, for collectors.
    Json,
}

/// The `[log]` table of a daemon's configuration.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LogConfig {
    /// Log filter, such as `info` or `warn,oast_worker=debug`. `OAST_LOG` overrides it. Default:
    /// [`DEFAULT_FILTER`].
    pub filter: String,
    /// `text` (default) or `json`.
    pub format: LogFormat,
    /// A file to append to instead of stderr.
    pub file: Option<PathBuf>,
}

impl Default for LogConfig {
    fn default() -> Self {
        LogConfig {
            filter: DEFAULT_FILTER.to_owned(),
            format: LogFormat::default(),
            file: None,
        }
    }
}

/// Logging could not begin.
#[derive(Debug, thiserror::Error)]
pub enum LogInitError {
    /// The filter is not one.
    #[error("log filter {filter:?} is not valid (example: \"info,oast_worker=debug\")")]
    Filter {
        /// As given.
        filter: String,
        #[source]
        err: ParseError,
    },
    /// The file cannot be opened for appending.
    #[error("cannot append to log file {}", path.display())]
    File {
        /// As given.
        path: PathBuf,
        #[source]
        err: io::Error,
    },
    /// A subscriber is already installed.
    #[error("logging was started twice in this process")]
    Twice,
}

/// Other names of log targets. A filter for the worker or the coordinator also covers the crates
/// that do their work.
const TARGET_ALIASES: [(&str, &str); 9] = [
    ("oast_coordinator::consensus", "oast_replication::consensus"),
    ("oast_coordinator::store", "oast_replication::store"),
    (
        "oast_coordinator::leader::office",
        "oast_coordinator::leader::reconciler",
    ),
    ("oast_worker::bake", "oast_disk"),
    ("oast_worker::bake::base", "oast_debian"),
    ("oast_worker::bake::layer", "oast_disk::layer"),
    ("oast_worker::image", "oast_disk::image"),
    ("oast_worker::local_cloud", "oast_local_cloud"),
    ("oast_worker::sandbox", "oast_sandbox"),
];

/// Repeats each directive of `filter` for the targets that it covers through an alias.
fn with_aliases(filter: &str) -> String {
    let mut directives: Vec<(&str, &str)> = filter
        .split(',')
        .map(|directive| directive.split_once('=').unwrap_or((directive, "trace")))
        .filter(|(name, _)| name.starts_with("oast_") && !name.contains('['))
        .collect();
    // Of two directives for one target the later wins, so the more specific must come last.
    directives.sort_by_key(|(name, _)| name.len());
    let mut all = Vec::new();
    for &(name, level) in &directives {
        for (alias, target) in TARGET_ALIASES {
            let covers = |name: &str| target.starts_with(name);
            if let Some(rest) = name.strip_prefix(alias) {
                all.push(format!("{target}{rest}={level}"));
            } else if alias.starts_with(name) && !directives.iter().any(|(name, _)| covers(name)) {
                all.push(format!("{target}={level}"));
            }
        }
    }
    all.push(filter.to_owned());
    all.join(",")
}

/// Starts logging for the rest of the process.
///
/// # Errors
/// A bad filter, a file that cannot be opened, or a second call.
pub fn init(log: &LogConfig) -> Result<(), LogInitError> {
    let filter = EnvFilter::builder()
        .parse(with_aliases(&log.filter))
        .map_err(|err| LogInitError::Filter {
            filter: log.filter.clone(),
            err,
        })?;
    let (writer, colour) = match &log.file {
        None => {
            let colour = io::IsTerminal::is_terminal(&io::stderr());
            (BoxMakeWriter::new(io::stderr), colour)
        }
        Some(path) => {
            let file = OpenOptions::new().create(true).append(true).open(path);
            let file = file.map_err(|err| LogInitError::File {
                path: path.clone(),
                err,
            })?;
            (BoxMakeWriter::new(Mutex::new(file)), false)
        }
    };
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(writer);
    let started = match log.format {
        LogFormat::Text => builder.with_ansi(colour).with_target(false).try_init(),
        LogFormat::Json => builder
            .json()
            .flatten_event(true)
            .with_current_span(true)
            .try_init(),
    };
    started.map_err(|_| LogInitError::Twice)
}

/// Maximum length of a printed chain. A longer one is almost certainly a cycle.
const CHAIN_LIMIT: usize = 16;

/// Shows an error and its causes on one line, joined by ": ".
///
/// Errors in this code base do not repeat their source in `Display`, so this is the only place
/// where the whole chain becomes text. Call it once, where an error is logged or returned to a
/// client.
#[must_use]
pub fn error_chain<'a>(error: &'a (dyn Error + 'static)) -> ErrorChain<'a> {
    ErrorChain(error)
}

/// See [`error_chain`].
#[derive(Clone, Copy, Debug)]
pub struct ErrorChain<'a>(&'a (dyn Error + 'static));

impl fmt::Display for ErrorChain<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut last = self.0.to_string();
        f.write_str(&last)?;
        let mut cause = self.0.source();
        for _ in 0..CHAIN_LIMIT {
            let Some(error) = cause else { return Ok(()) };
            let text = error.to_string();
            // Third-party errors often print their source already, so avoid repeating it.
            if !last.ends_with(&text) {
                write!(f, ": {text}")?;
            }
            last = text;
            cause = error.source();
        }
        f.write_str(": ...")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("cannot open the log")]
    struct Outer(#[source] Inner);

    #[derive(Debug, thiserror::Error)]
    #[error("disk is full")]
    struct Inner;

    #[derive(Debug, thiserror::Error)]
    #[error("again: {0}")]
    struct Repeats(#[source] Inner);

    #[test]
    fn chain_joins_causes_and_does_not_repeat_them() {
        assert_eq!(
            error_chain(&Outer(Inner)).to_string(),
            "cannot open the log: disk is full"
        );
        assert_eq!(
            error_chain(&Repeats(Inner)).to_string(),
            "again: disk is full"
        );
    }

    #[test]
    fn an_unknown_log_key_is_an_error_and_the_defaults_are_stated() {
        assert!(toml::from_str::<LogConfig>("levle = \"info\"").is_err());
        let log: LogConfig = toml::from_str("format = \"json\"").expect("valid");
        assert_eq!(
            (log.format, log.filter.as_str()),
            (LogFormat::Json, DEFAULT_FILTER)
        );
        EnvFilter::builder()
            .parse(DEFAULT_FILTER)
            .expect("the default filter is valid");
    }

    #[test]
    fn a_bad_filter_is_named() {
        let log = LogConfig {
            filter: "oast=loud".to_owned(),
            ..LogConfig::default()
        };
        let error = init(&log).expect_err("not a level");
        assert!(error.to_string().contains("\"oast=loud\""), "{error}");
    }

    #[test]
    fn a_filter_for_a_daemon_covers_the_crates_that_do_its_work() {
        let debugs = |filter: &str| {
            let subscriber = tracing_subscriber::fmt().with_env_filter(with_aliases(filter));
            tracing::subscriber::with_default(
                subscriber.finish(),
                || tracing::enabled!(target: "oast_replication::store::log", tracing::Level::DEBUG),
            )
        };
        assert!(debugs("warn,oast=info,oast_coordinator=debug"));
        assert!(debugs(
            "oast_coordinator::store=debug,oast_coordinator=info"
        ));
        assert!(debugs("oast_coordinator::store::log"));
        assert!(debugs("oast_coordinator=info,oast_replication=debug"));
        assert!(!debugs("oast_coordinator=debug,oast_replication=info"));
        assert!(!debugs("warn,oast_worker=debug"));
    }
}
