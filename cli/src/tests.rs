//! Tests that need both the client and a server.

mod member_files;
mod older_glibc;
mod saved_files;

use oast_client::command::errors::{all_error_codes, find_error_code};
use oast_client::fail::hint_for;
use oast_coordinator::status::{coded_refusal, from_rejection};
use oast_ledger::state::CommandRejection;
use oast_model::reason::ReasonCode;

#[test]
fn every_reason_of_the_farm_is_explained() {
    let all = all_error_codes();
    for (reason, _) in oast_coordinator::status::REASONS {
        let one = find_error_code(&all, reason).expect(reason);
        assert!(!one.meaning.is_empty(), "{reason}");
    }
}

#[test]
fn refusals_after_a_failed_rollout_name_the_command_that_repeats_it() {
    let run = "r-160".parse().unwrap();
    let stored = "shop:2 was rolled back on fleet `stg` and is barred there";
    for status in [
        from_rejection(&CommandRejection::Forbidden(stored.to_owned())),
        coded_refusal("WRONG_STATE", &ReasonCode::AlreadyPublished { run }.into()),
    ] {
        let hint = hint_for(&status, None);
        assert!(hint.unwrap().contains("oast rollout retry"), "{status}");
    }
}
