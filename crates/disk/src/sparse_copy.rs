//! Copies a file without filling its holes, with a reflink where possible.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use camino::Utf8Path;
use oast_artifacts::data_extents;
use oast_daemon::task::current_stop_token;

/// The most that is copied after the copy is no longer needed.
const PIECE_BYTES: u64 = 8 << 20;

/// Copies `from` to the new file `to`. It fails as soon as the work that needs it has ended.
pub fn copy_with_holes(from: &Utf8Path, to: &Utf8Path) -> io::Result<()> {
    ensure_needed()?;
    let source = File::open(from)?;
    let target = File::options()
        .read(true)
        .write(true)
        .create_new(true)
        .open(to)?;
    if rustix::fs::ioctl_ficlone(&target, &source).is_ok() {
        return Ok(());
    }
    target.set_len(source.metadata()?.len())?;
    for extent in data_extents(&source)? {
        let (mut read, mut write) = (extent.start, extent.start);
        while read < extent.end {
            ensure_needed()?;
            let left = usize::try_from((extent.end - read).min(PIECE_BYTES)).expect("one piece");
            // Advances both offsets by what it copied.
            match rustix::fs::copy_file_range(
                &source,
                Some(&mut read),
                &target,
                Some(&mut write),
                left,
            ) {
                Ok(0) => {
                    return Err(io::Error::new(
                        io::ErrorKind::UnexpectedEof,
                        "the file was truncated",
                    ));
                }
                Ok(_) => {}
                Err(rustix::io::Errno::INTR) => {}
                Err(
                    rustix::io::Errno::XDEV
                    | rustix::io::Errno::OPNOTSUPP
                    | rustix::io::Errno::NOSYS,
                ) => {
                    copy_through_memory(&source, &target, read, extent.end)?;
                    break;
                }
                Err(errno) => return Err(errno.into()),
            }
        }
    }
    Ok(())
}

fn ensure_needed() -> io::Result<()> {
    match current_stop_token().is_cancelled() {
        true => Err(io::Error::other("the copy is no longer needed")),
        false => Ok(()),
    }
}

fn copy_through_memory(source: &File, target: &File, start: u64, end: u64) -> io::Result<()> {
    let mut buffer = vec![0; 1 << 20];
    let mut at = start;
    while at < end {
        ensure_needed()?;
        let part = usize::try_from((end - at).min(1 << 20)).expect("at most 1 MiB");
        source.read_exact_at(&mut buffer[..part], at)?;
        target.write_all_at(&buffer[..part], at)?;
        at += part as u64;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use oast_daemon::task::{run_holding, with_held_resources};

    use super::*;

    #[test]
    fn a_file_is_copied_in_pieces_unless_its_work_has_ended() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let folder = Utf8Path::from_path(folder.path()).expect("a UTF-8 path");
        let (from, whole, late) = (folder.join("a"), folder.join("b"), folder.join("c"));
        let bytes = b"7 bytes".repeat(usize::try_from(PIECE_BYTES / 3).expect("a few pieces"));
        std::fs::write(&from, &bytes)?;

        let work = pin!(run_holding((), async {
            let needed = copy_with_holes(&from, &whole);
            (
                needed,
                with_held_resources(|| copy_with_holes(&from, &late)),
            )
        }));
        let Poll::Ready((needed, outlives)) = work.poll(&mut Context::from_waker(Waker::noop()))
        else {
            panic!("the work waits for nothing");
        };
        needed?;
        assert!(std::fs::read(&whole)? == bytes);
        let error = outlives().expect_err("its work has ended");
        assert_eq!(error.to_string(), "the copy is no longer needed");
        Ok(())
    }
}
