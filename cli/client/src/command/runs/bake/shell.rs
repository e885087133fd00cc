//! `oast bake shell`: attaches this terminal to a sandbox on a worker.
//!
//! Without a terminal, standard input is forwarded and EOF ends the shell, so it can be scripted.

use std::io::{IsTerminal as _, Write as _};
use std::time::Duration;

use oast_daemon::exit::ProcessExit;
use oast_proto::v1;
use oast_proto::v1::shell_input::Input;
use oast_proto::v1::shell_output::Output;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::command::block_on;
use crate::command::runs::watch::run_id;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::output::{inline_text, print_note, strip_control_sequences};
use crate::terminal::{RawTerminal, forward_input, terminal_size, watch_size};

/// Capacity of the type-ahead queue.
const QUEUE: usize = 64;
/// Ctrl-D, which signals end of input in a terminal.
const END: u8 = 4;
/// A terminal discards an EOF that arrives before its shell reads input, or while a command runs.
/// EOF is therefore resent at this interval until the shell exits.
const END_AGAIN: Duration = Duration::from_millis(500);

/// Opens a shell and waits until it exits.
pub fn open_shell(
    run: &str,
    step: Option<&str>,
    connect: &ConnectArgs,
) -> anyhow::Result<ProcessExit> {
    block_on(async {
        let client = connect.client()?;
        let run = run_id(run)?;
        let step = match step {
            // The farm validates step numbers itself.
            Some(step) if step.parse::<u32>().is_err() => {
                let run_record = crate::command::runs::run::fetch_run(&client, &run).await?;
                u32::try_from(crate::command::runs::step::resolve_step_number(
                    &run_record,
                    step,
                )?)
                .ok()
            }
            Some(step) => step.parse().ok(),
            None => None,
        };
        let interactive = std::io::stdin().is_terminal();
        let request = v1::ShellRequest {
            run,
            step,
            size: Some(terminal_size()),
            terminal: String::new(),
        };
        let ((mut output, typed), _) = client
            .open(|member| {
                let request = request.clone();
                async move {
                    let (typed, queue) = mpsc::channel(QUEUE);
                    // The queue is empty, so this cannot wait.
                    let _ = typed.try_send(input_message(Input::Open(request)));
                    let opened = member.runs().open_shell(ReceiverStream::new(queue)).await?;
                    Ok(opened.map(|output| (output, typed)))
                }
            })
            .await?;
        let mut resized = watch_size()?;
        let mut raw = None;
        loop {
            let message = tokio::select! {
                message = output.message() => message?,
                _ = resized.recv() => {
                    let _ = typed.send(input_message(Input::Size(terminal_size()))).await;
                    continue;
                }
            };
            match message.and_then(|message| message.output) {
                Some(Output::Opened(opened)) => {
                    print_note(render_banner(&opened));
                    raw = interactive.then(RawTerminal::new);
                    read_keys(typed.clone(), interactive)?;
                }
                Some(Output::Printed(bytes)) => {
                    let mut stdout = std::io::stdout().lock();
                    stdout.write_all(&bytes)?;
                    stdout.flush()?;
                }
                Some(Output::Exit(0)) => return Ok(ProcessExit::Ok),
                Some(Output::Exit(code)) => {
                    drop(raw);
                    print_note(format!("the shell exited with code {code}"));
                    return Ok(ProcessExit::Failed);
                }
                None => {
                    drop(raw);
                    return Err(CliError::failed("the connection to the shell was lost").into());
                }
            }
        }
    })
}

fn render_banner(opened: &v1::ShellOpened) -> String {
    let text = format!(
        "{} before step {} ({}); type exit or press Ctrl-D to leave; changes are discarded",
        strip_control_sequences(&opened.worker),
        opened.step,
        inline_text(&opened.title)
    );
    if opened.script.is_empty() {
        return text;
    }
    format!(
        "{text}\nthe step's commands are in {}",
        strip_control_sequences(&opened.script)
    )
}

fn input_message(input: Input) -> v1::ShellInput {
    v1::ShellInput { input: Some(input) }
}

fn read_keys(typed: mpsc::Sender<v1::ShellInput>, interactive: bool) -> std::io::Result<()> {
    let last = typed.clone();
    let keys = |bytes: &[u8]| input_message(Input::Typed(bytes.to_vec().into()));
    forward_input(
        move |bytes| typed.blocking_send(keys(bytes)).is_ok(),
        move || {
            while !interactive && last.blocking_send(keys(&[END])).is_ok() {
                // Avoid the runtime's clock, because the runtime may have stopped by now.
                std::thread::park_timeout(END_AGAIN);
            }
        },
    )
}
