//! Azure calls for long tasks, with errors that name the failed action.

use std::time::Duration;

use oast_azure::{ArmCall, AzureClient, AzureError, ErrorClass};
use oast_worker::runner::AttemptError;
use serde_json::Value;

use crate::refusal::{attempt_error, operation_attempt_error};

/// Timeout for one call, including retries.
const CALL: Duration = Duration::from_secs(120);

/// Calls Azure on behalf of a task.
#[derive(Clone, Debug)]
pub(crate) struct TaskClient(pub(crate) AzureClient);

impl TaskClient {
    /// Reads a resource. None if it does not exist.
    pub(crate) async fn get_optional(
        &self,
        doing: &str,
        call: Result<ArmCall, AzureError>,
    ) -> Result<Option<Value>, AttemptError> {
        let call = call.map_err(|problem| attempt_error(doing, &problem))?;
        match self.0.read(&call, CALL).await {
            Ok(body) => Ok(Some(body)),
            Err(problem) if problem.class == ErrorClass::NotFound => Ok(None),
            Err(problem) => Err(attempt_error(doing, &problem)),
        }
    }

    /// Makes a call, and leaves its operation running.
    pub(crate) async fn start(
        &self,
        doing: &str,
        call: Result<ArmCall, AzureError>,
    ) -> Result<(), AttemptError> {
        let call = call.map_err(|problem| attempt_error(doing, &problem))?;
        let begin_result = self.0.begin(&call, CALL).await;
        begin_result
            .map(drop)
            .map_err(|problem| attempt_error(doing, &problem))
    }

    /// [`Self::run_to_completion`] for an operation that a rollout waits for, and that has a usual
    /// duration.
    pub(crate) async fn run_expecting(
        &self,
        doing: &str,
        call: Result<ArmCall, AzureError>,
        usual: Duration,
        within: Duration,
    ) -> Result<Option<Value>, AttemptError> {
        let call = call.map_err(|problem| attempt_error(doing, &problem))?;
        let result = self.0.run_expecting(&call, Some(usual), within).await;
        result.map_err(|error| operation_attempt_error(doing, &error))
    }

    /// Makes a call and waits for its operation to complete.
    pub(crate) async fn run_to_completion(
        &self,
        doing: &str,
        call: Result<ArmCall, AzureError>,
        within: Duration,
    ) -> Result<Option<Value>, AttemptError> {
        let call = call.map_err(|problem| attempt_error(doing, &problem))?;
        let result = self.0.run(&call, within).await;
        result.map_err(|error| operation_attempt_error(doing, &error))
    }
}
