//! Ends a run whose steps do not fit the image's operating system.

use oast_model::pipeline::SystemFinding;

use crate::runner::AttemptError;

/// Fails with all findings that are errors, and passes the others to `warn`.
///
/// # Errors
/// A key cannot work on the system.
pub fn require_system_support(
    findings: Vec<SystemFinding>,
    mut warn: impl FnMut(String),
) -> Result<(), AttemptError> {
    let mut details = Vec::new();
    for finding in findings {
        match finding.is_ignored {
            true => warn(format!("warning: {finding}")),
            false => details.push(finding.to_string()),
        }
    }
    match details.as_slice() {
        [] => Ok(()),
        [one] => Err(AttemptError::failed(one.clone())),
        all => Err(AttemptError::Failed {
            reason: format!("{} keys do not work on the image's system", all.len()),
            details,
        }),
    }
}
