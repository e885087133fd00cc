//! `oast fleet exec`: runs a command in an instance.

use std::io::{IsTerminal as _, Write};

use oast_daemon::exit::ProcessExit;
use oast_proto::v1;
use oast_proto::v1::exec_input::Input;
use oast_proto::v1::exec_output::Output;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::output::{print_note, strip_control_sequences};
use crate::terminal::{self, RawTerminal, watch_size};

/// Pieces of standard input that may wait to be sent.
const QUEUE: usize = 16;
/// Starts the best shell that the image has.
const SHELL: [&str; 3] = [
    "/bin/sh",
    "-c",
    "[ -x /bin/bash ] && exec /bin/bash; exec /bin/sh",
];

/// Arguments of `oast fleet exec`.
#[derive(Debug, clap::Args)]
pub struct ExecArgs {
    /// Fleet name
    fleet: String,
    /// Instance, such as a-0 [default: the first healthy one]
    #[arg(long, value_name = "INSTANCE")]
    instance: Option<String>,
    /// Run as root instead of the application's user
    #[arg(long)]
    root: bool,
    /// Run in this service's container [default: web, or else the first service]
    #[arg(long, value_name = "SERVICE")]
    service: Option<String>,
    /// Run outside any container
    #[arg(long, conflicts_with = "service")]
    host: bool,
    /// Use a terminal [default: if standard input and output are terminals]
    #[arg(short, long)]
    tty: bool,
    /// Never use a terminal
    #[arg(short = 'T', long, conflicts_with = "tty")]
    no_tty: bool,
    /// Do not read standard input; the command receives empty input
    #[arg(short, long, conflicts_with = "tty")]
    no_stdin: bool,
    /// Terminal type
    #[arg(long, env = "TERM", default_value = "xterm", hide = true)]
    term: String,
    /// The program and its arguments [default: a shell]
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// Runs the command, and returns its exit code.
pub async fn exec_on_instance(
    connect: &ConnectArgs,
    args: &ExecArgs,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    // This finds a member that responds. The call itself is made once, because a retry could run
    // the command twice.
    super::fetch_fleet(&client, &args.fleet).await?;
    let is_interactive = std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
    let has_tty = args.tty || is_interactive && !args.no_tty && !args.no_stdin;
    let request = v1::ExecRequest {
        fleet: args.fleet.clone(),
        instance: args.instance.clone().unwrap_or_default(),
        command: match args.command.as_slice() {
            [] => SHELL.map(str::to_owned).into(),
            words => words.to_vec(),
        },
        size: has_tty.then(terminal::terminal_size),
        terminal: if has_tty {
            args.term.clone()
        } else {
            String::new()
        },
        root: args.root,
        service: args.service.clone().unwrap_or_default(),
        host: args.host,
    };
    let (typed, queue) = mpsc::channel(QUEUE);
    // The queue is empty, so this cannot wait.
    let _ = typed.try_send(input_message(Input::Open(request)));
    client.renew_if_due().await;
    let mut service = client.member().diagnosis();
    let mut output = service
        .exec_command(ReceiverStream::new(queue))
        .await?
        .into_inner();
    let mut resized = watch_size()?;
    let mut _raw = None;
    loop {
        let message = tokio::select! {
            message = output.message() => message?,
            _ = resized.recv(), if has_tty => {
                let _ = typed.try_send(input_message(Input::Size(terminal::terminal_size())));
                continue;
            }
        };
        let Some(message) = message else {
            let message = "the connection was lost, so the command's outcome is unknown";
            return Err(CliError::new(ProcessExit::Unreachable, message).into());
        };
        match message.output {
            Some(Output::Started(started)) => {
                if args.instance.is_none() {
                    let (instance, release) = (
                        strip_control_sequences(&started.instance),
                        strip_control_sequences(&started.release),
                    );
                    print_note(format!("Connected to {instance} ({release})."));
                }
                _raw = (has_tty && std::io::stdin().is_terminal()).then(RawTerminal::new);
                match args.no_stdin {
                    true => drop(typed.try_send(input_message(Input::StdinEnd(true)))),
                    false => forward_stdin(typed.clone())?,
                }
            }
            Some(Output::Stdout(bytes)) => write_and_flush(std::io::stdout().lock(), &bytes)?,
            Some(Output::Stderr(bytes)) => write_and_flush(std::io::stderr().lock(), &bytes)?,
            Some(Output::Exit(code)) => {
                if code == 137 && !has_tty {
                    print_note(
                        "Exit code 137 indicates SIGKILL. The instance may have run out of memory.",
                    );
                }
                return Ok(ProcessExit::Remote(u8::try_from(code).unwrap_or(u8::MAX)));
            }
            None => {}
        }
    }
}

fn input_message(input: Input) -> v1::ExecInput {
    v1::ExecInput { input: Some(input) }
}

fn write_and_flush(mut to: impl Write, bytes: &[u8]) -> std::io::Result<()> {
    to.write_all(bytes)?;
    to.flush()
}

fn forward_stdin(typed: mpsc::Sender<v1::ExecInput>) -> std::io::Result<()> {
    let last = typed.clone();
    terminal::forward_input(
        move |bytes| {
            typed
                .blocking_send(input_message(Input::Stdin(bytes.to_vec().into())))
                .is_ok()
        },
        move || drop(last.blocking_send(input_message(Input::StdinEnd(true)))),
    )
}
