//! A small HTTP client. Its functions use one connection for each request.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result};

/// How long connecting, and each piece of an answer, may take.
const PATIENCE: Duration = Duration::from_secs(10);

/// What was answered.
#[derive(Clone, Debug)]
pub struct Answer {
    pub status: u16,
    /// The status line and the headers.
    pub head: String,
    pub body: String,
}

/// Asks for a page.
///
/// # Errors
/// There was no answer.
pub fn get(address: &str, path: &str) -> Result<Answer> {
    request(address, "GET", path, &[], b"")
}

/// Sends a body.
///
/// # Errors
/// There was no answer.
pub fn post(address: &str, path: &str, headers: &[(&str, &str)], body: &[u8]) -> Result<Answer> {
    request(address, "POST", path, headers, body)
}

/// Signs in to a member's pages, and asks for one.
///
/// # Errors
/// There was no answer, or the token was refused.
pub fn get_signed_in(address: &str, token: &str, path: &str) -> Result<Answer> {
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    let head = post(
        address,
        "/sign-in",
        &form,
        format!("token={token}").as_bytes(),
    )?
    .head;
    let cookie = head.split_once("set-cookie: ").context("no cookie")?.1;
    let cookie = cookie.split(';').next().unwrap_or_default();
    request(address, "GET", path, &[("Cookie", cookie)], b"")
}

/// Sends any request.
///
/// # Errors
/// There was no answer.
pub fn request(
    address: &str,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> Result<Answer> {
    let place: SocketAddr = address.parse()?;
    let mut stream = TcpStream::connect_timeout(&place, PATIENCE)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    let length = body.len();
    let mut head = format!(
        "{method} {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\nContent-Length: {length}\r\n"
    );
    for (name, value) in headers {
        head.extend([name, ": ", value, "\r\n"]);
    }
    head.push_str("\r\n");
    stream.write_all(head.as_bytes())?;
    stream.write_all(body)?;
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let status = text.split(' ').nth(1).context("no status in the answer")?;
    let status = status.parse().context("no status in the answer")?;
    let (head, body) = text.split_once("\r\n\r\n").unwrap_or((&text, ""));
    Ok(Answer {
        status,
        head: head.to_owned(),
        body: body.to_owned(),
    })
}

/// Reuses its connection until a response announces its end. No request is tried twice.
#[derive(Debug, Default)]
pub struct KeepAliveClient(Option<BufReader<TcpStream>>);

impl KeepAliveClient {
    /// Asks for a page that has a `Content-Length`.
    ///
    /// # Errors
    /// There was no complete answer.
    pub fn get(&mut self, address: &str, path: &str) -> Result<Answer> {
        let mut stream = match self.0.take() {
            Some(stream) => stream,
            None => BufReader::new(TcpStream::connect_timeout(&address.parse()?, PATIENCE)?),
        };
        stream.get_ref().set_read_timeout(Some(PATIENCE))?;
        let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\n\r\n");
        stream.get_mut().write_all(request.as_bytes())?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            anyhow::ensure!(stream.read_line(&mut head)? > 0, "the answer ends early");
        }
        let status = head.split(' ').nth(1).context("no status")?.parse()?;
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("Content-Length: "));
        let mut body = vec![0; length.context("no length")?.parse()?];
        stream.read_exact(&mut body)?;
        self.0 = (!head.contains("Connection: close")).then_some(stream);
        Ok(Answer {
            status,
            head,
            body: String::from_utf8(body)?,
        })
    }
}
