//! The shell script that runs a plan's services inside an instance, under the sandbox's own init.
//!
//! A script because the image always has a shell, while a program of ours would need the image's C
//! library. Everything that is not fixed text here is quoted, so a unit cannot add commands. The
//! script ends (and with it the instance) when a service has stopped permanently, with that
//! service's name in its last line; on SIGTERM it stops the services in reverse order.

use std::fmt::Write;

use super::service::{ExecCommand, RestartPolicy, ServiceKind, ServiceUnit};
use super::{StartupPlan, UnsupportedUnit};

/// Maximum script size. It is passed as one argument, which the kernel limits to 128 KiB.
const SCRIPT_MAX: usize = 120 << 10;
/// Restarts within [`BURST_SECONDS`] after which a service counts as failed, as systemd's default.
const BURST: u32 = 5;
const BURST_SECONDS: u32 = 10;

/// Writes formatted text to a string.
macro_rules! put {
    ($out:ident, $($text:tt)*) => {
        write!($out, $($text)*).expect("a string takes any text")
    };
}

const PRELUDE: &str = r#"export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8
R=/run/oast-units; mkdir -p $R
say() { echo "oast: $*"; }
# A service has ended for good: the instance ends with it.
over() { echo "$*" > $R/over; kill -USR1 $$ 2>/dev/null; }
# Sends SIGTERM and waits: PID, tenths of a second.
term() {
  kill -TERM "$1" 2>/dev/null || return 0
  n=0; while kill -0 "$1" 2>/dev/null && [ $n -lt $2 ]; do sleep 0.1; n=$((n+1)); done
}
"#;

impl StartupPlan {
    /// The script of this plan.
    ///
    /// # Errors
    /// The script is too long to pass as an argument.
    pub fn script(&self) -> Result<String, UnsupportedUnit> {
        let mut out = PRELUDE.to_owned();
        for (n, service) in self.services.iter().enumerate() {
            out.push_str(&service_shell_functions(n, service));
        }
        out.push_str("stop_all() {\n  trap '' TERM USR1\n");
        for (n, service) in self.services.iter().enumerate().rev() {
            if service.kind != ServiceKind::Oneshot || !service.stop.is_empty() {
                put!(out, "  stop_{n}\n");
            }
        }
        out.push_str("  exit 0\n}\ntrap stop_all TERM\n");
        out.push_str("trap 'say \"$(cat $R/over)\"; exit 1' USR1\n");
        for (n, service) in self.services.iter().enumerate() {
            let name = shell_quote(&service.name);
            let begin = match service.kind {
                // As with an init, a failed oneshot fails the unit but does not stop the instance.
                ServiceKind::Oneshot => format!("begin_{n} || say {name} failed\n"),
                ServiceKind::Main | ServiceKind::Forking => {
                    format!("run_{n} & echo $! > $R/{n}.loop\n")
                }
            };
            out.push_str(&begin);
            if service.kind == ServiceKind::Forking {
                // Services ordered after this one may need it.
                put!(out, "while [ ! -e $R/{n}.up ]; do sleep 0.02; done\n");
            }
        }
        out.push_str("say services started\n");
        // `wait` returns when a trapped signal arrives, so it runs in a loop.
        out.push_str("while :; do sleep 3600 & wait $!; done\n");
        if out.len() > SCRIPT_MAX {
            return Err(UnsupportedUnit {
                unit: "(all)".to_owned(),
                directive: "the startup script".to_owned(),
                why: format!("would exceed {SCRIPT_MAX} bytes"),
            });
        }
        Ok(out)
    }
}

fn service_shell_functions(n: usize, service: &ServiceUnit) -> String {
    let mut begin = String::new();
    for (path, mode) in &service.directories {
        let owner = format!(
            "{}:{}",
            service.user.as_deref().unwrap_or("root"),
            service
                .group
                .as_deref()
                .or(service.user.as_deref())
                .unwrap_or("root")
        );
        put!(
            begin,
            "  mkdir -p {path} && chmod {} {path} && chown {} {path} || return 1\n",
            shell_quote(mode),
            shell_quote(&owner),
            path = shell_quote(path)
        );
    }
    for command in &service.pre {
        begin.push_str(&blocking_command_line(service, command));
    }
    let mut post = String::new();
    for command in &service.post {
        post.push_str(&blocking_command_line(service, command));
    }
    let main = match service.kind {
        ServiceKind::Oneshot => {
            for command in &service.start {
                begin.push_str(&blocking_command_line(service, command));
            }
            begin.push_str(&post);
            String::new()
        }
        ServiceKind::Main => format!(
            "  ( exec {} ) & pid=$!; echo $pid > $R/{n}.pid\n{post}  touch $R/{n}.up\n  wait $pid; code=$?\n",
            exec_command_line(service, &service.start[0])
        ),
        ServiceKind::Forking => forking_service_script(n, service, &post),
    };
    let begin = format!("begin_{n}() {{\n{begin}  return 0\n}}\n");
    if service.kind == ServiceKind::Oneshot {
        return begin + &stop_function(n, service);
    }
    let again = match service.restart {
        RestartPolicy::Never => "false",
        RestartPolicy::OnFailure => "[ $code -ne 0 ]",
        RestartPolicy::Always => "true",
    };
    let name = shell_quote(&service.name);
    let run = format!(
        "run_{n}() {{\n  trap - USR1 TERM\n  times=0; since=$(date +%s)\n  while :; do\n  code=1\n  \
         if begin_{n}; then\n{main}  fi\n  touch $R/{n}.up\n  {again} || break\n  \
         now=$(date +%s); [ $((now-since)) -gt {BURST_SECONDS} ] && times=0 && since=$now\n  \
         times=$((times+1)); [ $times -gt {BURST} ] && break\n  \
         say {name} ended with code $code and is started again\n  sleep {}\n  done\n  \
         over {name} ended with code $code\n}}\n",
        service.restart_seconds,
    );
    begin + &run + &stop_function(n, service)
}

/// The script for a forking service, whose PID file identifies the main process.
fn forking_service_script(n: usize, service: &ServiceUnit, post: &str) -> String {
    let file = shell_quote(service.pid_file.as_deref().unwrap_or_default());
    format!(
        "  if ( exec {} ); then\n  \
         k=0; while [ ! -s {file} ] && [ $k -lt 50 ]; do sleep 0.02; k=$((k+1)); done\n  \
         pid=$(cat {file} 2>/dev/null); echo \"$pid\" > $R/{n}.pid\n{post}  touch $R/{n}.up\n  \
         while [ -n \"$pid\" ] && kill -0 \"$pid\" 2>/dev/null; do sleep 0.2; done\n  \
         else code=$?; fi\n",
        exec_command_line(service, &service.start[0])
    )
}

fn stop_function(n: usize, service: &ServiceUnit) -> String {
    let mut out = format!("stop_{n}() {{\n");
    // Kill the restart loop first, or it would restart the stopped service.
    put!(
        out,
        "  [ -e $R/{n}.loop ] && kill -KILL $(cat $R/{n}.loop) 2>/dev/null\n"
    );
    for command in &service.stop {
        put!(out, "  ( {} )\n", exec_command_line(service, command));
    }
    let tenths = (service.stop_seconds * 10.0).ceil();
    put!(
        out,
        "  [ -s $R/{n}.pid ] && term \"$(cat $R/{n}.pid)\" {tenths}\n"
    );
    out.push_str("  return 0\n}\n");
    out
}

/// A command that must succeed before the next one runs.
fn blocking_command_line(service: &ServiceUnit, command: &ExecCommand) -> String {
    let fail = if command.may_fail { "true" } else { "return 1" };
    format!(
        "  ( exec {} ) || {fail}\n",
        exec_command_line(service, command)
    )
}

/// The command with its full execution environment, ready for `exec`.
fn exec_command_line(service: &ServiceUnit, command: &ExecCommand) -> String {
    let mut out = String::from("/usr/bin/env -i");
    let folder = service.working_directory.as_deref();
    if let Some(folder) = folder.map(|f| if f == "~" { "/root" } else { f }) {
        put!(out, " -C {}", shell_quote(folder.trim_start_matches('-')));
    }
    out.push_str(" PATH=\"$PATH\" LANG=\"$LANG\"");
    for (name, value) in &service.environment {
        put!(out, " {name}={}", shell_quote(value));
    }
    if !command.as_root && (service.user.is_some() || service.group.is_some()) {
        out.push_str(" /usr/bin/setpriv");
        if let Some(user) = &service.user {
            put!(out, " --reuid={}", shell_quote(user));
        }
        match (&service.group, &service.user) {
            (Some(group), _) => put!(out, " --regid={}", shell_quote(group)),
            (None, Some(user)) => put!(out, " --regid=\"$(id -g {})\"", shell_quote(user)),
            (None, None) => {}
        }
        out.push_str(if service.user.is_some() {
            " --init-groups --"
        } else {
            " --keep-groups --"
        });
    }
    for word in substitute_variables(&command.words, service) {
        out.push(' ');
        out.push_str(&word);
    }
    // The shell must set the umask, in the same subshell.
    format!(
        "/bin/sh -c 'umask \"$0\" && exec \"$@\"' {} {out}",
        shell_quote(&service.umask)
    )
}

/// Quotes the words and substitutes `$NAME` and `${NAME}` from the unit's environment, as systemd
/// does. A word that is only `$NAME` is split into words; inside a word, the value is inserted
/// unchanged.
fn substitute_variables(words: &[String], service: &ServiceUnit) -> Vec<String> {
    let value = |name: &str| service.environment.get(name).cloned().unwrap_or_default();
    let mut out = Vec::new();
    for word in words {
        let whole = word
            .strip_prefix('$')
            .filter(|n| !n.is_empty() && n.bytes().all(is_name_byte));
        if let Some(name) = whole {
            out.extend(value(name).split_whitespace().map(shell_quote));
            continue;
        }
        let mut text = String::new();
        let mut rest = word.as_str();
        while let Some(at) = rest.find('$') {
            text.push_str(&rest[..at]);
            rest = &rest[at + 1..];
            if let Some(more) = rest.strip_prefix('$') {
                text.push('$');
                rest = more;
            } else if let Some((name, more)) =
                rest.strip_prefix('{').and_then(|r| r.split_once('}'))
            {
                text.push_str(&value(name));
                rest = more;
            } else {
                text.push('$');
            }
        }
        text.push_str(rest);
        out.push(shell_quote(&text));
    }
    out
}

fn is_name_byte(b: u8) -> bool {
    b.is_ascii_alphanumeric() || b == b'_'
}

/// A word that the shell takes literally.
fn shell_quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}
