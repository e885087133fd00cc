//! The way from a browser back to the `oast login` that opened it (RFC 8252).
//!
//! ```text
//! CLI --opens--> provider --code--> the farm's callback --code--> the CLI's loopback port
//! CLI --code and verifier--> any member --> provider
//! ```
//!
//! The provider knows only the farm's callback, which the pages use too. The OAuth `state` carries
//! the CLI's port, so members store nothing. See docs/design/access.md#sign-in.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use form_urlencoded::Serializer;
use oast_daemon::random;
use ring::digest;

/// The path of the farm's redirect URI.
pub const CALLBACK_PATH: &str = "/sign-in/callback";
/// The path that the browser requests from the CLI.
pub const LOOPBACK_PATH: &str = "/signed-in";
/// Lower ports belong to the system's services, which no link should make a browser call.
pub const PORT_MIN: u16 = 1024;
/// Marks a CLI's `state`. The pages' states have no dot.
const STATE_PREFIX: &str = "cli.";
/// The length of 32 bytes in unpadded base64url.
const VALUE_LENGTH: usize = 43;

/// An unguessable state, nonce or PKCE verifier.
pub fn random_value() -> String {
    URL_SAFE_NO_PAD.encode(random::bytes::<32>())
}

/// The S256 challenge of a PKCE verifier.
pub fn challenge_of(verifier: &str) -> String {
    URL_SAFE_NO_PAD.encode(digest::digest(&digest::SHA256, verifier.as_bytes()))
}

/// Whether a text has the form of [`random_value`] and of a challenge.
pub fn is_value(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    text.len() == VALUE_LENGTH && text.bytes().all(is_allowed)
}

/// Where a CLI waits for the browser.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoopbackTarget {
    port: u16,
    state: String,
}

impl LoopbackTarget {
    /// `None` if the port is out of range or the state is malformed.
    pub fn new(port: u32, state: &str) -> Option<LoopbackTarget> {
        let port = u16::try_from(port).ok().filter(|port| *port >= PORT_MIN)?;
        let state = is_value(state).then(|| state.to_owned())?;
        Some(LoopbackTarget { port, state })
    }

    /// The target in a callback's `state`, unless the sign-in began on the pages.
    pub fn of_oauth_state(text: &str) -> Option<LoopbackTarget> {
        let (port, state) = text.strip_prefix(STATE_PREFIX)?.split_once('.')?;
        LoopbackTarget::new(port.parse().ok()?, state)
    }

    pub fn oauth_state(&self) -> String {
        format!("{STATE_PREFIX}{}.{}", self.port, self.state)
    }

    /// The URL that hands the provider's code, or else its error, to the CLI.
    pub fn url(&self, code: &str, error: &str) -> String {
        let (name, value) = match code {
            "" => ("error", error),
            code => ("code", code),
        };
        let query = Serializer::new(String::new())
            .append_pair("state", &self.state)
            .append_pair(name, value)
            .finish();
        format!("http://127.0.0.1:{}{LOOPBACK_PATH}?{query}", self.port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_challenge_is_that_of_rfc_7636() {
        let challenge = challenge_of("dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk");
        assert_eq!(challenge, "E9Melhoa2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM");
    }

    #[test]
    fn a_state_leads_only_to_an_unprivileged_loopback_port() {
        let state = random_value();
        let target = LoopbackTarget::new(4000, &state).expect("a target");
        let returned = LoopbackTarget::of_oauth_state(&target.oauth_state()).expect("the same");
        assert_eq!(
            returned.url("a&b", ""),
            format!("http://127.0.0.1:4000/signed-in?state={state}&code=a%26b")
        );
        assert!(returned.url("", "no way").ends_with("&error=no+way"));
        for wrong in [
            state.clone(),
            format!("cli.80.{state}"),
            format!("cli.70000.{state}"),
            format!("cli.4000@example.com.{state}"),
            format!("cli.4000.{}/", &state[1..]),
        ] {
            assert_eq!(LoopbackTarget::of_oauth_state(&wrong), None, "{wrong}");
        }
    }
}
