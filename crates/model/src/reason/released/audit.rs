//! Joins an audit record's stored action and object into a phrase for display.

/// Each stored action, and the words that stand before and after its object instead. Stored text.
const ACTIONS: &[(&str, &str, &str)] = &[
    ("made", "created", ""),
    ("began a rollout", "started a rollout of", ""),
    (
        "overrode the policy and began a rollout",
        "overrode the policy and started a rollout of",
        "",
    ),
    (
        "applied, holding its settings,",
        "applied",
        " without rolling out its settings",
    ),
    (
        "deleted, without its gallery copies,",
        "deleted",
        " but kept its gallery copies",
    ),
    ("promoted", "skipped soak time in", ""),
    ("let work again", "stopped draining", ""),
    ("was given", "received", ""),
];

/// Each stored start of an object, and its replacement. Stored text.
const OBJECTS: &[(&str, &str)] = &[
    ("token of ", "token "),
    ("join token of ", "a join token for "),
];

/// What an audit record says that its user did, in plain English.
#[must_use]
pub fn describe_audited_action(action: &str, object: &str) -> String {
    let rewording = ACTIONS.iter().find(|(stored, ..)| *stored == action);
    let (before, after) = rewording.map_or((action, ""), |&(_, before, after)| (before, after));
    let mut starts = OBJECTS.iter();
    let split = starts.find_map(|&(stored, start)| Some((start, object.strip_prefix(stored)?)));
    let (start, rest) = split.unwrap_or(("", object));
    format!("{before} {start}{rest}{after}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_actions_read_as_plain_phrases() {
        // Stored text.
        let records = [
            ("made", "token of ci (viewer)"),
            ("made", "join token of any worker"),
            ("began a rollout", "fleet web to web:2"),
            ("applied, holding its settings,", "fleet web"),
            ("set", "secret token of team demo"),
        ];
        assert_eq!(
            records.map(|(action, object)| describe_audited_action(action, object)),
            [
                "created token ci (viewer)",
                "created a join token for any worker",
                "started a rollout of fleet web to web:2",
                "applied fleet web without rolling out its settings",
                "set secret token of team demo",
            ]
        );
    }
}
