//! `git.exe` for Wine, a program of its own: it runs the host's Git with the defaults of Git for
//! Windows, and translates paths. Wine can start a Linux program, but cannot wait for it or give it
//! a pipe, so everything passes through files.

use std::io::{self, Write as _};
use std::path::Path;
use std::process::{self, Command, ExitCode};
use std::time::Duration;
use std::{env, fs, thread};

const DEFAULTS: &str = "-c core.autocrlf=true -c core.fileMode=false -c core.symlinks=false";

/// The host's name for an absolute path. Other text stays as it is.
fn host_path(text: &str) -> String {
    let prefix = env::var("WINEPREFIX").expect("the test sets it");
    match text.split_at_checked(2) {
        Some(("Z:", path)) => path.replace('\\', "/"),
        Some(("C:", path)) => format!("{prefix}/drive_c{}", path.replace('\\', "/")),
        _ => text.to_owned(),
    }
}

fn shell_word(text: impl AsRef<Path>) -> String {
    let text = host_path(&text.as_ref().to_string_lossy());
    format!("'{}'", text.replace('\'', r"'\''"))
}

fn main() -> io::Result<ExitCode> {
    let folder = env::temp_dir().join(format!("git-{}", process::id()));
    fs::create_dir(&folder)?;
    io::copy(&mut io::stdin(), &mut fs::File::create(folder.join("in"))?)?;
    if let Ok(objects) = env::var("GIT_OBJECT_DIRECTORY") {
        let file = Path::new(&objects).join("info/alternates");
        fs::write(&file, host_path(&fs::read_to_string(&file)?))?;
    }
    let variables = env::vars().filter(|(name, _)| name.starts_with("GIT_"));
    let variables = variables.map(|(name, value)| format!("{name}={} ", shell_word(value)));
    let arguments = env::args().skip(1).map(shell_word);
    let script = format!(
        "cd {}\n(cd {} && {} git {DEFAULTS} {}) <in >out 2>err\nprintf $? >draft\nmv draft code\n",
        shell_word(&folder),
        shell_word(env::current_dir()?),
        variables.collect::<String>(),
        arguments.collect::<Vec<String>>().join(" "),
    );
    let file = folder.join("script");
    fs::write(&file, script)?;
    let mut shell = Command::new(r"Z:\bin\sh");
    shell.arg(host_path(&file.to_string_lossy())).spawn()?;
    while !folder.join("code").exists() {
        thread::sleep(Duration::from_millis(5));
    }
    let mut out = fs::read(folder.join("out"))?;
    if env::args().any(|word| word == "rev-parse") && out.starts_with(b"/") {
        out.splice(..0, *b"Z:");
    }
    io::stdout().write_all(&out)?;
    io::stderr().write_all(&fs::read(folder.join("err"))?)?;
    let code: Result<u8, _> = fs::read_to_string(folder.join("code"))?.parse();
    fs::remove_dir_all(folder)?;
    code.map(ExitCode::from).map_err(io::Error::other)
}
