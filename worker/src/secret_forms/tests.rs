use super::*;

fn masked(value: &str, text: &str) -> String {
    let forms = SecretForms::for_logs([value].into_iter());
    String::from_utf8(forms.mask(text.as_bytes())).unwrap()
}

fn is_found(value: &str, text: &str) -> bool {
    SecretForms::for_files(value).occur_in(text.as_bytes())
}

#[test]
fn secrets_are_masked_wherever_they_stand() {
    let forms = SecretForms::for_logs(["hunter22", "pass", "er22 p"].into_iter());
    assert_eq!(forms.mask(b"x hunter22hunter22, pass"), b"x ******, ***");
    assert_eq!(forms.mask(b"(hunter22 pass)"), b"(***)");
    assert_eq!(forms.mask(b"nothing here"), b"nothing here");
    assert_eq!(masked("abc", "abc"), "abc");
    assert_eq!(masked("first\r\n  second\n", "second first"), "*** ***");
}

#[test]
fn the_usual_encodings_are_masked_and_found() {
    let value = "it's a \"k3y\"/?>>";
    for form in [
        "aXQncyBhICJrM3kiLz8+Pg==",
        "aXQncyBhICJrM3kiLz8-Pg==",
        "aXQncyBhICJrM3kiLz8+Pgo=",
        "69742773206120226b3379222f3f3e3e",
        "it%27s%20a%20%22k3y%22%2F%3F%3E%3E",
        "it%27s+a+%22k3y%22%2F%3F%3E%3E",
        r#"it's a \"k3y\"/?>>"#,
        r#"it'\''s a "k3y"/?>>"#,
    ] {
        assert_eq!(masked(value, &format!("<{form}>")), "<***>", "{form}");
        assert!(is_found(value, form), "{form}");
    }
}

#[test]
fn base64_of_a_longer_text_is_recognized_at_every_offset() {
    let value = "s3cr3t-t0ken-value";
    for user in ["ci", "bot", "robo"] {
        let header = STANDARD.encode(format!("{user}:{value}!"));
        assert!(is_found(value, &header), "{user}");
        assert!(masked(value, &header).len() < 16, "{user}");
    }
}

#[test]
fn every_line_of_wrapped_base64_is_masked() {
    let value: String = (0..60)
        .map(|number| format!("{number}x"))
        .fold(String::new(), |all, part| all + &part);
    let encoded = STANDARD.encode(format!("{value}\n"));
    for line in encoded.as_bytes().as_chunks::<76>().0 {
        assert_eq!(masked(&value, std::str::from_utf8(line).unwrap()), "***");
    }
    assert!(is_found(&value, &encoded[..76]));
}

#[test]
fn passwords_and_confidential_fields_count_by_themselves() {
    for value in [
        "deploy:correct-horse",
        "postgres://deploy:correct-horse@db.example/app",
        r#"{"user": "deploy", "login": {"password": "correct-horse"}}"#,
        "USER=deploy\nAPI_TOKEN='correct-horse'\n",
        "Server=db;User Id=deploy;Password=correct-horse",
        "DATABASE=mysql://deploy:correct-horse@db",
    ] {
        assert_eq!(
            masked(value, "deploy correct-horse"),
            "deploy ***",
            "{value}"
        );
        assert!(is_found(value, "pw = correct-horse\n"), "{value}");
    }
}

#[test]
fn public_parts_of_a_secret_do_not_fail_a_bake() {
    let account = r#"{"type": "service_account", "token_uri": "https://login.example/token",
        "private_key": "-----BEGIN PRIVATE KEY-----\nAAAAcommon\nBBBBunique\nCCCC\n-----END PRIVATE KEY-----\n"}"#;
    let library =
        "service_account https://login.example/token -----BEGIN PRIVATE KEY-----\nAAAAcommon";
    assert!(!is_found(account, library));
    assert!(is_found(account, "  BBBBunique\r\n"));
    assert!(!is_found(
        "https://registry.example:8443/npm",
        "registry.example:8443/npm"
    ));
    assert!(!is_found("admin", "admin"));
}

#[test]
fn a_long_line_is_never_split_inside_a_secret() {
    let forms = SecretForms::for_logs(["hunter22"].into_iter());
    for start in 0..40 {
        let line = format!("{}hunter22{}", ".".repeat(start), ".".repeat(60));
        let at = forms.split_point(line.as_bytes(), 20).unwrap();
        let (head, rest) = line.as_bytes().split_at(at);
        assert!(
            at > 0 && (forms.occur_in(head) || forms.occur_in(rest)),
            "{start}"
        );
    }
    assert_eq!(forms.split_point(b"................hunt", 20), None);
}
