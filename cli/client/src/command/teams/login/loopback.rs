//! The loopback port at which a browser delivers the provider's answer.

use std::io;
use std::net::Ipv4Addr;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use oast_oidc::loopback::{LOOPBACK_PATH, random_value};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

/// Maximum size of a request's head, which has the cookies of every program on this host.
const HEAD_MAX: u64 = 64 << 10;
/// Maximum number of connections that are read at once. Browsers open some that they never use.
const CONNECTIONS_MAX: usize = 64;

/// A port that waits for one sign-in.
#[derive(Debug)]
pub(super) struct LoopbackListener {
    listener: TcpListener,
    pub(super) port: u16,
    /// Only a request with this value belongs to the sign-in.
    pub(super) state: String,
}

/// The provider's code, or its error.
type ProviderAnswer = Result<String, String>;

impl LoopbackListener {
    /// Port 0 selects a free one.
    pub(super) async fn bind(port: u16) -> io::Result<LoopbackListener> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
        Ok(LoopbackListener {
            port: listener.local_addr()?.port(),
            listener,
            state: random_value(),
        })
    }

    /// Waits for the browser, which then waits for [`send_text_response`] on the returned connection.
    pub(super) async fn wait(&self) -> io::Result<(ProviderAnswer, TcpStream)> {
        let mut reading = FuturesUnordered::new();
        loop {
            tokio::select! {
                accepted = self.listener.accept(), if reading.len() < CONNECTIONS_MAX => {
                    reading.push(self.read(accepted?.0));
                }
                Some(found) = reading.next() => if let Some(found) = found {
                    return Ok(found);
                },
            }
        }
    }

    async fn read(&self, mut stream: TcpStream) -> Option<(ProviderAnswer, TcpStream)> {
        let mut lines = BufReader::new((&mut stream).take(HEAD_MAX)).lines();
        let request = lines.next_line().await.ok()??;
        // Closing with unread bytes would reset the connection before the response arrives.
        while matches!(lines.next_line().await, Ok(Some(line)) if !line.is_empty()) {}
        drop(lines);
        let Some(answer) = parse_redirect(&request, &self.state) else {
            let text = "This request does not belong to the running `oast login`.";
            send_text_response(stream, "404 Not Found", text).await;
            return None;
        };
        Some((answer, stream))
    }
}

fn parse_redirect(request_line: &str, state: &str) -> Option<ProviderAnswer> {
    let target = request_line.strip_prefix("GET ")?.split(' ').next()?;
    let query = target.strip_prefix(LOOPBACK_PATH)?.strip_prefix('?')?;
    let field = |name: &str| {
        let mut pairs = url::form_urlencoded::parse(query.as_bytes());
        pairs.find_map(|(key, value)| (key == name).then(|| value.into_owned()))
    };
    let answer = field("code").ok_or_else(|| field("error").unwrap_or_default());
    (field("state")? == state).then_some(answer)
}

/// Shows plain text in the browser.
pub(super) async fn send_text_response(mut stream: TcpStream, status: &str, text: &str) {
    let response = format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain; charset=utf-8\r\nX-Content-Type-Options: nosniff\r\n\
         Cache-Control: no-store\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{text}",
        text.len()
    );
    // The user may have closed the tab.
    let _ = stream.write_all(response.as_bytes()).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn idle_connections_and_foreign_requests_do_not_end_the_wait() {
        let listener = LoopbackListener::bind(0).await.unwrap();
        let connect = || TcpStream::connect((Ipv4Addr::LOCALHOST, listener.port));
        let get = async |target: &str| {
            let mut stream = connect().await.unwrap();
            let request = format!("GET {target} HTTP/1.1\r\nHost: x\r\n\r\n");
            stream.write_all(request.as_bytes()).await.unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).await.unwrap();
            response
        };
        let browser = async {
            let _idle = connect().await.unwrap();
            for foreign in [
                "/favicon.ico",
                "/signed-in?code=x",
                "/signed-in?state=x&code=x",
            ] {
                assert!(get(foreign).await.contains("404"), "{foreign}");
            }
            get(&format!("/signed-in?state={}&code=a%2Bb", listener.state)).await
        };
        let cli = async {
            let (answer, stream) = listener.wait().await.unwrap();
            send_text_response(stream, "200 OK", "done").await;
            answer
        };
        let (page, answer) = tokio::join!(browser, cli);
        assert_eq!(answer, Ok("a+b".to_owned()));
        assert!(page.ends_with("done"), "{page}");
    }

    #[test]
    fn the_providers_error_is_passed_on() {
        let answer = parse_redirect("GET /signed-in?state=s&error=access+denied HTTP/1.1", "s");
        assert_eq!(answer, Some(Err("access denied".to_owned())));
    }
}
