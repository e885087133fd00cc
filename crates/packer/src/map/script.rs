//! Splits a script into its simple commands, for the warnings that `lint` and `explain` give before
//! a bake.

/// Words that precede the program of a command.
const PREFIXES: [&str; 11] = [
    "!", "do", "else", "env", "exec", "if", "nohup", "sudo", "then", "until", "while",
];

/// A program's name and its arguments.
pub(super) type ShellCommand<'s> = (&'s str, Vec<&'s str>);

/// The simple commands of a script, without comments and here-documents. Quotes are not parsed.
pub(super) fn simple_commands(script: &str) -> Vec<ShellCommand<'_>> {
    let mut commands = Vec::new();
    let mut document_end: Option<&str> = None;
    let mut is_continued = false;
    for line in script.lines().map(str::trim) {
        if let Some(end) = document_end {
            document_end = (line != end).then_some(end);
            continue;
        }
        if line.starts_with('#') {
            continue;
        }
        let marker = line.split_once("<<").map(|(_, rest)| rest);
        let marker = marker.and_then(|rest| rest.trim_start_matches('-').split_whitespace().next());
        let marker = marker.filter(|word| !word.starts_with('<'));
        document_end = marker.map(|word| word.trim_matches(['"', '\'']));
        // A continued line begins with arguments, such as the names of packages.
        let parts = line.split([';', '&', '|', '(', '{']);
        commands.extend(
            parts
                .skip(usize::from(is_continued))
                .filter_map(parse_simple_command),
        );
        let continued = line.strip_suffix('\\').map(str::trim_end);
        is_continued = continued.is_some_and(|rest| !rest.ends_with([';', '&', '|']));
    }
    commands
}

fn parse_simple_command(text: &str) -> Option<ShellCommand<'_>> {
    let mut words = text.split_whitespace().map(|word| word.trim_matches('\''));
    let program = loop {
        match words.next()? {
            "-u" => _ = words.next(),
            word if PREFIXES.contains(&word) || word.starts_with('-') || word.contains('=') => {}
            word => break word,
        }
    };
    Some((program.rsplit('/').next()?, words.collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_found_behind_prefixes_and_not_in_comments_or_documents() {
        for (script, wanted) in [
            (
                "if true; then sudo -u app /usr/bin/psql -c x; fi",
                &["true", "psql", "fi"][..],
            ),
            (
                "apt-get update && \\\n  LANG=C snap install lxd",
                &["apt-get", "\\", "snap"],
            ),
            (
                "# docker pull nginx\napt-get install \\\n  mysql",
                &["apt-get"],
            ),
            (
                "cat > a <<-'END'\ndocker run nginx\nEND\nid",
                &["cat", "id"],
            ),
        ] {
            let programs: Vec<&str> = simple_commands(script)
                .into_iter()
                .map(|(name, _)| name)
                .collect();
            assert_eq!(programs, wanted, "{script}");
        }
    }
}
