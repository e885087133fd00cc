//! Tests that need both the client and a server.

mod member_files;
mod saved_files;

use oast_client::command::errors::{all_error_codes, find_error_code};
use oast_client::fail::hint_for;
use tonic::Status;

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
    for message in [
        "shop:2 was rolled back on fleet `stg` and is barred there".to_owned(),
        oast_ledger::state::RetryProblem::Published { run }.to_string(),
    ] {
        let hint = hint_for(&Status::failed_precondition(&message), Some("FORBIDDEN"));
        assert!(hint.unwrap().contains("oast rollout retry"), "{message}");
    }
}
