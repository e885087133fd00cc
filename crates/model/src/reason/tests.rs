use super::*;
use crate::codec;
use crate::feature::{Feature, FeatureSet};

#[test]
fn a_sentence_is_stored_as_a_plain_string() {
    let reason = EndReason::from("gate shut");
    assert_eq!(codec::encode(&reason), codec::encode("gate shut"));
    assert_eq!(
        codec::decode(&codec::encode("gate shut")).ok(),
        Some(reason)
    );
}

#[test]
fn a_code_is_stored_with_its_fields_and_without_its_words() {
    let missing = FeatureSet::from_iter([Feature::TeamNames]);
    let reason = EndReason::from(ReasonCode::OutdatedWorker { missing });
    let stored = serde_json::json!({ "code": "outdated_worker", "missing": ["team-names"] });
    assert_eq!(codec::encode(&reason), codec::encode(&stored));
    assert!(
        reason
            .to_string()
            .contains("without support for `team-names`")
    );
    assert_eq!(codec::decode(&codec::encode(&stored)).ok(), Some(reason));
}

#[test]
fn stored_sentences_are_decoded_and_written_back_unchanged() {
    let samples = include_str!("../../testdata/stored_reasons.tsv");
    for sample in samples.lines() {
        let [name, stored, shown] = sample.split('\t').collect::<Vec<_>>()[..] else {
            panic!("{sample}")
        };
        let reason = EndReason::from(stored);
        assert_eq!((reason.code_name(), &*reason.to_string()), (name, shown));
        let coded = EndReason::from(reason.code().unwrap().into_owned());
        assert_eq!(
            codec::decode(&codec::encode(&coded)).ok(),
            Some(coded.clone())
        );
        assert_eq!(coded.into_released(), reason);
    }
}

#[test]
fn words_inside_a_stored_sentence_stay_as_they_were_typed() {
    let samples = include_str!("../../testdata/stored_reasons.tsv");
    for phrase in samples.split(['\t', '\n']) {
        for (name, stored) in [
            ("aborted", format!("aborted by ann: {phrase}")),
            (
                "cancelled",
                format!("cancelled by ann: one\n\u{1b}[2J{phrase}"),
            ),
            (
                "rollback_requested",
                format!("rollback to web:1 by ann: {phrase}"),
            ),
            (
                "version_revoked",
                format!("web:1 was revoked by ann: {phrase}"),
            ),
            (
                "fleet_unchanged",
                format!("no instance of fleet `web` changed: aborted by ann: {phrase}"),
            ),
            (
                "hook_failed",
                format!("hook `migrate` exited with code 1: {phrase}"),
            ),
            ("other", format!("step 2 ({phrase}) failed: {phrase}")),
        ] {
            let reason = EndReason::from(stored.as_str());
            assert_eq!((reason.code_name(), reason.to_string()), (name, stored));
        }
    }
}

#[test]
fn a_sentence_that_quotes_itself_without_end_is_displayed() {
    let stored = "gave up after 5 attempts: ".repeat(50_000);
    assert_eq!(EndReason::from(stored.as_str()).to_string(), stored);
}

#[test]
fn the_reference_lists_every_code() {
    let page = include_str!("../../../../docs/reference/reasons.md");
    for name in ReasonCode::NAMES {
        assert!(page.contains(&format!("`{name}`")), "{name}");
    }
}

#[test]
fn the_end_of_a_command_quotes_a_stored_sentence_unchanged() {
    let stored = EndReason::from(ReasonCode::WorkerRestarted).into_released();
    assert_ne!(stored.to_string(), stored.stable_text());
    let end = crate::task::CommandEnd::Unknown(stored.clone());
    assert!(end.to_string().ends_with(&stored.stable_text()), "{end}");
}
