//! Whom the instance trusts, and how it proves who it is.

use std::fs;
use std::io::{self, Read};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Mutex;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use oast_guest_protocol::{InstanceIdentity, InstanceProof, SessionBinding, layout};
use serde::Deserialize;

use crate::system::http;
use crate::system::machine::GuestMachine;
use crate::system::sys::{self, error_context, lock_ignoring_poison};

/// The chassis asset tag of every Azure VM.
const AZURE_ASSET_TAG: &str = "7783-7084-3265-9085-8269-3286-77";
const AZURE_METADATA: Ipv4Addr = Ipv4Addr::new(169, 254, 169, 254);
const USER_DATA: &str = "/metadata/instance/compute/userData?api-version=2021-01-01&format=text";
const ATTESTED_DOCUMENT: &str = "/metadata/attested/document?api-version=2020-09-01&nonce=";
/// User data has at most 64 KB, and a document a few.
const MAX_RESPONSE: u64 = 256 << 10;
/// Connections that arrive before the identity exists cause at most one request in this time.
const RETRY_MS: u64 = 1000;
/// The metadata service allows five requests per second, and the application needs some too.
const DOCUMENT_INTERVAL_MS: u64 = 300;

/// Where the identity comes from.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum IdentitySource {
    /// The local cloud's files.
    Files,
    /// Azure's metadata service.
    Metadata(SocketAddr),
    /// A boot test, or a machine outside any fleet.
    Absent,
}

impl IdentitySource {
    /// `simulated` is the value of `OAST_GUEST_METADATA`.
    pub(crate) fn of(machine: &GuestMachine, simulated: Option<String>) -> io::Result<Self> {
        if machine.provided(layout::IDENTITY_FILE).exists() {
            return Ok(Self::Files);
        }
        let file = fs::read_to_string(machine.provided(layout::METADATA_FILE));
        if let Some(address) = simulated.or_else(|| file.ok()) {
            return match address.trim().parse::<SocketAddr>() {
                Ok(address) if address.ip().is_loopback() => Ok(Self::Metadata(address)),
                _ => Err(io::Error::other(
                    "a simulated metadata service must use a loopback address, such as \
                     127.0.0.1:8169",
                )),
            };
        }
        // A sandbox on an Azure VM sees its host's DMI. systemd marks containers with this file.
        let is_container = machine.path("/run/systemd/container").exists();
        let tag = machine.read("/sys/class/dmi/id/chassis_asset_tag");
        if !is_container && tag.is_some_and(|tag| tag.trim() == AZURE_ASSET_TAG) {
            return Ok(Self::Metadata((AZURE_METADATA, 80).into()));
        }
        Ok(Self::Absent)
    }
}

/// The instance's credentials. They are read when a worker connects, so that an idle daemon sends
/// no request.
pub(crate) struct GuestCredentials {
    machine: GuestMachine,
    source: IdentitySource,
    /// The latest attempt and its time. A success is final.
    identity: Mutex<Option<(Result<InstanceIdentity, String>, u64)>>,
    next_document_ms: Mutex<u64>,
}

impl GuestCredentials {
    pub(crate) fn new(machine: GuestMachine, source: IdentitySource) -> Self {
        Self {
            machine,
            source,
            identity: Mutex::new(None),
            next_document_ms: Mutex::new(0),
        }
    }

    pub(crate) fn identity(&self) -> Result<InstanceIdentity, String> {
        let mut latest = lock_ignoring_poison(&self.identity);
        match &*latest {
            Some((result, at)) if result.is_ok() || sys::now_ms() < at + RETRY_MS => result.clone(),
            _ => {
                let result = self.read_identity().map_err(|error| error.to_string());
                *latest = Some((result.clone(), sys::now_ms()));
                result
            }
        }
    }

    fn read_identity(&self) -> io::Result<InstanceIdentity> {
        match self.source {
            IdentitySource::Files => fs::read(self.machine.provided(layout::IDENTITY_FILE))
                .and_then(|json| Ok(InstanceIdentity::from_json(&json)?))
                .map_err(error_context("read the instance's identity")),
            IdentitySource::Metadata(address) => {
                let text = fetch_metadata(address, USER_DATA)
                    .map_err(error_context("read the user data"))?;
                let data = STANDARD.decode(text.trim_ascii()).unwrap_or_default();
                InstanceIdentity::from_user_data(&data).ok_or_else(|| {
                    io::Error::other("the instance's user data does not contain an identity")
                })
            }
            IdentitySource::Absent => Err(io::Error::other("the instance has no identity")),
        }
    }

    pub(crate) fn prove(&self, binding: &SessionBinding) -> io::Result<InstanceProof> {
        let IdentitySource::Metadata(address) = self.source else {
            let secret = fs::read(self.machine.provided(layout::SECRET_FILE));
            return Ok(
                binding.local_proof(&secret.map_err(error_context("read the instance's secret"))?)
            );
        };
        #[derive(Deserialize)]
        struct AttestedDocument {
            signature: String,
        }
        let mut next = lock_ignoring_poison(&self.next_document_ms);
        sys::sleep_ms(next.saturating_sub(sys::now_ms()));
        *next = sys::now_ms() + DOCUMENT_INTERVAL_MS;
        drop(next);
        let path = format!("{ATTESTED_DOCUMENT}{}", binding.azure_nonce());
        let document =
            fetch_metadata(address, &path).and_then(|json| Ok(serde_json::from_slice(&json)?));
        let AttestedDocument { signature } =
            document.map_err(error_context("get the attested document"))?;
        Ok(InstanceProof::Azure { signature })
    }
}

fn fetch_metadata(address: SocketAddr, path: &str) -> io::Result<Vec<u8>> {
    let host = address.to_string();
    let host = host.strip_suffix(":80").unwrap_or(&host);
    let response = http::get(address, path, &[("Host", host), ("Metadata", "true")], 5000)?;
    let mut body = Vec::new();
    response.take(MAX_RESPONSE).read_to_end(&mut body)?;
    Ok(body)
}
