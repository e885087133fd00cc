//! Every mistake and unsupported feature has a line, a cause and a fix.

use super::{MULTI_STAGE, base_config, expanded};
use crate::{DockerfileError, check_dockerfile, fuzz_dockerfile, lower};

/// One instruction, and a part of its error.
const INSTRUCTIONS: [(&str, &str); 47] = [
    ("&& make", "end that line with `\\`"),
    ("cd /app", "end that line with `\\`"),
    ("COPY A.txt /", "did you mean `a.txt`?"),
    ("COYP a.txt /", "did you mean `COPY`?"),
    ("RUN", "RUN has no arguments"),
    ("RUN []", "RUN has no command"),
    ("RUN [\"a\", 1]", "is not a string"),
    ("RUN <<EOF", "is not terminated"),
    ("RUN --mounts=a b", "did you mean `mount`?"),
    ("RUN --network=bridge a", "not a valid network"),
    ("RUN --security=insecure a", "always run in a sandbox"),
    ("RUN --device=gpu a", "`--device` is not supported"),
    ("RUN --mount=type=ssh a", "--mount=type=secret"),
    (
        "RUN --mount=type=volume,target=/a a",
        "not a valid mount type",
    ),
    (
        "RUN --mount=type=cache,target a",
        "`target` requires a value",
    ),
    (
        "RUN --mount=type=cache,target=/a,from=b a",
        "`from` or `source`",
    ),
    (
        "RUN --mount=type=cache,target=/a,uid=app a",
        "not a numeric ID",
    ),
    (
        "RUN --mount=type=cache,target=/a,sharing=lock a",
        "`locked`",
    ),
    (
        "RUN --mount=type=tmpfs,target=/a,size=big a",
        "not a valid size",
    ),
    ("RUN --mount=target=/a,uid=1 a", "the option `uid`"),
    ("RUN --mount=target=/a,source=none a", "not in the context"),
    (
        "RUN --mount=type=secret,id=t,required a",
        "{ t: TEAM_SECRET }",
    ),
    (
        "RUN --mount=type=secret,id=$T a",
        "cannot contain a variable",
    ),
    ("COPY a.txt", "a source and a destination"),
    ("COPY none /", "none does not exist"),
    ("COPY docs/index.md /", "excluded by .dockerignore"),
    ("COPY a[ /", "has an empty or unclosed `[`"),
    ("COPY --chown a.txt /", "`--chown` requires a value"),
    ("COPY --chmod=u+x a.txt /", "not an octal mode"),
    ("COPY --link --link a.txt /", "more than once"),
    ("COPY --from=0 /a /", "not an earlier stage"),
    ("COPY --from=$S /a /", "cannot contain a variable"),
    ("COPY https://example.com/a /", "use ADD"),
    ("ADD https://example.com/$V /", "requires a checksum"),
    ("ADD --checksum=md5:00 https://example.com/a /", "SHA-256"),
    ("ADD https://example.com/a.git#main /", "git clone"),
    ("ENV A", "expects `NAME=value`"),
    ("ENV A=\"b", "is missing a closing"),
    ("EXPOSE http", "not a valid port"),
    ("STOPSIGNAL SIGNOPE", "not a valid signal"),
    ("SHELL bash", "JSON list"),
    ("USER app # owner", "not a valid user"),
    ("HEALTHCHECK --interval=5 CMD a", "not a valid duration"),
    ("ONBUILD FROM a", "cannot be used with FROM"),
    ("FROM node AS 1st", "not a valid stage name"),
    ("FROM node:$UNSET", "dockerfile.args"),
    ("FROM --platform=linux/s390x node", "linux/amd64"),
];

fn texts(errors: &[DockerfileError]) -> Vec<String> {
    errors.iter().map(ToString::to_string).collect()
}

#[test]
fn an_instruction_is_refused_with_its_line_before_the_bake() {
    for (instruction, expected) in INSTRUCTIONS {
        let file = format!("FROM node\n\n{instruction}\n");
        let files = [("Dockerfile", file.as_str()), (".dockerignore", "docs\n")];
        let errors = texts(&expanded("dockerfile: Dockerfile", &files).1.errors);
        let is_expected =
            |error: &String| error.starts_with("Dockerfile:3: ") && error.contains(expected);
        assert!(
            errors.len() == 1 && is_expected(&errors[0]),
            "{instruction}: {errors:?}"
        );
    }
}

#[test]
fn a_file_that_does_not_fit_its_options_is_refused() {
    for (options, file, expected) in [
        (
            "path: none",
            "",
            "oast.yaml:8: the file none does not exist in the repository",
        ),
        ("context: none", "FROM a", "oast.yaml:8: the directory"),
        ("path: dockerfile", "", "did you mean `Dockerfile`?"),
        ("target: prod", "FROM a", "`FROM IMAGE AS prod`"),
        ("target: bild", "FROM a AS build", "did you mean `build`?"),
        (
            "context: api",
            "FROM a\nCOPY a.txt /",
            "set `dockerfile.context` to `.`",
        ),
        ("contexts: { a: api }", "FROM a", "FROM scratch"),
        ("", "# only a comment", "Dockerfile:1: the file has no FROM"),
        ("", "RUN a\nFROM a", "Dockerfile:1: only ARG"),
        ("", "FROM a AS b\nFROM a AS B", "Dockerfile:2: two stages"),
        (
            "",
            "# syntax=example.com/other\nFROM a",
            "Dockerfile:1: the frontend",
        ),
        (
            "context: docs",
            "FROM a",
            "docs/.dockerignore:2: `[` has an empty or unclosed `[`",
        ),
    ] {
        let files = [("Dockerfile", file), ("docs/.dockerignore", "a\n[\n")];
        let errors = texts(
            &expanded(&format!("dockerfile: {{ {options} }}"), &files)
                .1
                .errors,
        );
        assert!(
            errors.len() == 1 && errors[0].contains(expected),
            "{errors:?}"
        );
    }
}

#[test]
fn options_without_an_effect_are_warnings() {
    let keys = "dockerfile: { args: { VERSON: 1 }, secrets: { a: b }, bases: { c: scratch }, contexts: { d: api } }";
    let file = "FROM node\nARG VERSION\nRUN --mount=type=secret,id=optional a\n";
    let warnings = texts(&expanded(keys, &[("Dockerfile", file)]).1.warnings);
    let expected = [
        "`optional` is not provided",
        "`VERSION`?",
        "`secrets`",
        "`contexts`",
        "`bases`",
    ];
    assert_eq!(warnings.len(), expected.len(), "{warnings:?}");
    for (warning, part) in warnings.iter().zip(expected) {
        assert!(warning.contains(part), "{warning}");
    }
}

#[test]
fn an_instruction_that_is_probably_a_mistake_is_a_warning() {
    for (instruction, expected) in [
        ("COPY --from=bulder /a /b /c/", "did you mean `builder`?"),
        ("RUN --mount=from=tools,target=/a a", "`AS tools`"),
        ("FROM bulder", "did you mean `builder`?"),
        ("COPY --from=bulder:1 /a /", ""),
        ("FROM nginx", ""),
        ("COPY *.nope src/*.h /x/", "matches nothing"),
        ("COPY docs/*.md /x/", "matches nothing"),
        ("COPY a.txt *.nope /x/", ""),
        ("COPY s*/*.c /x/", ""),
        ("CMD ['python', 'app.py']", "not valid JSON"),
        ("ENTRYPOINT [ \"a\", \"b\", ]", "not valid JSON"),
        ("HEALTHCHECK CMD [ 'a' ]", "not valid JSON"),
        ("RUN [make, all]", "not valid JSON"),
        ("RUN [ \"$A\" = b ] || [[ -f c ]]", ""),
    ] {
        let file = format!("FROM node AS builder\nFROM node\n{instruction}\n");
        let files = [("Dockerfile", file.as_str()), (".dockerignore", "docs\n")];
        let expansion = expanded("dockerfile: Dockerfile", &files).1;
        assert_eq!(expansion.errors, [], "{instruction}");
        let warnings = texts(&expansion.warnings);
        let is_expected =
            |one: &String| one.starts_with("Dockerfile:3: ") && one.contains(expected);
        assert!(
            warnings.len() == usize::from(!expected.is_empty()) && warnings.iter().all(is_expected),
            "{instruction}: {warnings:?}"
        );
    }
}

#[test]
fn a_script_with_crlf_is_a_warning_if_a_command_starts_it() {
    for (instructions, count) in [
        ("COPY bin/s.sh /\nRUN /s.sh", 1),
        ("COPY bin/s.sh /bin/start\nENTRYPOINT [\"start\"]", 1),
        ("COPY . /app\nRUN make && sh /app/bin/s.sh", 1),
        ("COPY bin /app\nRUN <<E\ncd /app\n./s.sh\nE", 1),
        ("COPY . /app\nRUN /app/good.sh", 0),
        ("COPY bin/s.sh /\nRUN dos2unix /s.sh && /s.sh", 0),
    ] {
        let file = format!("FROM node\n{instructions}\n");
        let files = [
            ("Dockerfile", file.as_str()),
            ("bin/s.sh", "#!/bin/sh\r\nid\r\n"),
            ("good.sh", "#!/bin/sh\nid\n"),
        ];
        let warnings = texts(&expanded("dockerfile: Dockerfile", &files).1.warnings);
        assert_eq!(warnings.len(), count, "{instructions}: {warnings:?}");
        let start = "Dockerfile:2: the script bin/s.sh has CRLF";
        assert!(warnings.iter().all(|one| one.starts_with(start)));
    }
}

#[test]
fn what_depends_on_the_base_is_refused_when_the_bake_starts() {
    let doubling = format!("FROM node\nENV A=a\n{}", "ENV A=$A$A\n".repeat(64));
    for (file, expected) in [
        (
            "FROM legacy\n",
            "Dockerfile:1: the base registry legacy has ONBUILD",
        ),
        (
            "FROM node\nEXPOSE $HOME\n",
            "Dockerfile:2: `/root` is not a valid port",
        ),
        (
            "FROM node\nRUN --mount=target=. a\n",
            "Dockerfile:2: a mount cannot replace the root",
        ),
        (doubling.as_str(), "expands to more than"),
    ] {
        let (mut bake, expansion) = expanded("dockerfile: Dockerfile", &[("Dockerfile", file)]);
        assert_eq!(expansion.errors, []);
        let error = lower(&mut bake, &base_config).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_lone_file_is_checked_without_its_context_and_secrets() {
    let file =
        "FROM node\nCOPY none /\nRUN --mount=type=secret,id=t,required a\nEXPOSE x\nEXPOSE y\n";
    let errors = check_dockerfile("api/Containerfile", file).errors;
    let places: Vec<String> = errors
        .iter()
        .map(|one| format!("{}:{}", one.file, one.line))
        .collect();
    assert_eq!(places, ["api/Containerfile:4", "api/Containerfile:5"]);
}

#[test]
fn damaged_files_never_cause_a_panic() {
    let samples = INSTRUCTIONS.map(|(instruction, _)| format!("FROM a\n{instruction}\n"));
    let patterns =
        "FROM a\nENV A=aéb B=${A%é*}${A/é/x}\nCOPY <<-E /é\n\t$B\n\tE\n\0**/[é-ü]?\n!a".to_owned();
    for sample in samples.iter().chain([&MULTI_STAGE.to_owned(), &patterns]) {
        for (offset, _) in sample.char_indices() {
            let (before, after) = sample.split_at(offset);
            fuzz_dockerfile(before.as_bytes());
            for inserted in ["é", "\\", "\"", "${", "\n", "<<"] {
                fuzz_dockerfile(format!("{before}{inserted}{after}").as_bytes());
            }
        }
    }
}
