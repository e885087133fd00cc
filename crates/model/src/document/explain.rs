//! Explanations of diagnostic codes, for `oast errors explain`.

use super::DiagnosticCode;

impl DiagnosticCode {
    /// Explains the problem and how to fix it.
    pub const fn explain(self) -> &'static str {
        match self {
            Self::Syntax => {
                "The file is not valid YAML. The position shows where parsing stopped, but the mistake is often on the line above: a missing colon, quote or bracket, or a line that is indented by one space more or less than its neighbors."
            }
            Self::Tab => {
                "A line is indented with a tab, or with a character that only looks like a space. YAML allows only spaces there. Set your editor to insert two spaces for a tab in YAML files."
            }
            Self::DuplicateKey => {
                "The same key appears twice in one block, so one of the two values would be lost. \
                 Remove one of them."
            }
            Self::TooLarge => {
                "The file is too large or too deeply nested. Put scripts in separate files and \
                 refer to them from steps."
            }
            Self::Alias => {
                "An alias (`*name`) refers to an anchor (`&name`) that is not defined before it, or appears inside the value that it refers to."
            }
            Self::Documents => {
                "A file must contain exactly one document, except that a resource file can contain several. Remove everything after `---`. If the file is empty, run `oast init` to create a starter pipeline."
            }
            Self::Unreadable => {
                "The file is missing, unreadable, or not UTF-8 or UTF-16 text. To create a starter pipeline, run `oast init`."
            }
            Self::UnknownKey => {
                "This key is not valid here. It may be misspelled or in the wrong block. `oast \
                 schema` and editor completion show the valid keys."
            }
            Self::MissingKey => "A required key is missing. Add it.",
            Self::WrongType => {
                "The value has the wrong type, such as a string instead of a list, or a number instead of a string. Quote strings that look like numbers or `yes`."
            }
            Self::NoChoice => {
                "The block must specify its kind. Set exactly one of the keys that the message lists."
            }
            Self::SeveralChoices => {
                "The block specifies more than one kind. Split it into two items, or remove one of the keys."
            }
            Self::UnknownValue => {
                "The value is not one of the allowed choices. The message lists them or suggests the closest one."
            }
            Self::OutOfRange => {
                "The number or duration is outside the limits shown in the message."
            }
            Self::Name => {
                "Names must contain only a-z, 0-9 and `-`, begin with a letter and be at most 63 characters long, because they become host names, labels and names of cloud resources."
            }
            Self::Duration => {
                "A duration must have a unit: `30s`, `10m`, `2h`, `7d`. `10 min` and `1.5h` are also accepted."
            }
            Self::Size => {
                "A size must have a binary unit: `512MiB`, `2GiB`. `2GB` is rejected because it is ambiguous."
            }
            Self::Amount => {
                "The number of instances must be a whole number (`2`) or a percentage of the fleet (`25%`)."
            }
            Self::Path => {
                "The path is not valid here. Paths in the repository must be relative and \
                 stay inside it. Paths in the image must be absolute."
            }
            Self::Glob => {
                "A pattern is invalid. `*` matches anything except `/`, `**` matches any number \
                 of directories, `?` matches one character, and `{a,b}` matches either alternative."
            }
            Self::Cron => {
                "A schedule must have five fields: minute, hour, day of the month, month, day of the week, as in `0 3 * * 1`. Shorthands such as `@daily` are also accepted."
            }
            Self::Timezone => {
                "A time zone must be a name from the IANA database, such as `Europe/Berlin`. Short forms such as `CET` are rejected because they do not define daylight saving time."
            }
            Self::Address => {
                "An address is invalid or incomplete. The message gives the expected form."
            }
            Self::Secret => {
                "Refer to a secret by name, and never write its value in a file. `oast secret set \
                 NAME --team TEAM` reads the value from standard input. Each step declares how it \
                 receives the secret."
            }
            Self::Text => {
                "The text has characters that are not allowed here, or is too long. The message gives the details."
            }
            Self::UnknownInput => {
                "`${{ inputs.NAME }}` refers to an input that the pipeline does not declare. Declare it under `inputs:`, or correct the name."
            }
            Self::Expression => {
                "The text between `${{` and `}}` is not a known expression. Only `inputs.NAME` is supported. For a literal `${{`, use `$${{`."
            }
            Self::InputNotHere => {
                "This value cannot depend on an input, because it is needed before the inputs are known or must be the same for every run. Use a literal value."
            }
            Self::InputInCommand => {
                "An input is interpolated into a command, so anyone who starts a run could inject commands. Pass it to the step with `env:` and use the variable, in quotes."
            }
            Self::InputDeclaration => {
                "The declaration of an input is inconsistent: for example, its default is not one of its choices."
            }
            Self::Contradiction => {
                "Each value is valid on its own, but they conflict. The message names both."
            }
            Self::NoEffect => {
                "The value is well formed but can never have an effect, such as a pattern that no branch or file can match. The message suggests a fix. This is an error, unless the pipeline's image has been published before, in which case it is a warning."
            }
            Self::PackerRefused => {
                "The Packer template uses an unsupported feature, such as a builder or provisioner that has no equivalent. `oast packer explain` shows how each part is handled."
            }
            Self::PackerReference => {
                "The Packer template refers to a variable, local, source or file that does not exist."
            }
            Self::PackerExpression => {
                "An expression in the Packer template cannot be evaluated before the bake. The message shows which part is missing."
            }
            Self::Dockerfile => {
                "A Dockerfile contains an error, uses a feature that Oast does not support, or conflicts with the options of its stage. The message suggests a fix."
            }
            Self::Other => {
                "This code comes from a newer version of Oast. Use that version to see \
                its explanation."
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_is_explained_in_whole_sentences() {
        for code in DiagnosticCode::ALL {
            let text = code.explain();
            assert!(text.len() > 30 && text.ends_with('.'), "{code}: {text}");
        }
    }
}
