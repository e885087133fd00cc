//! Answers a sandbox's DNS queries, and remembers which name each address stands for.
//!
//! Exceptions from the policy and a company's proxy go by name, so no two names share an address.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, PoisonError};

use oast_daemon::task::{TaskHandle, TaskPolicy};
use tokio::net::UdpSocket;
use tokio::sync::Semaphore;

use super::EgressProxy;

/// Lookups of one sandbox at a time; further queries wait.
const LOOKUPS_MAX: usize = 16;
/// The names that a sandbox remembers; a further one displaces the one unused for longest.
const NAMES_MAX: usize = 16_384;
/// Maximum size of a DNS query.
const QUESTION_MAX: usize = 512;
const HEADER: usize = 12;
/// TTL of an answer, in seconds.
const ANSWER_TTL: u32 = 60;
/// The DNS query type for an IPv4 address.
const TYPE_A: [u8; 2] = [0, 1];
/// The response code for a name that does not exist.
const NO_SUCH_NAME: u8 = 3;

/// The names queried so far, with their addresses. The most recent is last.
#[derive(Debug, Default)]
pub(super) struct ResolvedNames(Mutex<Vec<(String, Ipv4Addr)>>);

impl ResolvedNames {
    /// A name's address: the first of the `real` ones that is free, or else one above `network`.
    pub(super) fn address(
        &self,
        name: &str,
        real: &[Ipv4Addr],
        network: Ipv4Addr,
    ) -> Option<Ipv4Addr> {
        let mut names = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(place) = names.iter().position(|(known, _)| known == name) {
            names[place..].rotate_left(1);
            return names.last().map(|(_, address)| *address);
        }
        let taken: BTreeSet<Ipv4Addr> = names.iter().map(|(_, address)| *address).collect();
        let invented = (u32::from(network) + 1..).map(Ipv4Addr::from);
        let mut candidates = real.iter().copied().chain(invented);
        let address = candidates.find(|address| !taken.contains(address))?;
        if names.len() == NAMES_MAX {
            names.remove(0);
        }
        names.push((name.to_owned(), address));
        Some(address)
    }

    pub(super) fn name_of(&self, address: IpAddr) -> Option<String> {
        let names = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        names
            .iter()
            .find(|(_, known)| *known == address)
            .map(|(name, _)| name.clone())
    }
}

impl EgressProxy {
    /// Answers queries with the address that `look_up` gives.
    pub(super) fn serve_dns<F>(
        &self,
        socket: UdpSocket,
        look_up: impl Fn(String) -> F + Send + 'static,
    ) -> TaskHandle
    where
        F: Future<Output = Option<Ipv4Addr>> + Send + 'static,
    {
        let (socket, tasks) = (Arc::new(socket), self.tasks.clone());
        let serving = async move {
            let (room, mut buffer) = (Arc::new(Semaphore::new(LOOKUPS_MAX)), [0; QUESTION_MAX]);
            while let Ok(permit) = room.clone().acquire_owned().await {
                let (len, from) = socket.recv_from(&mut buffer).await?;
                let Some((name, question)) = read_question(&buffer[..len]) else {
                    continue;
                };
                let (socket, lookup) = (socket.clone(), name.map(&look_up));
                tasks.spawn("egress lookup", TaskPolicy::CONNECTION, async move {
                    let answer = match lookup {
                        Some(lookup) => address_response(question, lookup.await),
                        None => empty_response(question),
                    };
                    // The resolver retries if the answer is lost.
                    let _ = socket.send_to(&answer, from).await;
                    drop(permit);
                });
            }
            Ok::<(), io::Error>(())
        };
        self.tasks
            .spawn("egress names", TaskPolicy::BACKGROUND, serving)
    }
}

/// Reads a query (RFC 1035). Returns the name if it asks for an IPv4 address, and the part that a
/// response repeats.
fn read_question(question: &[u8]) -> Option<(Option<String>, Vec<u8>)> {
    // Accept only a query, with exactly one question.
    if question.len() < HEADER || question[2] & 0x80 != 0 || question[4..6] != [0, 1] {
        return None;
    }
    let mut labels = Vec::new();
    let mut rest = &question[HEADER..];
    loop {
        let (length, after) = rest.split_first()?;
        let (label, after) = after.split_at_checked(usize::from(*length))?;
        rest = after;
        if label.is_empty() {
            break;
        }
        labels.push(std::str::from_utf8(label).ok()?.to_ascii_lowercase());
    }
    let (kind, _) = rest.split_at_checked(4)?;
    let end = question.len() - rest.len() + 4;
    let name = (kind[..2] == TYPE_A && !labels.is_empty()).then(|| labels.join("."));
    Some((name, question[..end].to_vec()))
}

fn empty_response(mut question: Vec<u8>) -> Vec<u8> {
    // Flags: response, recursion available.
    question[2] = 0x80 | question[2] & 0x79;
    question[3] = 0x80;
    question[6..HEADER].fill(0);
    question
}

fn address_response(question: Vec<u8>, address: Option<Ipv4Addr>) -> Vec<u8> {
    let (end, mut answer) = (question.len(), empty_response(question));
    let Some(address) = address else {
        answer[3] |= NO_SUCH_NAME;
        return answer;
    };
    answer[7] = 1;
    // The name is a pointer to the name in the question, whose type and class follow.
    answer.extend([0xc0, HEADER as u8]);
    answer.extend_from_within(end - 4..end);
    answer.extend(ANSWER_TTL.to_be_bytes());
    answer.extend([0, 4]);
    answer.extend(address.octets());
    answer
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proxy::machine::NETWORK;

    fn question(kind: u8) -> Vec<u8> {
        let mut question = vec![7, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        question.extend(b"\x03DEB\x06debian\x03org\x00");
        question.extend([0, kind, 0, 1]);
        question
    }

    #[test]
    fn names_map_to_stable_addresses_and_back() {
        let (names, real) = (ResolvedNames::default(), Ipv4Addr::new(192, 0, 2, 1));
        assert_eq!(
            names.address("deb.debian.org", &[real], NETWORK),
            Some(real)
        );
        let other = names.address("example.com", &[real], NETWORK).unwrap();
        assert_ne!(real, other);
        assert_eq!(names.address("deb.debian.org", &[], NETWORK), Some(real));
        assert_eq!(names.name_of(other.into()).as_deref(), Some("example.com"));
        assert_eq!(names.name_of(NETWORK.into()), None);
        assert_eq!(names.name_of(Ipv4Addr::new(10, 1, 1, 1).into()), None);
    }

    #[test]
    fn a_full_table_forgets_the_name_unused_for_longest() {
        let entry = |n: u32| (format!("{n}.example"), Ipv4Addr::from(n));
        let full = (0..u32::try_from(NAMES_MAX).unwrap()).map(entry).collect();
        let names = ResolvedNames(Mutex::new(full));
        names.address("0.example", &[], NETWORK).unwrap();
        let new = names.address("new.example", &[], NETWORK).unwrap();
        let name_of = |address: Ipv4Addr| names.name_of(address.into());
        assert_eq!(name_of(new).as_deref(), Some("new.example"));
        assert_eq!(name_of(0.into()).as_deref(), Some("0.example"));
        assert_eq!(name_of(1.into()), None);
    }

    #[test]
    fn dns_answers_only_ipv4_address_queries_with_a_record() {
        let (name, read) = read_question(&question(1)).unwrap();
        assert_eq!(name.as_deref(), Some("deb.debian.org"));
        let found = address_response(read.clone(), Some(NETWORK));
        assert_eq!(found[..8], [7, 7, 0x81, 0x80, 0, 1, 0, 1]);
        assert!(found.ends_with(&NETWORK.octets()));
        assert_eq!(
            address_response(read, None)[..8],
            [7, 7, 0x81, 0x83, 0, 1, 0, 0]
        );
        assert_eq!(read_question(&question(28)), Some((None, question(28))));
        assert_eq!(
            empty_response(question(28))[..8],
            [7, 7, 0x81, 0x80, 0, 1, 0, 0]
        );
    }

    #[test]
    fn a_truncated_query_or_a_response_gets_no_dns_reply() {
        for length in 0..question(1).len() {
            assert_eq!(read_question(&question(1)[..length]), None);
        }
        assert_eq!(read_question(&empty_response(question(1))), None);
    }
}
