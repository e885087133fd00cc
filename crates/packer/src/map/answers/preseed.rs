//! Answers for Debian's installer, such as `d-i passwd/username string web`. They come one per line
//! in a file, or are typed at boot.

use oast_model::document::TextSpan;

use super::{
    AccountPassword, InstallerAnswers, UserAccount, complete_locale, has_placeholder, keys,
};

const FORMAT: &str = "use OWNER QUESTION TYPE VALUE, such as `d-i pkgsel/include string curl`";
/// What debconf accepts as the third word of a line.
const TYPES: [&str; 10] = [
    "boolean",
    "error",
    "multiselect",
    "note",
    "password",
    "seen",
    "select",
    "string",
    "text",
    "title",
];
/// Groups of the first user.
const GROUPS: [&str; 8] = [
    "audio", "cdrom", "dip", "floppy", "netdev", "plugdev", "users", "video",
];
/// Groups of a first user who may become root because root login is disabled.
const KEEPERS: [&str; 9] = [
    "audio", "cdrom", "dip", "floppy", "netdev", "plugdev", "sudo", "users", "video",
];

/// Ignored questions or question prefixes, which concern the installer, its machine, its network
/// and its disks. The farm provides the image's disk, boot chain and package sources.
const IDLE: [&str; 43] = [
    "anna/",
    "apt-cdrom-setup/",
    "apt-setup/backports",
    "apt-setup/cdrom",
    "apt-setup/contrib",
    "apt-setup/disable-cdrom-entries",
    "apt-setup/enable-source-repositories",
    "apt-setup/multiverse",
    "apt-setup/no_mirror",
    "apt-setup/non-free",
    "apt-setup/partner",
    "apt-setup/restricted",
    "apt-setup/security",
    "apt-setup/services-select",
    "apt-setup/universe",
    "apt-setup/use_mirror",
    "auto-install/",
    "base-installer/",
    "cdrom-detect/",
    "clock-setup/",
    "console-",
    "debconf/",
    "debian/",
    "debian-installer/",
    "finish-install/",
    "grub-installer/",
    "grub-pc/",
    "hw-detect/",
    "kbd-chooser/",
    "keyboard-configuration/",
    "languagechooser/",
    "localechooser/",
    "countrychooser/",
    "lowmem/",
    "mirror/",
    "netcfg/",
    "partman",
    "pkgsel/install-language-support",
    "pkgsel/language-packs",
    "pkgsel/updatedb",
    "pkgsel/update-policy",
    "popularity-contest/",
    "user-setup/",
];
/// Ignored questions by their exact names.
const IDLE_ONES: [&str; 8] = [
    "passwd/root-password-again",
    "passwd/user-password-again",
    "pkgsel/upgrade",
    "preseed/early_command",
    "partman/early_command",
    "preseed/file",
    "preseed/url",
    "tasksel/skip-tasks",
];

/// The account settings collected so far from the file and the boot line.
#[derive(Debug, Default)]
struct PreseedAccounts {
    user: UserAccount,
    root: Option<AccountPassword>,
    /// Whether root login is disabled.
    is_root_closed: bool,
    /// Whether root is the only account.
    is_root_alone: bool,
}

/// Reads a file of answers, and the words that are typed when the installer starts.
pub(in crate::map) fn read_preseed(text: &str, typed: &[String]) -> InstallerAnswers {
    let mut answers = InstallerAnswers::default();
    let mut accounts = PreseedAccounts::default();
    let mut ignored: Vec<String> = Vec::new();
    for word in typed {
        if let Some((question, value)) = word.split_once('=') {
            let question = match question {
                "locale" => "debian-installer/locale",
                other => other,
            };
            if question.contains('/') {
                apply_answer(&mut answers, &mut accounts, ("d-i", question, value));
            }
        }
    }
    // What is typed has no place in the file.
    for remark in &mut answers.remarks {
        remark.place = None;
    }
    let lines = logical_lines(text.trim_start_matches('\u{feff}'));
    if lines.is_empty()
        && typed
            .iter()
            .all(|word| !word.starts_with("passwd/username="))
    {
        answers.malformed("it contains no answers".to_owned(), FORMAT);
    }
    for (number, line) in &lines {
        let mut rest = line.as_str();
        let mut word = || {
            let (word, after) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
            rest = after.trim_start();
            word
        };
        let (owner, question, kind) = (word(), word(), word());
        let value = rest.trim_end();
        let is_installers = matches!(owner, "d-i" | "tasksel" | "popularity-contest");
        if !(TYPES.contains(&kind) || is_installers && is_ignored_question(question)) {
            answers.malformed(
                format!("line {number} is not a valid answer: its third word must be a type"),
                FORMAT,
            );
        } else if is_installers && kind == "seen" {
            // This sets a flag of the question, not its value.
        } else if is_installers {
            if is_ignored_question(question) && question != "debian-installer/locale" {
                // Most of these have dozens of questions, so the note names their groups.
                let group = question
                    .split_once('/')
                    .filter(|_| !IDLE_ONES.contains(&question));
                ignored.push(
                    group.map_or_else(|| question.to_owned(), |(group, _)| format!("{group}/*")),
                );
            }
            let remark_count = answers.remarks.len();
            apply_answer(&mut answers, &mut accounts, (owner, question, value));
            for remark in &mut answers.remarks[remark_count..] {
                remark.place = Some(line_span(text, *number));
            }
        } else {
            answers.selections.push(line.clone());
        }
    }
    ignored.sort_unstable();
    ignored.dedup();
    answers.note_ignored(
        "the farm provides the disk, network, boot loader and package sources",
        &ignored,
    );
    answers.people = accounts.into_accounts();
    answers
}

/// The position of a line, numbered as in [`logical_lines`].
fn line_span(text: &str, number: usize) -> TextSpan {
    let breaks = text.match_indices(['\n', '\r']);
    let mut breaks = breaks.filter(|(at, _)| !text[*at..].starts_with("\r\n"));
    let before = number.checked_sub(2).and_then(|index| breaks.nth(index));
    let offset = before.map_or(0, |(at, _)| at + 1);
    let rest = &text[offset..];
    TextSpan {
        offset,
        line: number,
        column: 1,
        length: rest.find(['\n', '\r']).unwrap_or(rest.len()),
    }
}

fn is_ignored_question(question: &str) -> bool {
    IDLE_ONES.contains(&question) || IDLE.iter().any(|idle| question.starts_with(idle))
}

/// Joins continued lines and drops comments. Each result has the number of its first line.
fn logical_lines(text: &str) -> Vec<(usize, String)> {
    let mut lines: Vec<(usize, String)> = Vec::new();
    let mut continued = false;
    for (number, line) in (1..).zip(text.replace("\r\n", "\n").split(['\n', '\r'])) {
        if line.trim_start().starts_with('#') {
            continue;
        }
        let line = line.trim_end();
        let content = line.strip_suffix('\\').unwrap_or(line);
        match lines.last_mut() {
            Some((_, last)) if continued => last.push_str(content),
            _ if content.trim().is_empty() => continue,
            _ => lines.push((number, content.trim_start().to_owned())),
        }
        continued = content.len() < line.len();
    }
    lines
}

fn apply_answer(
    answers: &mut InstallerAnswers,
    accounts: &mut PreseedAccounts,
    (owner, question, value): (&str, &str, &str),
) {
    let text = || value.to_owned();
    let known_text = || Some(text()).filter(|text| !text.is_empty() && !has_placeholder(text));
    let names = || value.split(|c: char| c == ',' || c.is_whitespace());
    let names = || names().filter(|name| !name.is_empty()).map(str::to_owned);
    match question {
        "debian-installer/locale" => answers.locale = complete_locale(value),
        "time/zone" => answers.zone = known_text(),
        "tasksel/first" => answers.tasks = names().filter(|task| task != "none").collect(),
        // If a question is answered twice, the installer uses the last answer.
        "pkgsel/include" => answers.packages = names().collect(),
        "preseed/late_command" => {
            let command = Some(text()).filter(|text| !text.is_empty());
            answers.commands = command.into_iter().collect();
        }
        "passwd/make-user" => accounts.is_root_alone = value == "false",
        "passwd/username" => accounts.user.name = text(),
        "passwd/user-fullname" => accounts.user.full_name = text(),
        "passwd/user-default-groups" => accounts.user.groups = names().collect(),
        "passwd/user-password" => accounts.user.password = known_text().map(AccountPassword::Plain),
        "passwd/user-password-crypted" => {
            accounts.user.password = known_text().map(AccountPassword::Hashed)
        }
        "passwd/root-login" => accounts.is_root_closed = value == "false",
        "passwd/root-password" => accounts.root = known_text().map(AccountPassword::Plain),
        "passwd/root-password-crypted" => accounts.root = known_text().map(AccountPassword::Hashed),
        "partman-auto/method" if value == "crypto" => {
            answers.refuse("the disk would be encrypted (`partman-auto/method`)");
        }
        "debian-installer/add-kernel-opts" if !value.is_empty() => {
            let message =
                format!("`{question}` is ignored, so these arguments are not passed to the kernel");
            answers.warn(message, "list them in `bake.disk.kernelArgs`");
        }
        _ if is_ignored_question(question) => {}
        _ if keys::PRESEED.is_misspelled(question) => {
            answers.reject_unknown(keys::PRESEED, question, TextSpan::default());
        }
        _ => {
            answers.refuse(format!("`{owner} {question}` is not supported"));
        }
    }
}

impl PreseedAccounts {
    fn into_accounts(mut self) -> Vec<UserAccount> {
        let root = self.root.filter(|_| !self.is_root_closed);
        let has_root = root.is_some();
        let root = root.map(|password| UserAccount {
            name: "root".to_owned(),
            password: Some(password),
            ..UserAccount::default()
        });
        if self.user.groups.is_empty() {
            self.user.usual = if has_root { &GROUPS } else { &KEEPERS };
        }
        let is_there = !self.user.name.is_empty() && !has_placeholder(&self.user.name);
        let user = (is_there && !self.is_root_alone).then_some(self.user);
        root.into_iter().chain(user).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_a_comment_nor_a_seen_flag_hides_an_answer() {
        let text = "# old \\\nd-i pkgsel/include string jq\nd-i pkgsel/include seen true\n";
        assert_eq!(read_preseed(text, &[]).packages, ["jq"]);
    }

    #[test]
    fn of_two_answers_to_a_question_the_last_counts() {
        let text = "d-i preseed/late_command string one\nd-i pkgsel/include string jq\nd-i preseed/late_command string two\nd-i pkgsel/include string curl\n";
        let answers = read_preseed(text, &[]);
        assert_eq!(answers.commands, ["two"]);
        assert_eq!(answers.packages, ["curl"]);
    }
}
