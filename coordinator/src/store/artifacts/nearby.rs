//! The directory of workers' shared caches: which worker of a region has which chunk.
//!
//! It lives in memory and holds only hints. A wrong or missing entry makes a worker fetch from a
//! member. Each chunk has one holder, the last worker that announced it or the first that wanted it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use oast_artifacts::{CacheSecret, unpack_digests};
use oast_model::digest::Digest;
use oast_model::names::{self, TeamName};
use oast_proto::worker::v1 as wire;
use tonic::Status;

use crate::status;

/// A worker is forgotten after this long without a call. Workers call every 30 seconds.
const SILENCE_MAX: Duration = Duration::from_secs(90);
/// Chunks known of one group, in about 20 MiB. A full list starts again, without evicted chunks.
const CHUNKS_MAX: usize = 400_000;
/// Maximum chunks that one call wants, and that it announces.
const CALL_CHUNKS_MAX: usize = 4096;

/// Workers that serve each other. A reserved worker is less trusted than others, and could make
/// them wait, so it shares only with workers of the same teams.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CacheGroup {
    pub region: String,
    pub teams: BTreeSet<TeamName>,
}

/// A worker's validated call.
#[derive(Debug)]
pub(super) struct CacheCall {
    pub group: CacheGroup,
    pub address: SocketAddr,
    pub secret: CacheSecret,
    pub wanted: Vec<Digest>,
    pub held: Vec<Digest>,
    pub ends_list: bool,
}

impl CacheCall {
    /// `from` is the address that the call came from.
    pub(super) fn read(
        request: wire::LocateChunksRequest,
        from: Option<IpAddr>,
        teams: BTreeSet<TeamName>,
    ) -> Result<CacheCall, Status> {
        let region = request.region;
        if !region.is_empty() {
            names::check(&region)
                .map_err(|why| status::invalid_field("region", why.to_string()))?;
        }
        let address = request.address.parse::<SocketAddr>();
        let mut address =
            address.map_err(|_| status::invalid_field("address", "the address must be IP:PORT"))?;
        if let Some(from) = from.filter(|_| address.ip().is_unspecified()) {
            address.set_ip(from.to_canonical());
        }
        // Other workers connect to it, so it must not be their cloud's metadata service.
        let is_link_local = match address.ip().to_canonical() {
            IpAddr::V4(ip) => ip.is_link_local(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };
        if is_link_local {
            return Err(status::invalid_field(
                "address",
                "the address must not be link-local",
            ));
        }
        let chunks = |field: &'static str, bytes: &[u8]| {
            let chunks = unpack_digests(bytes).filter(|chunks| chunks.len() <= CALL_CHUNKS_MAX);
            let rule = || format!("expected at most {CALL_CHUNKS_MAX} digests of 32 bytes each");
            chunks.ok_or_else(|| status::invalid_field(field, rule()))
        };
        let secret = CacheSecret::from_bytes(&request.secret);
        Ok(CacheCall {
            group: CacheGroup { region, teams },
            address,
            secret: secret.ok_or_else(|| {
                status::invalid_field("secret", "the value must be 32 bytes long")
            })?,
            wanted: chunks("wanted", &request.wanted)?,
            held: chunks("held", &request.held)?,
            ends_list: request.ends_list,
        })
    }
}

#[derive(Debug, Default)]
pub(super) struct CacheDirectory {
    holders: BTreeMap<HolderId, CacheHolder>,
    /// Entries of forgotten holders stay until they are replaced.
    chunks: BTreeMap<CacheGroup, HashMap<Digest, HolderId>>,
    last_id: HolderId,
}

type HolderId = u32;

#[derive(Debug)]
struct CacheHolder {
    worker: String,
    group: CacheGroup,
    address: SocketAddr,
    secret: CacheSecret,
    heard_at: Duration,
    wants_list: bool,
}

impl CacheDirectory {
    /// Records a call, and grants the wanted chunks that others hold. The caller has checked that
    /// the worker may read them. `now` is monotonic.
    pub(super) fn locate(
        &mut self,
        worker: &str,
        call: &CacheCall,
        now: Duration,
    ) -> wire::LocateChunksResponse {
        self.forget(|holder| {
            let is_changed = holder.group != call.group
                || holder.address != call.address
                || holder.secret != call.secret;
            now > holder.heard_at + SILENCE_MAX || (holder.worker == worker && is_changed)
        });
        let chunk_count = self.chunks.get(&call.group).map_or(0, HashMap::len);
        if chunk_count >= CHUNKS_MAX {
            self.forget(|holder| holder.group == call.group);
        }
        let (own, wants_list) = self.hear(worker, call, now);
        let chunks = self.chunks.entry(call.group.clone()).or_default();
        chunks.extend(call.held.iter().map(|chunk| (*chunk, own)));
        let mut granted = Vec::new();
        for chunk in &call.wanted {
            let other = chunks.get(chunk).filter(|id| **id != own);
            let Some(holder) = other.and_then(|id| self.holders.get(id)) else {
                chunks.insert(*chunk, own);
                continue;
            };
            granted.push(wire::NearbyChunk {
                chunk: Bytes::copy_from_slice(chunk.as_bytes()),
                address: holder.address.to_string(),
                ticket: holder.secret.ticket(*chunk),
                key: holder.secret.key(*chunk).to_bytes(),
            });
        }
        wire::LocateChunksResponse {
            chunks: granted,
            wants_list,
        }
    }

    /// Returns the worker's id, and whether it must announce its cache.
    fn hear(&mut self, worker: &str, call: &CacheCall, now: Duration) -> (HolderId, bool) {
        let mut holders = self.holders.iter_mut();
        if let Some((id, holder)) = holders.find(|(_, holder)| holder.worker == worker) {
            holder.heard_at = now;
            holder.wants_list &= !call.ends_list;
            return (*id, holder.wants_list);
        }
        self.last_id = self.last_id.wrapping_add(1);
        let holder = CacheHolder {
            worker: worker.to_owned(),
            group: call.group.clone(),
            address: call.address,
            secret: call.secret.clone(),
            heard_at: now,
            wants_list: true,
        };
        self.holders.insert(self.last_id, holder);
        (self.last_id, true)
    }

    /// Drops holders, and asks the rest of their groups for the copies that they have too.
    fn forget(&mut self, is_gone: impl Fn(&CacheHolder) -> bool) {
        let removed_holders = self.holders.extract_if(.., |_, holder| is_gone(holder));
        let groups: BTreeSet<CacheGroup> =
            removed_holders.map(|(_, holder)| holder.group).collect();
        for group in groups {
            let mut is_empty = true;
            for holder in self.holders.values_mut() {
                if holder.group == group {
                    holder.wants_list = true;
                    is_empty = false;
                }
            }
            if is_empty {
                self.chunks.remove(&group);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Duration = Duration::ZERO;

    fn digests(names: &str) -> Vec<Digest> {
        names.bytes().map(|name| Digest::of(&[name])).collect()
    }

    fn call(port: u8, wanted: &str, held: &str) -> CacheCall {
        CacheCall {
            group: CacheGroup {
                region: "far".to_owned(),
                teams: BTreeSet::new(),
            },
            address: SocketAddr::from(([127, 0, 0, 1], port.into())),
            secret: CacheSecret::from_bytes(&[port; 32]).unwrap(),
            wanted: digests(wanted),
            held: digests(held),
            ends_list: false,
        }
    }

    /// The ports of the holders that a call is sent to.
    fn ports(directory: &mut CacheDirectory, call: &CacheCall, now: Duration) -> Vec<u16> {
        let answer = directory.locate(&call.address.to_string(), call, now);
        let port = |chunk: &wire::NearbyChunk| chunk.address.parse::<SocketAddr>().unwrap().port();
        answer.chunks.iter().map(port).collect()
    }

    #[test]
    fn the_first_worker_to_want_a_chunk_fetches_it_for_its_group() {
        let directory = &mut CacheDirectory::default();
        assert!(ports(directory, &call(1, "ab", "c"), START).is_empty());
        assert_eq!(ports(directory, &call(2, "acd", ""), START), [1, 1]);
        assert_eq!(ports(directory, &call(1, "ad", ""), START), [2]);
        let mut elsewhere = call(3, "abcd", "");
        elsewhere.group.region = "near".to_owned();
        let mut reserved = call(4, "abcd", "");
        reserved.group.teams.insert("shop".parse().unwrap());
        for stranger in [elsewhere, reserved] {
            assert!(ports(directory, &stranger, START).is_empty());
        }
    }

    #[test]
    fn the_others_announce_their_copies_when_a_holder_falls_silent() {
        let directory = &mut CacheDirectory::default();
        let listed = |port| CacheCall {
            ends_list: true,
            ..call(port, "", "a")
        };
        assert!(directory.locate("two", &call(2, "", ""), START).wants_list);
        assert!(!directory.locate("two", &listed(2), SILENCE_MAX).wants_list);
        directory.locate("one", &listed(1), START);
        let later = SILENCE_MAX * 3 / 2;
        assert!(directory.locate("two", &call(2, "", ""), later).wants_list);
        directory.locate("two", &listed(2), later);
        assert_eq!(ports(directory, &call(3, "a", ""), later), [2]);
    }

    #[test]
    fn an_unspecified_address_is_the_callers_and_malformed_calls_are_refused() {
        let read = |address: &str, secret: usize, wanted: usize| {
            let request = wire::LocateChunksRequest {
                address: address.to_owned(),
                secret: vec![1; secret].into(),
                wanted: vec![1; wanted].into(),
                ..wire::LocateChunksRequest::default()
            };
            let from = Some(IpAddr::from([127, 0, 0, 9]));
            let call = CacheCall::read(request, from, BTreeSet::new());
            call.ok().map(|call| call.address.to_string())
        };
        assert_eq!(read("0.0.0.0:5", 32, 32).unwrap(), "127.0.0.9:5");
        assert_eq!(read("127.0.0.2:5", 32, 0).unwrap(), "127.0.0.2:5");
        assert_eq!(read("[fe80::1]:5", 32, 0), None);
        assert_eq!(read("127.0.0.2:5", 31, 0), None);
        assert_eq!(read("127.0.0.2:5", 32, 33), None);
        assert_eq!(read("127.0.0.2:5", 32, 32 * (CALL_CHUNKS_MAX + 1)), None);
    }
}
