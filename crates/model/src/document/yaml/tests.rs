use super::*;

fn said(text: &str, dialect: YamlDialect) -> Vec<String> {
    let problems = parse_as("f", text, dialect).problems;
    problems.iter().map(ToString::to_string).collect()
}

/// The value under a key of the only document.
fn value(text: &str, dialect: YamlDialect, key: &str) -> String {
    let parsed = parse_as("f", text, dialect);
    assert!(!parsed.cut_short, "{:?}", parsed.problems);
    let [document] = parsed.documents.as_slice() else {
        panic!("{:?}", parsed.documents);
    };
    let node = document.get(key).expect("the key");
    node.scalar().expect("a scalar").to_owned()
}

#[test]
fn the_last_of_two_equal_keys_counts_in_files_of_python() {
    let text = "a: 1\nb: 2\na: 3\n";
    assert_eq!(value(text, YamlDialect::CloudInit, "a"), "3");
    assert_eq!(
        said(text, YamlDialect::Ansible),
        ["f:3:1: warning[OAST-P0003]: the key `a` appears twice"]
    );
    assert!(said(text, YamlDialect::Farm)[0].contains("error"));
}

#[test]
fn maps_are_merged_as_python_merges_them() {
    let text =
        "one: &one { a: 1, b: 1 }\ntwo: &two { a: 2, c: 2 }\nall:\n  b: 3\n  <<: [*one, *two]\n";
    let parsed = parse_as("f", text, YamlDialect::CloudInit);
    assert_eq!(parsed.problems, []);
    let all = parsed.documents[0].get("all").expect("the map");
    let of = |key| all.get(key).and_then(YamlNode::scalar);
    assert_eq!(
        [of("a"), of("b"), of("c")],
        [Some("1"), Some("3"), Some("2")]
    );
    assert!(said("a: { <<: b }\n", YamlDialect::Ansible)[0].contains("can merge only maps"));
}

#[test]
fn what_python_cannot_read_is_an_error_with_its_place() {
    for (text, place) in [
        ("a: 1\n\tb: 2\n", "f:2:1: error[OAST-P0002]"),
        ("a:\t1\n", "f:1:3: error[OAST-P0002]"),
        ("a: 1\t\nb: 2\n", "f:1:5: error[OAST-P0002]"),
        ("a: 1\n---\nb: 2\n", "f:2:1: error[OAST-P0006]"),
        ("a: {{ b }}\n", "f:1:5: error[OAST-P0001]"),
        ("a: !Ref b\n", "f:1:9: error[OAST-P0001]"),
        ("a: \u{7}\n", "f:1:4: error[OAST-P0001]"),
    ] {
        let said = said(text, YamlDialect::CloudInit);
        assert_eq!(said.len(), 1, "{text:?}: {said:?}");
        assert!(said[0].starts_with(place), "{text:?}: {said:?}");
    }
    for text in [
        "a: \"b\tc\"\n",
        "a: |\n  b\tc\n  \td\nb: 1\n",
        "# a\tb\na: 1 # c\td\n",
    ] {
        assert_eq!(said(text, YamlDialect::CloudInit), [""; 0], "{text:?}");
    }
    assert_eq!(said("a: !unsafe b\n", YamlDialect::Ansible), [""; 0]);
}

#[test]
fn binary_data_is_not_taken_for_text() {
    let parsed = parse_as("f", "a: !!binary |\n  aGk=\n", YamlDialect::CloudInit);
    let node = parsed.documents[0].get("a").expect("the key");
    assert_eq!(node.value, YamlValue::Binary("aGk=\n".to_owned()));
    assert_eq!(node.scalar(), None);
}

#[test]
fn unicode_spaces_in_indentation_are_reported_with_their_position() {
    for (text, place) in [
        ("a:\n\u{a0}\u{a0}b: 1\n", "f:2:1"),
        ("a:\n  b: 1\n \u{a0}c: 1\n", "f:3:2"),
        ("a:\n\u{3000}- b\n", "f:2:1"),
    ] {
        let parsed = parse("f", text);
        assert_eq!(parsed.problems.len(), 1, "{:?}", parsed.problems);
        let said = parsed.problems[0].to_string();
        assert!(
            said.starts_with(place) && said.contains("cannot be used for indentation"),
            "{said}"
        );
        assert!(parsed.documents.is_empty());
    }
    assert_eq!(said("a: b\u{a0}c\nd: \u{a0}\n", YamlDialect::Farm), [""; 0]);
}

#[test]
fn a_no_break_space_after_a_colon_or_dash_is_named() {
    for (text, place) in [
        ("a: 1\nkind:\u{a0}Team\nb: 2\n", "f:2:6: error"),
        ("kind:\u{a0}Team\nb: 2\n", "f:1:6: error"),
        ("a: 1\nkind:\u{202f}Team\n", "f:2:6: error"),
        ("a:\n  b:\u{a0}1\n  c: 2\n", "f:2:5: error"),
        ("a: { b:\u{a0}1 }\n", "f:1:8: error"),
        ("a:\n  - b\n  -\u{a0}c\n", "f:3:4: error"),
        ("a:\n  b:\u{a0}1\n", "f:2:3: warning"),
        ("a:\n  - run:\u{a0}make\n", "f:2:5: warning"),
    ] {
        let said = said(text, YamlDialect::Farm);
        let is_named = |said: &String| said.starts_with(place) && said.contains("no-break space");
        assert!(said.iter().any(is_named), "{text:?}: {said:?}");
    }
    assert_eq!(said("a: Note:\u{a0}b\n", YamlDialect::Farm), [""; 0]);
}

#[test]
fn the_byte_order_mark_of_a_joined_file_is_skipped_or_named_with_its_place() {
    for (joint, rest) in [
        ("", "---\r\nb: 2\r\n"),
        ("", "# Second.\n---\nb: 2\n"),
        ("---\n", "b: 2\n"),
        ("---\r\n", "# Second.\r\nb: 2\r\n"),
        ("---\n", "---\nb: 2\n"),
    ] {
        let text = format!("a: one\n{joint}\u{feff}{rest}");
        let parsed = parse("f", &text);
        if let Some(problem) = parsed.problems.first() {
            assert!(
                problem.message.contains("byte order mark"),
                "{text:?}: {problem}"
            );
            assert_eq!(problem.place.offset, "a: one\n".len() + joint.len());
            assert!(
                problem
                    .hint
                    .as_ref()
                    .is_some_and(|hint| hint.starts_with("delete it"))
            );
            continue;
        }
        let values = parsed.documents.iter().zip(["a", "b"]);
        let values: Vec<_> = values.map(|(one, key)| one.get(key)?.scalar()).collect();
        assert_eq!(values, [Some("one"), Some("2")], "{text:?}");
    }
}
