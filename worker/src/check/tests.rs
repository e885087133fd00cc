use std::collections::VecDeque;
use std::net::IpAddr;
use std::net::Ipv4Addr;
use std::sync::Mutex;

use oast_daemon::clock::SystemClock;
use oast_daemon::testing::closed_address;
use oast_model::units::TimeSpan;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;

/// Part of a command with its answer.
type Prepared = (&'static str, Result<(i32, &'static str), &'static str>);

/// Runs commands by this machine's own shell, after answers that were prepared for some.
#[derive(Debug, Default)]
struct Here {
    prepared: Mutex<VecDeque<(&'static str, Result<GuestOutput, String>)>>,
    asked: Mutex<Vec<String>>,
}

impl Here {
    fn answers(answers: Vec<Prepared>) -> Arc<Here> {
        let answer = |(part, answer): Prepared| {
            let ran = answer.map(|(status, output)| GuestOutput {
                status,
                output: output.to_owned(),
            });
            (part, ran.map_err(str::to_owned))
        };
        Arc::new(Here {
            prepared: Mutex::new(answers.into_iter().map(answer).collect()),
            asked: Mutex::default(),
        })
    }
}

impl GuestShell for Here {
    fn run<'a>(&'a self, command: &'a str) -> BoxFuture<'a, Result<GuestOutput, String>> {
        self.asked.lock().unwrap().push(command.to_owned());
        let mut prepared = self.prepared.lock().unwrap();
        let place = prepared.iter().position(|(part, _)| command.contains(part));
        if let Some((_, answer)) = place.and_then(|place| prepared.remove(place)) {
            return Box::pin(async move { answer });
        }
        let done = std::process::Command::new("/bin/sh")
            .args(["-c", command])
            .output();
        let done = done.unwrap();
        let output = [done.stdout, done.stderr].concat();
        let ran = GuestOutput {
            status: done.status.code().unwrap(),
            output: String::from_utf8(output).unwrap(),
        };
        Box::pin(async move { Ok(ran) })
    }
}

fn machine(shell: Arc<Here>) -> CheckTarget {
    CheckTarget {
        dial: Arc::new(IpAddr::V4(Ipv4Addr::LOCALHOST)),
        shell,
    }
}

async fn tried(
    shell: Arc<Here>,
    checks: &[ImageCheck],
    limit: Duration,
) -> Result<Vec<String>, UnmetCheck> {
    let mut lines = Vec::new();
    let told = |line| lines.push(line);
    wait_for_checks(&SystemClock, &machine(shell), checks, limit, told).await?;
    Ok(lines)
}

const LONG: Duration = Duration::from_secs(60);
const SHORT: Duration = Duration::from_millis(300);

/// A server that is not ready at first, on a port of its own.
async fn server() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    #[expect(
        clippy::disallowed_methods,
        reason = "a server of the test, which ends with it"
    )]
    tokio::spawn(async move {
        for status in ["503 Soon", "200 OK"]
            .into_iter()
            .chain(std::iter::repeat("200 OK"))
        {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = [0; 1024];
            let _ = stream.read(&mut request).await;
            let answer = format!("HTTP/1.1 {status}\r\nContent-Length: 5\r\n\r\nhello");
            let _ = stream.write_all(answer.as_bytes()).await;
        }
    });
    port
}

fn http(port: u16, contains: Option<&str>) -> ImageCheck {
    ImageCheck::Http(HttpCheck {
        port: Some(port),
        path: "/".to_owned(),
        status: 200,
        contains: contains.map(str::to_owned),
        timeout: TimeSpan::from_secs(5),
        options: Default::default(),
    })
}

#[tokio::test]
async fn every_kind_of_check_passes_once_it_is_true_and_closed_ports_are_last() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("it's here").display().to_string();
    std::fs::write(&path, "one\ntwo * $HOME\nthree\n").unwrap();
    let port = server().await;
    let closed = closed_address().port();
    let shell = Here::answers(vec![
        ("is-active", Err("the machine is not up")),
        ("is-active", Ok((3, "activating\n"))),
        ("is-active", Ok((0, "active\n"))),
    ]);
    let checks = [
        ImageCheck::Closed { port: closed },
        http(port, Some("hell")),
        ImageCheck::Tcp { port },
        ImageCheck::Command("test 1 = 1".to_owned()),
        ImageCheck::SystemdUnit("web.service".to_owned()),
        ImageCheck::File {
            path,
            contains: Some("two * $HOME\nthree".to_owned()),
        },
    ];
    let lines = tried(shell, &checks, LONG).await.unwrap();
    let names: Vec<&str> = lines
        .iter()
        .map(|line| line.split(' ').next().unwrap())
        .collect();
    assert_eq!(names, ["http", "tcp", "command", "unit", "file", "closed"]);
}

#[tokio::test]
async fn a_failed_check_reports_its_last_observation() {
    let port = server().await;
    let wrong = [
        (http(port, Some("bye")), "without the text \"bye\""),
        (ImageCheck::Closed { port }, "the port is open"),
        (
            ImageCheck::Tcp {
                port: closed_address().port(),
            },
            "refused",
        ),
        (
            ImageCheck::Command("echo out of order >&2; exit 4".to_owned()),
            "exit code 4: out of order",
        ),
        (
            ImageCheck::File {
                path: "/etc/passwd".to_owned(),
                contains: Some("nobody at all".to_owned()),
            },
            "does not contain the expected text",
        ),
        (
            ImageCheck::File {
                path: "/nowhere".to_owned(),
                contains: None,
            },
            "does not exist",
        ),
    ];
    for (check, said) in wrong {
        let unmet = tried(Here::answers(vec![]), std::slice::from_ref(&check), SHORT).await;
        let unmet = unmet.unwrap_err();
        assert!(unmet.said.contains(said), "{check:?}: {unmet}");
        assert_eq!(unmet.check, check_display_name(&check));
    }
}

#[tokio::test]
async fn a_unit_that_failed_is_not_waited_for_and_says_why() {
    let shell = Here::answers(vec![
        ("is-active", Ok((3, "failed\n"))),
        (
            "journalctl",
            Ok((0, "Result=exit-code\nport 80 is taken\n")),
        ),
        ("NRestarts", Ok((0, ""))),
    ]);
    let checks = [ImageCheck::SystemdUnit("web.service".to_owned())];
    let unmet = tried(shell, &checks, LONG).await.unwrap_err();
    assert_eq!(unmet.said, "failed: Result=exit-code | port 80 is taken");
}

#[tokio::test]
async fn a_crash_looping_service_fails_the_check_early_with_its_error() {
    let loops = "Id=app.service\nActiveState=activating\nNRestarts=6\nFragmentPath=/etc/systemd/system/app.service\n";
    let shell = Here::answers(vec![
        ("is-active", Ok((0, "active\n"))),
        ("NRestarts", Ok((0, loops))),
        ("NRestarts", Ok((0, loops))),
        (
            "journalctl",
            Ok((0, "SyntaxError: unexpected end of input\n")),
        ),
    ]);
    let checks = [
        ImageCheck::SystemdUnit("app.service".to_owned()),
        http(closed_address().port(), None),
    ];
    let unmet = tried(shell, &checks, LONG).await.unwrap_err();
    assert!(unmet.after < LONG / 2, "{unmet}");
    assert!(
        unmet.said.ends_with(
            "app.service exited and was restarted 6 times: SyntaxError: unexpected end of input"
        ),
        "{unmet}"
    );
}

#[test]
fn a_page_is_summarized_by_the_start_of_its_text() {
    let page = b"<!doctype html><title>Fault</title>\n<p class=x>no <b>such</b> table: users</p>";
    assert_eq!(page_text_excerpt(page), "Fault no such table: users");
    assert!(page_text_excerpt(&b"long ".repeat(500)).len() <= PAGE_MAX);
    assert_eq!(page_text_excerpt(b""), "");
}

#[test]
fn the_awaited_state_is_that_after_the_boot_or_the_current_one_on_an_old_systemd() {
    for (on_wait, expected) in [
        ("echo running | tee state", "running\n"),
        ("echo degraded | tee state; exit 1", "degraded\n"),
        ("echo 'unrecognized option' >&2; exit 1", "starting\n"),
    ] {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("state"), "starting\n").unwrap();
        let programs = format!(
            "timeout() {{ shift; (\"$@\"); }}; \
             systemctl() {{ if [ \"$2\" = --wait ]; then {on_wait}; else cat state; fi; }}"
        );
        let command = AWAITED_SYSTEM_STATE.replace("/run/systemd/system", ".");
        let ran = std::process::Command::new("/bin/sh")
            .args(["-c", &format!("exec 2>&1; {programs}; {command}")])
            .current_dir(&folder)
            .output();
        assert_eq!(String::from_utf8(ran.unwrap().stdout).unwrap(), expected);
    }
}
