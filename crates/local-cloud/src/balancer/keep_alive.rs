//! Tells an HTTP/1.1 client not to reuse its connection to a draining instance. Closing that
//! connection instead could cross the client's next request.
//!
//! Anything that is not plainly a request and the head of its response passes unchanged.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Follows the turns of one connection.
#[derive(Debug, Default)]
pub(super) struct HttpTurns(Mutex<Turn>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Turn {
    #[default]
    Unused,
    Request,
    Response,
    OtherProtocol,
}

impl HttpTurns {
    fn lock(&self) -> MutexGuard<'_, Turn> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes bytes from the client.
    pub fn on_client_bytes(&self, bytes: &[u8]) {
        let first_line = || {
            bytes
                .split(|byte| *byte == b'\n')
                .next()
                .unwrap_or_default()
        };
        let mut turn = self.lock();
        *turn = match *turn {
            Turn::Request | Turn::OtherProtocol => return,
            _ if bytes.starts_with(b"CONNECT ") => Turn::OtherProtocol,
            _ if first_line().ends_with(b" HTTP/1.1\r") => Turn::Request,
            Turn::Unused => Turn::OtherProtocol,
            Turn::Response => Turn::Response,
        };
    }

    /// Notes bytes from the instance, and returns what to send in their place.
    pub fn on_server_bytes(&self, bytes: &[u8], is_draining: bool) -> Option<Vec<u8>> {
        let mut turn = self.lock();
        let status = bytes.strip_prefix(b"HTTP/1.1 ");
        match (*turn, status) {
            (Turn::Unused, _) | (_, Some([b'1', b'0', b'1', ..])) => *turn = Turn::OtherProtocol,
            (Turn::Request, _) => {
                *turn = Turn::Response;
                if is_draining && matches!(status, Some([b'2'..=b'5', ..])) {
                    return with_connection_close(bytes);
                }
            }
            (Turn::Response | Turn::OtherProtocol, _) => {}
        }
        None
    }
}

/// `None` if the head is incomplete.
fn with_connection_close(response: &[u8]) -> Option<Vec<u8>> {
    let end = response.windows(4).position(|end| end == b"\r\n\r\n")?;
    let (head, rest) = response.split_at(end + 2);
    let is_kept = |line: &&[u8]| {
        let name = line.split(|byte| *byte == b':').next().unwrap_or_default();
        !name.eq_ignore_ascii_case(b"connection") && !name.eq_ignore_ascii_case(b"keep-alive")
    };
    let mut lines: Vec<&[u8]> = head
        .split_inclusive(|byte| *byte == b'\n')
        .filter(is_kept)
        .collect();
    lines.extend([b"Connection: close\r\n", rest]);
    Some(lines.concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    const GET: &str = "GET / HTTP/1.1\r\n\r\n";
    const OK: &str = "HTTP/1.1 200 OK\r\nconnection: keep-alive\r\nKeep-Alive: timeout=5\r\nA: b\r\n\r\nConnection: x\r\n";

    /// What replaces `OK` after these turns, of which the client has the first.
    fn replacement(before: &[&str], is_draining: bool) -> Option<Vec<u8>> {
        let turns = HttpTurns::default();
        for (number, text) in before.iter().enumerate() {
            match number % 2 {
                0 => turns.on_client_bytes(text.as_bytes()),
                _ => assert_eq!(turns.on_server_bytes(text.as_bytes(), false), None),
            }
        }
        turns.on_server_bytes(OK.as_bytes(), is_draining)
    }

    #[test]
    fn only_the_head_of_a_draining_instances_response_is_changed() {
        let closing = b"HTTP/1.1 200 OK\r\nA: b\r\nConnection: close\r\n\r\nConnection: x\r\n";
        assert_eq!(replacement(&[GET, OK, GET], true).unwrap(), closing);
        assert_eq!(replacement(&[GET], false), None);
        let others: [&[&str]; 6] = [
            &[],
            &[GET, OK],
            &[GET, OK, "the rest of an upload"],
            &[GET, "HTTP/1.1 101 Switching Protocols\r\n\r\n", GET],
            &["CONNECT a:80 HTTP/1.1\r\n\r\n", OK, GET],
            &["\x05\x01\x00", "\x05\x00", GET],
        ];
        for before in others {
            assert_eq!(replacement(before, true), None, "{before:?}");
        }
    }
}
