//! Streams the tree's files to a member.

use std::io;

use anyhow::Context;
use oast_proto::v1;
use oast_proto::v1::upload_tree_request::Message;
use tokio::fs;
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;

use super::tree::{WorkingFile, WorkingTree};
use crate::client::{FarmClient, is_retryable};
use crate::output::{format_bytes, format_count, print_note};

/// Bytes of a file in one message, well below what a member accepts.
const CHUNK: usize = 256 << 10;
/// Maximum number of messages in flight.
const QUEUE: usize = 8;
/// How many members are tried.
const TRIES: usize = 5;

/// Uploads the tree. The farm deduplicates files that it already has.
pub async fn upload_tree(
    client: &FarmClient,
    tree: &WorkingTree,
    team: &str,
) -> anyhow::Result<v1::UploadTreeResponse> {
    let size = tree.files.iter().map(|file| file.size).sum();
    print_note(format!(
        "Uploading {} ({})",
        format_count(tree.files.len(), "file"),
        format_bytes(size)
    ));
    let mut tries = 0;
    loop {
        let (sender, messages) = mpsc::channel(QUEUE);
        client.renew_if_due().await;
        let mut runs = client.member().runs();
        let mut team = team.to_owned();
        let messages = ReceiverStream::new(messages).map(move |message| v1::UploadTreeRequest {
            message: Some(message),
            team: std::mem::take(&mut team),
        });
        let (sent, answer) =
            tokio::join!(send_tree_files(tree, sender), runs.upload_tree(messages));
        // A local read error is the real cause if the farm reports a truncated upload.
        sent?;
        tries += 1;
        match answer {
            Ok(answer) => return Ok(answer.into_inner()),
            Err(status) if is_retryable(&status) && tries < TRIES => client.fail_over(),
            Err(status) => return Err(status.into()),
        }
    }
}

async fn send_tree_files(tree: &WorkingTree, sender: mpsc::Sender<Message>) -> anyhow::Result<()> {
    for file in &tree.files {
        let header = v1::UploadFile {
            path: file.path.clone(),
            mode: file.mode,
            size: file.size,
            symlink: file.link.clone().unwrap_or_default(),
        };
        if !send_message(&sender, Message::File(header)).await {
            return Ok(());
        }
        if file.link.is_none() && !send_bytes(file, &sender).await? {
            return Ok(());
        }
    }
    Ok(())
}

/// False if the member closed the stream; its response gives the reason.
async fn send_bytes(file: &WorkingFile, sender: &mpsc::Sender<Message>) -> anyhow::Result<bool> {
    let mut left = file.size;
    if left == 0 {
        return Ok(true);
    }
    let path = &file.content;
    let mut open = fs::File::open(path)
        .await
        .with_context(|| format!("cannot read {}", path.display()))?;
    while left > 0 {
        let mut chunk = vec![0; CHUNK.min(usize::try_from(left).unwrap_or(CHUNK))];
        match open.read_exact(&mut chunk).await {
            Ok(_) => {}
            Err(err) if err.kind() == io::ErrorKind::UnexpectedEof => {
                anyhow::bail!(
                    "{} was truncated while it was being read; try again",
                    path.display()
                )
            }
            Err(err) => return Err(err).with_context(|| format!("cannot read {}", path.display())),
        }
        left -= chunk.len() as u64;
        if !send_message(sender, Message::Chunk(chunk.into())).await {
            return Ok(false);
        }
    }
    Ok(true)
}

async fn send_message(sender: &mpsc::Sender<Message>, message: Message) -> bool {
    sender.send(message).await.is_ok()
}
