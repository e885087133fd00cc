//! Each host's way to authenticate a delivery. All comparisons take constant time.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use constant_time_eq::constant_time_eq;
use oast_daemon::secret::Secret;
use oast_http::HeaderMap;
use ring::hmac::{Context, HMAC_SHA256, Key, Tag};

use super::{header_text, json_payload};
use crate::product::HostApi;
use crate::text::to_hex;

/// The prefix of a GitLab signing token.
const SIGNING_TOKEN: &[u8] = b"whsec_";

fn hmac_sha256(key: &[u8], parts: &[&[u8]]) -> Tag {
    let mut context = Context::with_key(&Key::new(HMAC_SHA256, key));
    for part in parts {
        context.update(part);
    }
    context.sign()
}

/// The secret of a GitHub App's webhook. It follows from the private key, because the App has one
/// webhook for all repositories and teams that use it.
pub fn app_webhook_secret(private_key: &[u8]) -> Secret<String> {
    let tag = hmac_sha256(private_key.trim_ascii(), &[b"oast webhook secret"]);
    Secret::new(to_hex(tag.as_ref()))
}

/// Checks that the sender of a delivery knows the secret. A final line break in the secret, as a
/// pipe leaves it, does not count.
///
/// # Errors
/// Why the delivery is refused. The text is for the log, not for the sender.
pub fn verify_webhook(
    api: HostApi,
    headers: &HeaderMap,
    body: &[u8],
    mut secret: &[u8],
) -> Result<(), String> {
    while let [rest @ .., b'\n' | b'\r'] = secret {
        secret = rest;
    }
    if secret.is_empty() {
        return Err("the repository's `webhookSecret` is empty".to_owned());
    }
    let name = match api {
        HostApi::Gitea if headers.contains_key("x-gitea-signature") => "x-gitea-signature",
        HostApi::Github | HostApi::Gitea => "x-hub-signature-256",
        HostApi::Bitbucket => "x-hub-signature",
        HostApi::Gitlab
            if secret.starts_with(SIGNING_TOKEN) && headers.contains_key("webhook-signature") =>
        {
            "webhook-signature"
        }
        HostApi::Gitlab => "x-gitlab-token",
        HostApi::AzureDevops => "authorization",
    };
    let Some(proof) = headers.get(name).filter(|value| !value.is_empty()) else {
        return Err(format!(
            "the header {name} is missing: set the webhook's secret on {}",
            api.title()
        ));
    };
    let (bytes, proof) = (proof.as_bytes(), proof.to_str().unwrap_or_default());
    let is_valid = match name {
        "authorization" => basic_auth_password(proof).is_some_and(|given| given.matches(secret)),
        "x-gitlab-token" => constant_time_eq(bytes, secret),
        "webhook-signature" => has_gitlab_signature(headers, body, secret, proof),
        _ => {
            let digits = match name {
                "x-gitea-signature" => proof,
                _ => proof.strip_prefix("sha256=").unwrap_or_default(),
            };
            let digits = digits.to_ascii_lowercase();
            let signs = |signed: &[u8]| {
                constant_time_eq(
                    to_hex(hmac_sha256(secret, &[signed]).as_ref()).as_bytes(),
                    digits.as_bytes(),
                )
            };
            // Gitea signs the JSON even if it sends a form.
            signs(body)
                || (api == HostApi::Gitea
                    && json_payload(headers, body).is_ok_and(|json| signs(&json)))
        }
    };
    match is_valid {
        true => Ok(()),
        false => Err(format!(
            "the header {name} does not match the repository's `webhookSecret`: set the same secret in the webhook on {}",
            api.title()
        )),
    }
}

/// The password of basic authentication. The user name does not matter.
fn basic_auth_password(authorization: &str) -> Option<Secret<Vec<u8>>> {
    let (scheme, encoded) = authorization.split_once(' ')?;
    let pair = Secret::new(BASE64.decode(encoded.trim()).ok()?);
    let colon = pair.expose().iter().position(|byte| *byte == b':')?;
    let password = Secret::new(pair.expose()[colon + 1..].to_vec());
    scheme.eq_ignore_ascii_case("basic").then_some(password)
}

/// The timestamp's age is not checked, because a repeated delivery changes nothing.
fn has_gitlab_signature(headers: &HeaderMap, body: &[u8], secret: &[u8], proof: &str) -> bool {
    let key = BASE64.decode(&secret[SIGNING_TOKEN.len()..]).ok();
    let (Some(key), Some(id), Some(time)) = (
        key.filter(|key| !key.is_empty()).map(Secret::new),
        header_text(headers, "webhook-id"),
        header_text(headers, "webhook-timestamp"),
    ) else {
        return false;
    };
    let start = format!("{id}.{time}.");
    let tag = hmac_sha256(key.expose(), &[start.as_bytes(), body]);
    let expected = format!("v1,{}", BASE64.encode(tag));
    let mut signatures = proof.split(' ');
    signatures.any(|signature| constant_time_eq(signature.as_bytes(), expected.as_bytes()))
}
