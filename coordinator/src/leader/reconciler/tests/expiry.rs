//! The ledger learns of a gallery from the workers that connect.

use super::*;

#[test]
fn the_first_azure_worker_is_recorded_once_the_cluster_version_allows_it() {
    let mut farm = Farm::new();
    let session = farm.connect();
    let records = |farm: &mut Farm, provider: &str| {
        let connected = farm.reconciler.term_state.session_mut(session);
        connected.expect("connected").session.providers = [provider.to_owned()].into();
        let actions = farm.turn();
        farm.settle(actions).contains(&Command::RecordGallery)
    };
    assert!(!records(&mut farm, "azure"));
    for to in 1..=oast_ledger::state::VERSION {
        farm.apply(Command::RaiseVersion { to });
    }
    assert!(!records(&mut farm, "local"));
    assert!(records(&mut farm, "azure"));
    assert!(!records(&mut farm, "azure"));
}
