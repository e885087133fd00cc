//! Extracts the lines around the last error in a long output, for failure messages.

use crate::terminal;

/// The header of a Python stack, in lower case.
const TRACEBACK: &str = "traceback (most recent call last)";
/// The start of the line that stands for omitted lines.
const OMISSION: &str = "[... ";
/// Lower-case substrings of lines that describe an error.
const ERRORS: [&str; 22] = [
    "error:",
    "error[",
    ": error ",
    "[error]",
    "error ts",
    "errors:",
    "npm err!",
    "npm error",
    "fatal:",
    "fatal error",
    "panicked at",
    TRACEBACK,
    "exception",
    "syntaxerror",
    "failed",
    "failure:",
    "unable to",
    "cannot ",
    "undefined reference",
    "command not found",
    "no such file or directory",
    "permission denied",
];
/// Substrings of lines that only state that an error did or did not occur.
const ECHOES: [&str; 15] = [
    "make: ***",
    "make[",
    "error: aborting due to",
    "error: could not compile",
    "[error] -> [help",
    "[error] to see the full",
    "[error] re-run maven",
    "[error] for more information",
    "[error] after correcting",
    "a complete log of this run",
    "warning:",
    " 0 failed",
    " 0 errors",
    "0 error(s)",
    "no errors",
];
/// The number of final lines that are always shown, because they describe the outcome.
const ENDING: usize = 3;
/// Errors with at most this many lines between them are shown together.
const GAP: usize = 6;

/// Whether a line of output names an error.
pub fn names_error(line: &str) -> bool {
    let text = terminal::plain_text(line).to_lowercase();
    let has = |parts: &[&str]| parts.iter().any(|part| text.contains(part));
    (has(&ERRORS) || text.starts_with("e: ")) && !has(&ECHOES)
}

/// The line that best describes the first error. Python prints the exception after its stack, and
/// the last of several chained exceptions is the one that ended the program.
pub fn error_line(lines: &[String]) -> Option<&str> {
    let first = lines.iter().position(|line| names_error(line))?;
    let traceback = lines.iter().rposition(|line| is_traceback(line));
    let traceback = traceback.filter(|_| is_traceback(&lines[first]));
    let exception = traceback.and_then(|header| exception_after(lines, header));
    Some(&lines[exception.unwrap_or(first)])
}

fn is_traceback(line: &str) -> bool {
    terminal::plain_text(line)
        .to_lowercase()
        .contains(TRACEBACK)
}

/// The position of the exception that ends the traceback at `header`: the first line that is not
/// indented. Tools put the same prefix, such as `web | `, before every line.
fn exception_after(lines: &[String], header: usize) -> Option<usize> {
    let margin = terminal::plain_text(&lines[header])
        .find("Traceback")
        .unwrap_or(0);
    (header + 1..lines.len()).find(|position| {
        let line = terminal::plain_text(&lines[*position]);
        let text = line.get(margin..).unwrap_or(&line);
        !line.starts_with(OMISSION) && text.starts_with(|letter: char| !letter.is_whitespace())
    })
}

/// At most `most` lines of an output: those around its last errors, and its final lines.
pub fn excerpt(lines: &[String], most: usize) -> Vec<String> {
    let ending = &lines[lines.len().saturating_sub(most)..];
    let room = most.checked_sub(ENDING + 1);
    let Some(room) = room.filter(|room| *room > ENDING) else {
        return ending.to_vec();
    };
    let Some(last) = lines.iter().rposition(|line| names_error(line)) else {
        return ending.to_vec();
    };
    let mut first = last;
    for place in (last.saturating_sub(room.saturating_sub(2))..last).rev() {
        if first - place > GAP {
            break;
        }
        if names_error(&lines[place]) {
            first = place;
        }
    }
    // The preceding line often gives the location.
    let from = first.saturating_sub(1);
    if lines.len() - from <= most {
        return ending.to_vec();
    }
    let (to, rest) = (from + room, lines.len() - ENDING);
    // A long stack must not displace its exception.
    let traceback = (from..to).rfind(|position| is_traceback(&lines[*position]));
    let exception = traceback.and_then(|header| exception_after(lines, header));
    let exception = exception.filter(|position| (to..rest).contains(position));
    let reserved_lines = usize::from(exception.is_some());
    let mut excerpt_lines = lines[from..to - reserved_lines].to_vec();
    excerpt_lines.push(format!("{OMISSION}{} more lines ...]", rest - to));
    excerpt_lines.extend(exception.map(|position| lines[position].clone()));
    excerpt_lines.extend_from_slice(&lines[rest..]);
    excerpt_lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn output(parts: &[(usize, &str)]) -> Vec<String> {
        let parts = parts.iter();
        let lines = parts.flat_map(|(count, line)| std::iter::repeat_n((*line).to_owned(), *count));
        lines.collect()
    }

    #[test]
    fn the_last_errors_are_shown_with_the_end_however_much_follows_them() {
        let lines = output(&[
            (300, "compiling"),
            (1, "\u{1b}[31merror[E0308]\u{1b}[0m: mismatched types"),
            (3, "  --> src/lib.rs:7"),
            (1, "error: cannot find `x`"),
            (90, "compiling others"),
            (1, "make: *** [all] Error 2"),
        ]);
        let shown = excerpt(&lines, 20);
        assert_eq!(shown.len(), 20);
        assert!(
            shown[0] == "compiling" && shown[1].contains("E0308"),
            "{shown:?}"
        );
        assert!(shown[5].contains("cannot find"), "{shown:?}");
        assert_eq!(shown[16], "[... 78 more lines ...]");
        assert_eq!(shown[19], "make: *** [all] Error 2");
        assert!(error_line(&shown).is_some_and(|line| line.contains("E0308")));
    }

    #[test]
    fn without_an_error_in_it_the_end_is_shown() {
        let lines = output(&[
            (40, "test a ... ok"),
            (1, "test result: ok. 40 passed; 0 failed"),
        ]);
        assert_eq!(excerpt(&lines, 20), lines[21..]);
        assert_eq!(excerpt(&lines[..3], 20), lines[..3]);
        assert_eq!(excerpt(&lines, 0), Vec::<String>::new());
        assert_eq!(error_line(&lines), None);
    }

    #[test]
    fn an_error_near_the_end_needs_no_gap() {
        let lines = output(&[(40, "ok"), (1, "test half_even ... FAILED"), (5, "ok")]);
        assert_eq!(excerpt(&lines, 20), lines[26..]);
        assert_eq!(
            excerpt(&lines, 5),
            lines[41..],
            "too few lines to choose from"
        );
    }

    #[test]
    fn a_python_failure_is_summarized_by_its_last_exception() {
        let header = (1, "Traceback (most recent call last):");
        let frame = "  File \"app.py\", line 3, in <module>";
        let raised = (1, "KeyError: 'PORT'");
        let chained = "During handling of the above exception, another exception occurred:";
        let prefixed = [
            (1, "web | Traceback (most recent call last):"),
            (2, "web |   File \"app.py\""),
            (1, "web | KeyError: 'PORT'"),
        ];
        for parts in [
            &[header, (2, frame), raised][..],
            &[header, (1, "    raise Exception('failed')"), raised],
            &[
                header,
                (2, frame),
                (1, "OSError: 2"),
                (1, chained),
                header,
                (2, frame),
                raised,
            ],
            &[(30, "ok"), header, (60, frame), raised, (30, "cleaning up")],
            &[(30, "ok"), header, (60, frame), raised],
            &prefixed,
        ] {
            let shown = excerpt(&output(parts), 20);
            assert!(shown.len() <= 20, "{shown:?}");
            let line = error_line(&shown).expect("an error");
            assert!(line.ends_with(raised.1), "{line} of {shown:?}");
        }
    }
}
