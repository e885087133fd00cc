//! Connects the farm's store to Azure's client, which neither the coordinator nor the local cloud
//! depends on.

use anyhow::Context as _;
use oast_coordinator::store_place::{AccountOpenError, AccountOpener};
use oast_daemon::telemetry;

/// Opens storage accounts with the table `store_azure`.
pub fn account_opener(table: &serde_json::Value) -> AccountOpener {
    let table = table.clone();
    AccountOpener::new(move |url, metrics| {
        let opened = oast_azure_farm::account::open_store_backend(url, &table, metrics);
        opened.map_err(|err| AccountOpenError(telemetry::error_chain(&err).to_string()))
    })
}

/// Checks `store` and `store_azure` at the start, and not only when a migration needs them.
pub fn check_account_settings(url: Option<&str>, table: &serde_json::Value) -> anyhow::Result<()> {
    oast_azure_farm::account::check_settings(url, table)
        .map_err(|err| AccountOpenError(telemetry::error_chain(&err).to_string()))
        .context("cannot use the configured `store` and `store_azure`")
}
