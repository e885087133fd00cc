//! Serves an installer's answer files at [`INSTALLER_WEB`](oast_model::pipeline::INSTALLER_WEB).

use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use bytes::Bytes;
use camino::{Utf8Path, Utf8PathBuf};
use futures_util::TryStreamExt;
use http::header::CONTENT_LENGTH;
use http::{Request, Response, StatusCode};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Empty, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use oast_daemon::task::TaskPolicy;
use oast_sandbox::netns::NamespaceDialer;
use tokio_util::io::ReaderStream;
use tracing::debug;

use super::IsoInstaller;
use crate::runner::TaskAttempt;

/// qemu forwards the VM's connections to 10.0.2.2 to its own loopback device.
const PORT: u16 = 8000;

/// Serves the files of `folder` until an error occurs.
pub(super) async fn serve_directory(
    dialer: &NamespaceDialer,
    installer: &IsoInstaller<'_>,
    folder: &Utf8Path,
) -> io::Error {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, PORT));
    let opened = async {
        let folder = folder.canonicalize_utf8()?;
        Ok((folder, dialer.listen(address).await?))
    };
    let (folder, listener) = match opened.await {
        Ok(opened) => opened,
        Err(err) => return err,
    };
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(err) => return err,
        };
        let (attempt, folder) = (installer.attempt.clone(), folder.clone());
        let (tasks, step) = (installer.tasks, installer.step);
        tasks.spawn("installer answers", TaskPolicy::CONNECTION, async move {
            let service = service_fn(|request| handle_request(&attempt, step, &folder, request));
            let served = hyper::server::conn::http1::Builder::new()
                .serve_connection(TokioIo::new(stream), service)
                .await;
            if let Err(error) = served {
                debug!(%error, "an installer's connection ended early");
            }
        });
    }
}

async fn handle_request(
    attempt: &TaskAttempt,
    step: u16,
    folder: &Utf8Path,
    request: Request<Incoming>,
) -> Result<Response<BoxBody<Bytes, io::Error>>, Infallible> {
    let path = request.uri().path();
    let file = match resolve_url_path(folder, path) {
        Some(file) => tokio::fs::File::open(&file).await.ok(),
        None => None,
    };
    let length = match &file {
        Some(file) => file.metadata().await.map_or(0, |file| file.len()),
        None => 0,
    };
    attempt.log.engine(
        step,
        match &file {
            Some(_) => format!("the installer is reading {path}"),
            None => format!("the installer requested {path}, which is not among its answer files"),
        },
    );
    let mut response = match file {
        Some(file) => {
            let pieces = ReaderStream::new(file).map_ok(Frame::data);
            Response::new(StreamBody::new(pieces).boxed())
        }
        None => {
            let nothing = Empty::new().map_err(|never| match never {}).boxed();
            let mut response = Response::new(nothing);
            *response.status_mut() = StatusCode::NOT_FOUND;
            response
        }
    };
    response.headers_mut().insert(CONTENT_LENGTH, length.into());
    Ok(response)
}

/// Resolves a URL path to a file. Symbolic links that leave the directory count as missing.
fn resolve_url_path(folder: &Utf8Path, path: &str) -> Option<Utf8PathBuf> {
    let file_path = folder.join(path.trim_start_matches('/'));
    let file_path = file_path.canonicalize_utf8().ok()?;
    (file_path.starts_with(folder) && file_path.is_file()).then_some(file_path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_outside_of_the_folder_is_served() {
        let top = tempfile::tempdir().unwrap();
        let top = Utf8Path::from_path(top.path()).unwrap();
        let top = top.canonicalize_utf8().unwrap();
        let folder = top.join("answers");
        std::fs::create_dir_all(folder.join("debian")).unwrap();
        std::fs::write(folder.join("debian/preseed.cfg"), "").unwrap();
        std::fs::write(top.join("secret"), "").unwrap();
        std::os::unix::fs::symlink(top.join("secret"), folder.join("link")).unwrap();
        assert!(resolve_url_path(&folder, "/debian/preseed.cfg").is_some());
        for path in [
            "/",
            "/debian",
            "/../secret",
            "/link",
            "/none",
            "//etc/passwd",
        ] {
            assert_eq!(resolve_url_path(&folder, path), None, "{path}");
        }
    }
}
