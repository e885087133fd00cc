//! Calls and words that a crate may not use, with the reason and the replacement.
//!
//! Clippy's bans (clippy.toml) apply to the whole workspace and are type-aware. The rules here
//! either differ between crates or concern words rather than calls.

use super::TextFile;
use super::lexer::{is_word, outside_tests};
use crate::problem::TidyProblem;

/// One ban.
struct BannedPattern {
    /// Matches only at word boundaries.
    pattern: &'static str,
    /// The directories in which it applies; empty for everywhere.
    within: &'static [&'static str],
    /// The files and directories that are exempt.
    except: &'static [&'static str],
    why: &'static str,
}

const MODEL: &[&str] = &["crates/ledger/", "crates/model/", "crates/types/"];
/// The worker and the crates that write into its caches.
const WORKER: &[&str] = &[
    "crates/debian/",
    "crates/disk/",
    "crates/disk-format/",
    "crates/local-cloud/",
    "crates/sandbox/",
    "worker/",
];
const PURE: &str = "model is a pure function of its arguments";
const NO_CLOCK: &str = "model reads no clock: take `now: Timestamp` as an argument";
const ORDER: &str =
    "its order differs from process to process: use BTreeMap/BTreeSet or imbl's OrdMap";

const fn banned_in_model(pattern: &'static str, why: &'static str) -> BannedPattern {
    BannedPattern {
        pattern,
        within: MODEL,
        except: &[],
        why,
    }
}

const fn http_client(pattern: &'static str) -> BannedPattern {
    BannedPattern {
        pattern,
        within: &[],
        except: &["crates/http/"],
        why: "use oast_http, so that proxies, the trust store and redaction apply to every request",
    }
}

const BANS: &[BannedPattern] = &[
    http_client("hyper::client"),
    http_client("hyper_rustls"),
    http_client("hyper_util::client"),
    http_client("reqwest"),
    http_client("ureq"),
    banned_in_model("HashMap", ORDER),
    banned_in_model("HashSet", ORDER),
    banned_in_model("RandomState", ORDER),
    banned_in_model("Instant", NO_CLOCK),
    banned_in_model("SystemTime", NO_CLOCK),
    banned_in_model("Timestamp::now", NO_CLOCK),
    banned_in_model("ZonedDateTime::now", NO_CLOCK),
    banned_in_model("rand::", PURE),
    banned_in_model("getrandom", PURE),
    banned_in_model("std::fs", PURE),
    banned_in_model("TcpStream", PURE),
    banned_in_model("TcpListener", PURE),
    banned_in_model("UdpSocket", PURE),
    banned_in_model("ToSocketAddrs", PURE),
    banned_in_model("std::env", PURE),
    banned_in_model("std::process", PURE),
    banned_in_model("std::thread", PURE),
    banned_in_model("std::sync::Mutex", PURE),
    banned_in_model("thread_local!", PURE),
    banned_in_model("unsafe", PURE),
    BannedPattern {
        pattern: "todo!",
        within: &[],
        except: &[],
        why: "finish it, or open an issue and return an error that says so",
    },
    BannedPattern {
        pattern: "unimplemented!",
        within: &[],
        except: &[],
        why: "finish it, or open an issue and return an error that says so",
    },
    BannedPattern {
        pattern: ".unwrap()",
        within: &[],
        except: &[],
        why: "write expect(\"why it cannot fail\") or return the error",
    },
    BannedPattern {
        pattern: "getrandom::fill",
        within: &[],
        // artifacts is below daemon in the dependency order, and only generates temporary file
        // names.
        except: &["crates/daemon/src/random.rs", "crates/artifacts/"],
        why: "ask oast_daemon::random, so that one place answers for every secret we make",
    },
    BannedPattern {
        pattern: "process::exit",
        within: &[
            "crates/artifacts/",
            "coordinator/",
            "proto/",
            "crates/replication/",
        ],
        // After a failed fsync no further response may be sent, so no error can be returned.
        except: &["crates/replication/src/consensus/halt.rs"],
        why: "return an error: only a program's outermost layer ends the process",
    },
    BannedPattern {
        pattern: "unbounded_channel",
        within: &[],
        except: &[],
        why: "every queue has a bound: a slow peer must not become our memory",
    },
    BannedPattern {
        pattern: "fs::rename",
        within: WORKER,
        except: &[
            // Resumes an interrupted fetch, under a lock.
            "crates/debian/src/fetch.rs",
            // These rename files within unfinished output, and out of the caches.
            "worker/src/bake/cache.rs",
            "crates/disk/src/lru.rs",
            "worker/src/bake/steps/copy/writer.rs",
            // Moves files of a step's own overlay.
            "crates/sandbox/src/rename.rs",
        ],
        why: "what others find by its name is a draft::Draft until it is whole: two threads may make the same thing",
    },
    BannedPattern {
        pattern: "tempdir_in",
        within: WORKER,
        except: &["worker/src/vm/kvm.rs"],
        why: "give a draft::Workspace to task::holding: a folder must not go before the last thread that works in it",
    },
    BannedPattern {
        pattern: ".lock().await",
        within: &[
            "crates/debian/",
            "crates/disk/",
            "worker/src/bake/",
            "worker/src/source/",
        ],
        except: &[],
        why: "take a turn from turns::Turns and give it to task::holding: a borrowed lock is free while a thread still works",
    },
    BannedPattern {
        pattern: "println!",
        within: &[
            "crates/artifacts/",
            "coordinator/",
            "crates/daemon/",
            "crates/debian/",
            "crates/disk/",
            "crates/ledger/",
            "crates/local-cloud/",
            "crates/model/",
            "proto/",
            "crates/replication/",
            "crates/sandbox/",
            "crates/http/",
            "crates/server/",
            "crates/tls/",
            "crates/types/",
            "worker/",
        ],
        except: &[],
        why: "log with tracing; only the command line prints",
    },
];

/// Scans the non-test code of every Rust file.
pub fn find_banned_patterns(texts: &[TextFile]) -> Vec<TidyProblem> {
    let mut problems = Vec::new();
    for file in texts
        .iter()
        .filter(|file| file.extension() == "rs" && !is_test(file))
    {
        let path = file.path.to_string_lossy();
        // Only this crate may contain the patterns that it searches for.
        let bans = BANS.iter().filter(|ban| {
            let inside =
                ban.within.is_empty() || ban.within.iter().any(|dir| path.starts_with(dir));
            inside && !ban.except.iter().any(|dir| path.starts_with(dir))
        });
        let code = outside_tests(&file.text);
        for ban in bans {
            for (number, line) in code.lines().enumerate() {
                if contains_word(line, ban.pattern) {
                    let what = format!("`{}` is banned here: {}", ban.pattern, ban.why);
                    problems.push(TidyProblem::new(file.place(number + 1), what));
                }
            }
        }
    }
    problems
}

/// Whether a file is test-only, an example, or a build script.
pub fn is_test(file: &TextFile) -> bool {
    let path = &file.path;
    if path.file_name().is_some_and(|name| name == "build.rs") {
        return true;
    }
    let in_tests = path.components().any(|part| {
        ["tests", "examples", "benches"]
            .iter()
            .any(|dir| part.as_os_str() == *dir)
    });
    in_tests || path.file_stem().is_some_and(|stem| stem == "tests")
}

/// Whether `pattern` occurs in `line` with a word boundary on both sides.
pub fn contains_word(line: &str, pattern: &str) -> bool {
    let begins_word = pattern.chars().next().is_some_and(is_word);
    let ends_word = pattern.chars().last().is_some_and(is_word);
    line.match_indices(pattern).any(|(at, _)| {
        let goes_on_before = begins_word && line[..at].ends_with(is_word);
        let goes_on_after = ends_word && line[at + pattern.len()..].starts_with(is_word);
        !goes_on_before && !goes_on_after
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scan_one(path: &str, text: &str) -> Vec<String> {
        let file = TextFile {
            path: path.into(),
            text: text.to_owned(),
        };
        find_banned_patterns(&[file])
            .into_iter()
            .map(|problem| problem.place)
            .collect()
    }

    #[test]
    fn a_banned_call_is_found_with_its_line() {
        let text = "fn f() {\n    let m = HashMap::new();\n}\n";
        assert_eq!(
            scan_one("crates/model/src/a.rs", text),
            ["crates/model/src/a.rs:2"]
        );
        assert_eq!(scan_one("worker/src/a.rs", text), Vec::<String>::new());
    }

    #[test]
    fn only_the_http_crate_may_set_up_an_http_client() {
        let text = "use hyper_util::client::legacy::Client;";
        assert_eq!(scan_one("worker/src/a.rs", text), ["worker/src/a.rs:1"]);
        assert!(scan_one("crates/http/src/a.rs", text).is_empty());
    }

    #[test]
    fn comments_strings_tests_and_longer_words_are_left_alone() {
        for text in [
            "// HashMap",
            "const A: &str = \"HashMap\";",
            "struct MyHashMapLike;",
            "#[cfg(test)]\nmod tests { use std::collections::HashMap; }",
        ] {
            assert_eq!(
                scan_one("crates/model/src/a.rs", text),
                Vec::<String>::new(),
                "{text}"
            );
        }
        let text = "fn f() { x.unwrap() }";
        assert_eq!(
            scan_one("crates/model/src/a/tests.rs", text),
            Vec::<String>::new()
        );
        assert_eq!(scan_one("tests/src/a.rs", text), Vec::<String>::new());
        assert_eq!(scan_one("crates/model/src/a.rs", text).len(), 1);
    }
}
