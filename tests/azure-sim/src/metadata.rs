//! What the metadata service tells a VM about itself: its user data and its attested document.
//!
//! The real service knows the caller by its network. Here a header names it.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use crate::resources;
use crate::time::Moment;
use crate::wire::http::{Content, Reply, Request, Target};
use crate::world::World;

/// The header with the ID of the VM or scale set instance that sends a request.
pub const CALLER: &str = "x-sim-resource";
/// The header with the time for documents, in milliseconds since 1970, for callers whose clock is
/// not the virtual one.
pub const WALL_CLOCK: &str = "x-sim-time";

const USER_DATA: &str = "/metadata/instance/compute/userData";
const DOCUMENT: &str = "/metadata/attested/document";

/// The documented length of a nonce.
const NONCE_DIGITS: usize = 10;
/// The lifetime of published documents.
const DOCUMENT_MS: u64 = 6 * 3600 * 1000;

pub(crate) fn serves(path: &str) -> bool {
    path == USER_DATA || path == DOCUMENT
}

pub(crate) fn answer(world: &World, request: &Request) -> Reply {
    let refuse = |why: &str| Reply::json(400, json!({"error": format!("Bad request. {why}")}));
    let marked = request.header("metadata");
    if !marked.is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        return refuse("Required metadata header not specified");
    }
    if request.parameter("api-version").is_none() {
        return refuse("api-version was not specified in the request");
    }
    let caller = request.header(CALLER).and_then(|id| world.store.by_id(id));
    let Some(machine) = caller.and_then(|caller| resources::running_machine(world, caller)) else {
        return Reply::json(410, json!({"error": "Gone"}));
    };
    if request.path == USER_DATA {
        if request.parameter("format") != Some("text") {
            return refuse("Query parameter 'format' must be text for a leaf node");
        }
        let data = world.guests.user_data_of(&machine.id).unwrap_or_default();
        return Reply {
            content: Content::Text("text/plain; charset=utf-8", STANDARD.encode(data)),
            ..Reply::empty(200)
        };
    }
    let Some(authority) = &world.authority else {
        return Reply::json(500, json!({"error": "POST /__sim/attestation first"}));
    };
    let wall = request.header(WALL_CLOCK).and_then(|ms| ms.parse().ok());
    let now = wall.map_or(world.now, Moment);
    let stamp = now.seconds().to_string();
    let nonce = request.parameter("nonce").unwrap_or(&stamp);
    if nonce.len() != NONCE_DIGITS || !nonce.bytes().all(|byte| byte.is_ascii_digit()) {
        return refuse("The nonce must have ten digits");
    }
    let document = json!({
        "licenseType": "",
        "nonce": nonce,
        "plan": {"name": "", "product": "", "publisher": ""},
        "sku": "",
        "subscriptionId": Target::parse(&machine.id).map(|target| target.subscription),
        "timeStamp": {"createdOn": now.american(), "expiresOn": now.after(DOCUMENT_MS).american()},
        "vmId": machine.vm_id,
    });
    let signature = authority.sign(document.to_string().as_bytes());
    Reply::json(200, json!({"encoding": "pkcs7", "signature": signature}))
}
