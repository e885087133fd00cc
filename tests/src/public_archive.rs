//! An HTTP proxy on loopback that stands for Debian's public archive.
//!
//! It answers from the Debian mirror in this machine's apt sources, so its files have Debian's
//! signatures. It refuses every other host. Requests for a path alone make it a plain mirror.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result, ensure};
use oast_daemon::testing::NO_PUBLIC_ARCHIVES;
use oast_http::{BlockingHttpClient, HttpOptions, HttpRequest, header};
use tokio_util::sync::CancellationToken;

const PUBLIC_HOST: &str = "http://deb.debian.org";

/// The server. It runs until the process ends.
#[derive(Clone, Debug)]
pub struct PublicArchive {
    url: String,
    /// This machine's mirrors, each with the public path that it serves.
    mirrors: Vec<(&'static str, String)>,
    requests: Arc<Mutex<Vec<String>>>,
}

impl PublicArchive {
    /// Starts it on a free port.
    ///
    /// # Errors
    /// This machine's apt has no lists from a Debian mirror.
    pub fn start() -> Result<PublicArchive> {
        let mut mirrors = Vec::new();
        for (path, label) in [
            ("/debian/", "Label: Debian"),
            ("/debian-security/", "Label: Debian-Security"),
        ] {
            let output = Command::new("apt-get")
                .args(["indextargets", "--format", "$(REPO_URI)", label])
                .output()
                .context("run apt-get")?;
            let urls = String::from_utf8(output.stdout)?;
            mirrors.extend(urls.lines().next().map(|url| (path, url.to_owned())));
        }
        ensure!(
            !mirrors.is_empty(),
            "apt knows no Debian mirror; run `apt-get update`"
        );
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let archive = PublicArchive {
            url: format!("http://{}", listener.local_addr()?),
            mirrors,
            requests: Arc::default(),
        };
        let server = archive.clone();
        std::thread::spawn(move || {
            let options = HttpOptions {
                follow_redirects: true,
                ..HttpOptions::default()
            };
            let client = BlockingHttpClient::new(options, CancellationToken::new());
            for stream in listener.incoming().flatten() {
                let (server, client) = (server.clone(), client.clone());
                std::thread::spawn(move || server.answer(&stream, &client));
            }
        });
        Ok(archive)
    }

    /// `http://127.0.0.1:PORT`.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The variables that allow the public archive and send its requests here.
    #[must_use]
    pub fn variables(&self) -> Vec<(String, String)> {
        let variables = [
            ("http_proxy", self.url()),
            ("https_proxy", self.url()),
            ("no_proxy", "localhost,127.0.0.1"),
            (NO_PUBLIC_ARCHIVES.0, "true"),
        ];
        variables
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into()
    }

    /// The targets of all requests so far.
    #[must_use]
    pub fn requests(&self) -> Vec<String> {
        self.requests
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    fn answer(&self, mut stream: &TcpStream, client: &BlockingHttpClient) -> Result<()> {
        let lines = BufReader::new(stream).lines().map_while(Result::ok);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let target = head.first().and_then(|line| line.split(' ').nth(1));
        let target = target.context("no request")?;
        self.requests
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(target.to_owned());
        let path = target.strip_prefix(PUBLIC_HOST).unwrap_or(target);
        let url = self
            .mirrors
            .iter()
            .find_map(|(prefix, mirror)| Some(format!("{mirror}{}", path.strip_prefix(prefix)?)));
        let Some(url) = url else {
            let status = if path.starts_with('/') {
                "404 Not Found"
            } else {
                "502 Bad Gateway"
            };
            return Ok(write!(
                stream,
                "HTTP/1.1 {status}\r\nConnection: close\r\n\r\n"
            )?);
        };
        let mut response = client.send(&HttpRequest::get(&url)?)?;
        write!(stream, "HTTP/1.1 {}\r\n", response.status())?;
        if let Some(length) = response.headers().get(header::CONTENT_LENGTH) {
            write!(stream, "Content-Length: {}\r\n", length.to_str()?)?;
        }
        write!(stream, "Connection: close\r\n\r\n")?;
        std::io::copy(&mut response, &mut stream)?;
        Ok(())
    }
}
