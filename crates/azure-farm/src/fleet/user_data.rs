//! Adds the farm's line to an instance's user data, after the text of the fleet's owner.
//!
//! ```text
//! #cloud-config                        the owner's text or a join token, unchanged
//! packages: [jq]
//! # oast-instance: {"oastGuest":...}   the identity document, if the image has the guest daemon
//! ```
//!
//! A Windows instance gets `# oast-settings: ...` instead. The line is a comment for cloud-init and
//! shells. Without a line, user data is exactly the owner's text.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use oast_guest_protocol::USER_DATA_PREFIX;
use oast_model::azure::USER_DATA_MAX;
use oast_model::release::user_data::SETTINGS_LINE;
use oast_worker::fleets::provider::{ErrorKind, OperationTarget, ProviderError};
use serde_json::Value;

use super::ProviderResult;

/// Stands in for a missing text. cloud-init reports user data of an unknown kind as a fault.
const NO_TEXT: &str = "#cloud-config\n{}";

/// The farm's line for the machine that an operation creates.
pub(super) fn line_for(target: &OperationTarget) -> Option<String> {
    let kinds = [
        (USER_DATA_PREFIX, &target.identity),
        (SETTINGS_LINE, &target.settings),
    ];
    let mut lines = kinds.into_iter();
    lines.find_map(|(start, json)| Some(format!("{start}{}", json.as_ref()?)))
}

/// The user data of a VM, an instance or a set's model.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct UserData {
    own: Vec<u8>,
    line: Option<String>,
}

impl UserData {
    /// The owner's text alone.
    pub(super) fn of_text(text: Option<&str>) -> UserData {
        UserData {
            own: text.unwrap_or_default().into(),
            line: None,
        }
    }

    /// Reads the property `userData`, which may be absent.
    pub(super) fn read(property: &Value) -> UserData {
        let bytes = STANDARD.decode(property.as_str().unwrap_or_default());
        let bytes = bytes.unwrap_or_default();
        let text = std::str::from_utf8(&bytes).unwrap_or_default();
        let is_ours =
            |line: &str| line.starts_with(USER_DATA_PREFIX) || line.starts_with(SETTINGS_LINE);
        match text.trim_end().rsplit_once('\n') {
            Some((own, line)) if is_ours(line) => UserData {
                line: Some(line.to_owned()),
                ..UserData::of_text(Some(own).filter(|own| *own != NO_TEXT))
            },
            _ => UserData {
                own: bytes,
                line: None,
            },
        }
    }

    pub(super) fn line(&self) -> Option<&str> {
        self.line.as_deref()
    }

    /// The owner's text followed by `line`, in place of an earlier one.
    ///
    /// # Errors
    /// The result would be too long, or the owner's part is binary.
    pub(super) fn with_line(&self, line: Option<&str>, doing: &str) -> ProviderResult<Vec<u8>> {
        let Some(line) = line else {
            return Ok(self.own.clone());
        };
        let refuse = |reason: String| ProviderError {
            kind: ErrorKind::Permanent,
            doing: doing.to_owned(),
            reason,
        };
        let own = match std::str::from_utf8(&self.own) {
            Ok("") => NO_TEXT,
            Ok(own) => own,
            Err(_) => {
                let reason = "the set's user data is binary, so the farm cannot add its own line \
                              to it: store the data uncompressed, or as custom data";
                return Err(refuse(reason.to_owned()));
            }
        };
        let all = format!("{own}\n{line}\n");
        if all.len() > USER_DATA_MAX {
            return Err(refuse(format!(
                "its user data would be {} bytes, but Azure allows at most {USER_DATA_MAX}: \
                 shorten `azure.userData` or `settings`",
                all.len()
            )));
        }
        Ok(all.into_bytes())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_line_is_added_replaced_and_removed_without_a_trace() {
        let [first, second] = [USER_DATA_PREFIX, SETTINGS_LINE].map(|start| format!("{start}{{}}"));
        let stored = |bytes: Vec<u8>| UserData::read(&json!(STANDARD.encode(bytes)));
        for text in ["", "token", "#!/bin/sh\necho ü\n", "a\r\n\r\n", "# oast"] {
            let mut data = UserData::of_text(Some(text));
            for line in [&first, &second] {
                let bytes = data.with_line(Some(line), "test").unwrap();
                assert!(bytes.starts_with(text.as_bytes()));
                data = stored(bytes);
                assert_eq!(data.line(), Some(line.as_str()));
            }
            assert_eq!(data.with_line(None, "test").unwrap(), text.as_bytes());
        }
    }

    #[test]
    fn binary_or_long_user_data_is_kept_but_gets_no_line() {
        for own in [vec![0x1f, 0x8b, 0xff], vec![b'x'; USER_DATA_MAX]] {
            let data = UserData::read(&json!(STANDARD.encode(&own)));
            assert_eq!(data.with_line(None, "test").unwrap(), own);
            let refused = data.with_line(Some(USER_DATA_PREFIX), "test").unwrap_err();
            assert_eq!(refused.kind, ErrorKind::Permanent);
        }
    }
}
