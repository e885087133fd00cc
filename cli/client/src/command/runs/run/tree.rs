//! Determines what Git would commit from a directory: the files to upload, their base commit and
//! the changes.
//!
//! This runs Git itself, so that its rules (ignored files, worktrees, sparse checkouts) apply. If
//! the directory is only part of a work tree, only that part is included.
//!
//! ```text
//! copy of the index, with changes added --> path, mode and blob of each file --> content:
//!     the file on disk   if it equals the blob, or the blob is a Git LFS pointer
//!     the blob           if line endings or filters make them differ
//! ```
//!
//! A clean checkout therefore gives exactly its commit's tree, regardless of local Git settings.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, BufRead, BufReader, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, bail};
use oast_model::source::pointer::LfsPointer;
use oast_platform::packages::{HostPackage, install_advice};
use oast_platform::paths::canonicalize;

use crate::fail::CliError;

/// The contents of the directory to upload.
#[derive(Debug)]
pub struct WorkingTree {
    /// Sorted by path.
    pub files: Vec<WorkingFile>,
    /// HEAD; empty before the first commit.
    pub commit: String,
    /// Files that differ from the commit.
    pub changed: usize,
    /// Submodules and untracked repositories whose files are not in the tree.
    pub submodules: Vec<String>,
    /// Those of them that Git does not track.
    untracked: BTreeSet<String>,
    /// Git LFS files for which only the pointers are available locally.
    pub pointers: Vec<String>,
    /// Holds the contents whose committed form differs from the file on disk.
    blobs: Vec<tempfile::TempDir>,
}

impl WorkingTree {
    /// Adds the files of one of its submodules, if that is checked out below `folder`. Returns whether
    /// it did.
    pub fn add_submodule(&mut self, folder: &Path, module: &str) -> anyhow::Result<bool> {
        let place = folder.join(module);
        if self.untracked.contains(module) || !place.join(".git").exists() {
            return Ok(false);
        }
        let inner = collect_working_tree(&place)?;
        let inside = |path: String| format!("{module}/{path}");
        self.submodules.retain(|path| path != module);
        self.submodules
            .extend(inner.submodules.into_iter().map(inside));
        self.untracked
            .extend(inner.untracked.into_iter().map(inside));
        self.pointers.extend(inner.pointers.into_iter().map(inside));
        self.files
            .extend(inner.files.into_iter().map(|file| WorkingFile {
                path: inside(file.path),
                ..file
            }));
        self.files.sort_by(|a, b| a.path.cmp(&b.path));
        self.blobs.extend(inner.blobs);
        Ok(true)
    }
}

/// A file or link of the tree.
#[derive(Debug, PartialEq, Eq)]
pub struct WorkingFile {
    /// Relative to the folder, with `/`.
    pub path: String,
    /// Permission bits.
    pub mode: u32,
    /// Bytes; 0 for a link.
    pub size: u64,
    /// The target of a symlink.
    pub link: Option<String>,
    /// The path of its content; unused for a symlink.
    pub content: PathBuf,
}

/// Collects the working tree by running Git.
pub fn collect_working_tree(folder: &Path) -> anyhow::Result<WorkingTree> {
    let root = canonicalize(folder)
        .with_context(|| format!("cannot open the directory {}", folder.display()))?;
    let mut git = LocalGit::new(&root);
    require_work_tree(&git, &root)?;
    let blobs = tempfile::tempdir().context("cannot create a directory for the upload")?;
    let status = git.output_of(&[
        "status",
        "--porcelain",
        "-z",
        "--untracked-files=all",
        "--no-renames",
        "--",
        ".",
    ])?;
    let changes = split_on_nul(&status)?;
    let top = PathBuf::from(git.line(&["rev-parse", "--show-toplevel"])?);
    let prefix = git.line(&["rev-parse", "--show-prefix"])?;
    if !changes.is_empty() {
        git.add(&top, &changes, blobs.path())?;
    }
    // Untracked nested repositories are excluded like submodules.
    let mut submodules: BTreeSet<String> = changes
        .iter()
        .filter_map(|change| change.strip_prefix("?? ")?.strip_suffix('/'))
        .map(|path| path.strip_prefix(&prefix).unwrap_or(path).to_owned())
        .collect();
    let untracked = submodules.clone();
    let entries = list_index_entries(&git, &mut submodules)?;
    if entries.is_empty() {
        return Err(CliError::failed(format!(
            "there are no files tracked by Git in {}",
            root.display()
        ))
        .hint("add them with `git add .`")
        .into());
    }
    // Before the first commit there is no HEAD.
    let commit = git.try_run(&["rev-parse", "--verify", "--quiet", "HEAD"], b"")?;
    let (files, pointers) = TreeContents::find(&git, &root, blobs.path(), entries)?;
    Ok(WorkingTree {
        files,
        commit: String::from_utf8_lossy(&commit.unwrap_or_default())
            .trim()
            .to_owned(),
        changed: changes.len(),
        submodules: submodules.into_iter().collect(),
        pointers,
        untracked,
        blobs: vec![blobs],
    })
}

/// The rule that makes Git ignore a file, or the first file of a folder: `.gitignore:3 (*.jar)`.
pub fn ignore_rule(folder: &Path, path: &str) -> Option<String> {
    let git = LocalGit::new(folder);
    let pathspec = format!(":(literal){path}");
    let list = ["ls-files", "-zoi", "--exclude-standard", "--", &pathspec];
    let ignored = git.output_of(&list).ok()?;
    let first = ignored.split_inclusive(|byte| *byte == 0).next()?;
    let rule = git
        .output_with_input(&["check-ignore", "--verbose", "-z", "--stdin"], first)
        .ok()?;
    match split_on_nul(&rule).ok()?[..] {
        [file, line, pattern, _] => Some(format!("{file}:{line} ({pattern})")),
        _ => None,
    }
}

/// Checks that the directory is in a work tree, and suggests a fix if not.
fn require_work_tree(git: &LocalGit, root: &Path) -> anyhow::Result<()> {
    let inside = git.try_run(&["rev-parse", "--is-inside-work-tree"], b"")?;
    if matches!(&inside, Ok(text) if text.starts_with(b"true")) {
        return Ok(());
    }
    let why = inside
        .err()
        .unwrap_or_else(|| "it is Git's own directory".to_owned());
    if why.contains("dubious ownership") {
        return Err(CliError::failed(format!(
            "Git does not trust {}: it belongs to another user",
            root.display()
        ))
        .hint(format!(
            "git config --global --add safe.directory {}",
            root.display()
        ))
        .into());
    }
    Err(CliError::failed(format!("{} is not a Git working tree, so its files cannot be uploaded", root.display()))
        .hint("run `git init && git add .`, choose another directory with --dir, or use --repository NAME")
        .into())
}

/// An entry of the Git index.
#[derive(Debug)]
struct IndexEntry {
    path: String,
    is_link: bool,
    is_executable: bool,
    /// The id of its Git blob.
    blob: String,
}

fn list_index_entries(
    git: &LocalGit,
    submodules: &mut BTreeSet<String>,
) -> anyhow::Result<Vec<IndexEntry>> {
    let listing = git.output_of(&["ls-files", "--stage", "-z"])?;
    let mut index_entries: Vec<IndexEntry> = Vec::new();
    for line in split_on_nul(&listing)? {
        let (head, path) = line.split_once('\t').unwrap_or_default();
        let words: Vec<&str> = head.split(' ').collect();
        let [mode, blob, _] = words[..] else {
            bail!("unexpected output from git ls-files: {line:?}");
        };
        // A file with a conflict is listed more than once.
        if index_entries.last().is_some_and(|last| last.path == path) {
            continue;
        }
        if mode == "160000" {
            submodules.insert(path.to_owned());
            continue;
        }
        index_entries.push(IndexEntry {
            path: path.to_owned(),
            is_link: mode == "120000",
            is_executable: mode == "100755",
            blob: blob.to_owned(),
        });
    }
    Ok(index_entries)
}

/// Locates the contents of a tree's files.
struct TreeContents<'a> {
    git: &'a LocalGit,
    root: &'a Path,
    blobs: &'a Path,
}

impl TreeContents<'_> {
    /// Finds each file's committed content, and lists the files for which only LFS pointers are
    /// available.
    fn find(
        git: &LocalGit,
        root: &Path,
        blobs: &Path,
        entries: Vec<IndexEntry>,
    ) -> anyhow::Result<(Vec<WorkingFile>, Vec<String>)> {
        let contents = TreeContents { git, root, blobs };
        let sizes = contents.sizes(&entries)?;
        let filters = contents.filters(&entries)?;
        let mut files = Vec::with_capacity(entries.len());
        let mut blob_requests = Vec::new();
        for (entry, size) in entries.into_iter().zip(sizes) {
            let on_disk = root.join(&entry.path);
            let filter = filters.get(&entry.path).map(String::as_str);
            let meta = fs::symlink_metadata(&on_disk).ok();
            // Line ending and encoding conversions change the length, but other filters may not.
            let is_blob = filter.is_none()
                && !entry.is_link
                && meta.is_some_and(|meta| meta.is_file() && meta.len() == size);
            if !is_blob {
                blob_requests.push((files.len(), entry.blob, filter == Some("lfs")));
            }
            files.push(WorkingFile {
                path: entry.path,
                mode: match (entry.is_link, entry.is_executable) {
                    (true, _) => 0o777,
                    (false, true) => 0o755,
                    (false, false) => 0o644,
                },
                size,
                link: entry.is_link.then(String::new),
                content: on_disk,
            });
        }
        let pointers = contents.extract(&mut files, &blob_requests)?;
        Ok((files, pointers))
    }

    fn sizes(&self, entries: &[IndexEntry]) -> anyhow::Result<Vec<u64>> {
        let input: String = entries
            .iter()
            .map(|entry| format!("{}\n", entry.blob))
            .collect();
        let answer = self.git.output_with_input(
            &["cat-file", "--batch-check=%(objectsize)"],
            input.as_bytes(),
        )?;
        let answer = String::from_utf8_lossy(&answer);
        let sizes = answer.lines().zip(entries).map(|(line, entry)| {
            line.parse()
                .with_context(|| format!("cannot read {} from Git: {line}", entry.path))
        });
        sizes.collect()
    }

    /// The Git filter of each path that has one. A filter's effect shows only in the committed
    /// content.
    fn filters(&self, entries: &[IndexEntry]) -> anyhow::Result<BTreeMap<String, String>> {
        let input: String = entries
            .iter()
            .map(|entry| format!("{}\0", entry.path))
            .collect();
        let ask = ["check-attr", "--cached", "--stdin", "-z", "filter", "ident"];
        let answer = self.git.output_with_input(&ask, input.as_bytes())?;
        let fields: Vec<_> = answer
            .split(|byte| *byte == 0)
            .map(String::from_utf8_lossy)
            .collect();
        let mut filters = BTreeMap::new();
        for field in fields.as_chunks::<3>().0 {
            let [path, attribute, value] = field;
            if !matches!(&**value, "unspecified" | "unset") {
                let name = match &**attribute {
                    "filter" => value.clone().into_owned(),
                    other => other.to_owned(),
                };
                filters.entry(path.clone().into_owned()).or_insert(name);
            }
        }
        Ok(filters)
    }

    /// Writes the blobs of these files outside the work tree, using a single Git process. Returns
    /// the paths for which only LFS pointers are available.
    fn extract(
        &self,
        files: &mut [WorkingFile],
        blob_requests: &[(usize, String, bool)],
    ) -> anyhow::Result<Vec<String>> {
        if blob_requests.is_empty() {
            return Ok(Vec::new());
        }
        let input: String = blob_requests
            .iter()
            .map(|(_, blob, _)| format!("{blob}\n"))
            .collect();
        let mut reading = self
            .git
            .command(&["cat-file", "--batch"], input.as_bytes())?;
        let mut reading = reading
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot run git")?;
        let output = reading
            .stdout
            .take()
            .context("cannot capture git's output")?;
        let mut output = BufReader::with_capacity(1 << 18, output);
        let mut pointers = Vec::new();
        for (place, blob, is_lfs) in blob_requests {
            let file = &mut files[*place];
            let mut header = String::new();
            output
                .read_line(&mut header)
                .context("cannot read from git")?;
            if header.trim_end() != format!("{blob} blob {}", file.size) {
                bail!("cannot read {} from Git: {}", file.path, header.trim_end());
            }
            let mut content = (&mut output).take(file.size);
            if file.link.is_some() {
                let mut target = String::new();
                let read = content.read_to_string(&mut target);
                read.with_context(|| {
                    format!(
                        "the link {} points to a name that is not valid UTF-8",
                        file.path
                    )
                })?;
                (file.link, file.size) = (Some(target), 0);
            } else {
                let path = self.blobs.join(place.to_string());
                let mut output_file = fs::File::create(&path)
                    .with_context(|| format!("cannot write {}", path.display()))?;
                io::copy(&mut content, &mut output_file)
                    .with_context(|| format!("cannot write {}", path.display()))?;
                let pointer = match is_lfs {
                    true => LfsPointer::parse(&fs::read(&path)?),
                    false => None,
                };
                let resolved = pointer.map(|pointer| {
                    let pointer = pointer.ok()?;
                    Some((self.large_file(file, &pointer)?, pointer.size))
                });
                match resolved {
                    None => file.content = path,
                    Some(Some((content, size))) => (file.content, file.size) = (content, size),
                    Some(None) => {
                        file.content = path;
                        pointers.push(file.path.clone());
                    }
                }
            }
            output
                .read_exact(&mut [0])
                .context("cannot read from git")?;
        }
        reading.wait().context("cannot wait for git")?;
        Ok(pointers)
    }

    /// Finds the file that an LFS pointer refers to, in the work tree or among the objects from
    /// `git lfs fetch`.
    fn large_file(&self, file: &WorkingFile, pointer: &LfsPointer) -> Option<PathBuf> {
        let oid = &pointer.oid;
        let git = self.git.line(&["rev-parse", "--git-common-dir"]).ok()?;
        let lfs_path = format!("lfs/objects/{}/{}/{oid}", &oid[..2], &oid[2..4]);
        let places = [file.content.clone(), self.root.join(git).join(lfs_path)];
        places.into_iter().find(|path| {
            let len = fs::metadata(path).map(|meta| meta.len());
            len.is_ok_and(|len| len == pointer.size)
        })
    }
}

/// Runs Git in one directory.
struct LocalGit {
    root: PathBuf,
    /// Environment variables that point Git to an index other than the repository's own.
    env: Vec<(&'static str, PathBuf)>,
}

impl LocalGit {
    fn new(root: &Path) -> LocalGit {
        LocalGit {
            root: root.to_owned(),
            env: Vec::new(),
        }
    }

    fn command(&self, args: &[&str], input: &[u8]) -> anyhow::Result<Command> {
        // Use a file, because a pipe could fill up before Git produces any output.
        let mut stdin = tempfile::tempfile().context("cannot write to git")?;
        stdin.write_all(input).context("cannot write to git")?;
        stdin.rewind().context("cannot write to git")?;
        let mut command = Command::new("git");
        command
            .arg("-C")
            .arg(&self.root)
            .args(args)
            .envs(self.env.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::from(stdin));
        Ok(command)
    }

    /// Runs Git and returns its output or its error message.
    fn try_run(&self, args: &[&str], input: &[u8]) -> anyhow::Result<Result<Vec<u8>, String>> {
        let output = match self.command(args, input)?.output() {
            Ok(output) => output,
            Err(err) if err.kind() == io::ErrorKind::NotFound => {
                return Err(CliError::failed("Git is not installed")
                    .hint(install_advice(&[HostPackage::Git]))
                    .into());
            }
            Err(err) => return Err(err).context("cannot run git"),
        };
        Ok(if output.status.success() {
            Ok(output.stdout)
        } else {
            Err(String::from_utf8_lossy(&output.stderr).trim().to_owned())
        })
    }

    fn output_with_input(&self, args: &[&str], input: &[u8]) -> anyhow::Result<Vec<u8>> {
        let answer = self.try_run(args, input)?;
        answer.map_err(|why| CliError::failed(format!("Git failed: {why}")).into())
    }

    fn output_of(&self, args: &[&str]) -> anyhow::Result<Vec<u8>> {
        self.output_with_input(args, b"")
    }

    /// Runs Git and returns one line of output, such as a path.
    fn line(&self, args: &[&str]) -> anyhow::Result<String> {
        let text = String::from_utf8(self.output_of(args)?).context("a path is not valid UTF-8")?;
        Ok(text.strip_suffix('\n').unwrap_or(&text).to_owned())
    }

    /// Switches to a copy of the index and adds the changes to it as `git add` would, leaving the
    /// repository untouched.
    fn add(&mut self, top: &Path, changes: &[&str], scratch: &Path) -> anyhow::Result<()> {
        let index = self
            .root
            .join(self.line(&["rev-parse", "--git-path", "index"])?);
        let copy = scratch.join("index");
        match fs::copy(&index, &copy) {
            Err(err) if err.kind() != io::ErrorKind::NotFound => {
                return Err(err).with_context(|| format!("cannot copy {}", index.display()));
            }
            _ => {}
        }
        let objects = self
            .root
            .join(self.line(&["rev-parse", "--git-path", "objects"])?);
        let own = scratch.join("objects");
        fs::create_dir_all(own.join("info"))
            .context("cannot create a directory for Git objects")?;
        let alternates = [objects.as_os_str().as_encoded_bytes(), b"\n"].concat();
        fs::write(own.join("info/alternates"), alternates)
            .context("cannot link to the repository's Git objects")?;
        self.env = vec![("GIT_INDEX_FILE", copy), ("GIT_OBJECT_DIRECTORY", own)];

        let (mut here, mut deleted_paths) = (String::new(), String::new());
        for change in changes {
            let (state, path) = change.split_at_checked(3).unwrap_or_default();
            match fs::symlink_metadata(top.join(path)) {
                // The directory of a submodule or a nested repository.
                Ok(meta) if meta.is_dir() && !state.contains('D') => {}
                Ok(meta) if !meta.is_dir() => here.extend([path, "\0"]),
                _ => deleted_paths.extend([path, "\0"]),
            }
        }
        let at_top = LocalGit {
            root: top.to_owned(),
            env: self.env.clone(),
        };
        let remove = ["update-index", "--force-remove", "-z", "--stdin"];
        at_top.output_with_input(&remove, deleted_paths.as_bytes())?;
        let config = "core.safecrlf=false";
        let add = [
            "-c",
            config,
            "update-index",
            "--add",
            "--replace",
            "-z",
            "--stdin",
        ];
        at_top.output_with_input(&add, here.as_bytes())?;
        Ok(())
    }
}

fn split_on_nul(listing: &[u8]) -> anyhow::Result<Vec<&str>> {
    let names = listing
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty());
    names
        .map(|name| {
            std::str::from_utf8(name).map_err(|_| {
                let message = format!(
                    "the name {} is not valid UTF-8",
                    String::from_utf8_lossy(name)
                );
                CliError::failed(message)
                    .hint("rename the file, or add it to .gitignore")
                    .into()
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn repository() -> tempfile::TempDir {
        let folder = tempfile::tempdir().expect("a folder");
        for args in [
            &["init", "-q"][..],
            &["config", "user.name", "t"],
            &["config", "user.email", "t@example.org"],
            &["config", "commit.gpgsign", "false"],
        ] {
            LocalGit::new(folder.path()).output_of(args).expect("git");
        }
        folder
    }

    fn commit(root: &Path) {
        let git = LocalGit::new(root);
        git.output_of(&["add", "-A"]).expect("add");
        git.output_of(&["commit", "-q", "-m", "x"]).expect("commit");
    }

    #[test]
    fn tracked_changed_and_new_files_go_along_but_ignored_and_deleted_ones_do_not() {
        let folder = repository();
        let root = folder.path();
        for (name, text) in [("a", "1"), ("gone", "1"), (".gitignore", "*.log\n")] {
            fs::write(root.join(name), text).expect("write");
        }
        commit(root);
        assert_eq!(collect_working_tree(root).expect("a tree").changed, 0);

        fs::write(root.join("a"), "22").expect("write");
        fs::remove_file(root.join("gone")).expect("remove");
        fs::create_dir(root.join("new")).expect("mkdir");
        fs::write(root.join("new/tool"), "#!/bin/sh\n").expect("write");
        fs::set_permissions(root.join("new/tool"), fs::Permissions::from_mode(0o755))
            .expect("chmod");
        fs::write(root.join("x.log"), "").expect("write");
        std::os::unix::fs::symlink("a", root.join("link")).expect("link");

        let tree = collect_working_tree(root).expect("a tree");
        let names: Vec<_> = tree.files.iter().map(|file| file.path.as_str()).collect();
        assert_eq!(names, [".gitignore", "a", "link", "new/tool"]);
        assert_eq!((tree.files[1].size, tree.files[3].mode & 0o111), (2, 0o111));
        assert_eq!(tree.files[2].link.as_deref(), Some("a"));
        assert_eq!(tree.changed, 4, "changed, deleted and two new ones");
        assert_eq!(tree.commit.len(), 40);

        let part = collect_working_tree(&root.join("new")).expect("a part");
        assert_eq!(part.files[0].path, "tool");
        assert_eq!(part.changed, 1);
    }

    #[test]
    fn before_the_first_commit_there_is_a_tree_without_one() {
        let folder = repository();
        fs::write(folder.path().join("a"), "1").expect("write");
        let tree = collect_working_tree(folder.path()).expect("a tree");
        assert_eq!((tree.commit.as_str(), tree.changed), ("", 1));
    }

    #[test]
    fn a_directory_that_is_not_a_repository_or_has_no_files_is_an_error() {
        let folder = tempfile::tempdir().expect("a folder");
        let err = collect_working_tree(folder.path()).expect_err("no repository");
        assert!(err.to_string().contains("not a Git working tree"), "{err}");
        let folder = repository();
        assert!(
            collect_working_tree(folder.path())
                .expect_err("empty")
                .to_string()
                .contains("no files tracked by Git")
        );
    }
    /// What a file of the tree has, as it is uploaded.
    fn uploaded(tree: &WorkingTree, path: &str) -> Vec<u8> {
        let file = tree.files.iter().find(|file| file.path == path);
        let file = file.unwrap_or_else(|| panic!("{path} is not uploaded"));
        let content = fs::read(&file.content).expect("read");
        assert_eq!(content.len() as u64, file.size, "{path}");
        content
    }

    #[test]
    fn a_clean_checkout_is_uploaded_as_committed_despite_local_line_endings_and_modes() {
        let folder = repository();
        let root = folder.path();
        let attributes =
            "*.bat text eol=crlf\n*.txt text working-tree-encoding=UTF-16LE\n*.id ident\n";
        let files = [
            (".gitattributes", attributes),
            ("run.sh", "#!/bin/sh\necho hi\n"),
            ("run.bat", "echo hi\n"),
            ("data.id", "$Id$\n"),
        ];
        for (name, text) in files {
            fs::write(root.join(name), text).expect("write");
        }
        let utf16: Vec<u8> = "hello\n"
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect();
        fs::write(root.join("note.txt"), utf16).expect("write");
        fs::set_permissions(root.join("run.sh"), fs::Permissions::from_mode(0o755)).expect("chmod");
        commit(root);
        let git = LocalGit::new(root);
        // As Git for Windows sets it up, and a file system without permissions.
        for setting in [["core.autocrlf", "true"], ["core.fileMode", "false"]] {
            git.output_of(&["config", setting[0], setting[1]])
                .expect("config");
        }
        for name in ["run.sh", "run.bat", "data.id", "note.txt", ".gitattributes"] {
            fs::remove_file(root.join(name)).expect("remove");
        }
        git.output_of(&["checkout", "-q", "--", "."])
            .expect("checkout");
        fs::set_permissions(root.join("run.sh"), fs::Permissions::from_mode(0o644)).expect("chmod");
        fs::set_permissions(root.join("run.bat"), fs::Permissions::from_mode(0o777))
            .expect("chmod");
        let on_disk = fs::read(root.join("run.sh")).expect("read");
        assert_eq!(on_disk, b"#!/bin/sh\r\necho hi\r\n", "Git has changed it");

        let tree = collect_working_tree(root).expect("a tree");
        assert_eq!(tree.changed, 0);
        for (name, text) in files {
            assert_eq!(uploaded(&tree, name), text.as_bytes(), "{name}");
        }
        assert_eq!(uploaded(&tree, "note.txt"), b"hello\n");
        let modes = tree
            .files
            .iter()
            .map(|file| (file.path.as_str(), file.mode));
        let executable: Vec<_> = modes.filter(|(_, mode)| mode & 0o111 != 0).collect();
        assert_eq!(executable, [("run.sh", 0o755)]);

        // What is not committed yet goes along as it would be, and the repository stays as it is.
        fs::write(root.join("new.sh"), "one\r\ntwo\r\n").expect("write");
        let tree = collect_working_tree(root).expect("a tree");
        assert_eq!(uploaded(&tree, "new.sh"), b"one\ntwo\n");
        let status = git.output_of(&["status", "--porcelain"]).expect("status");
        assert_eq!(status, b"?? new.sh\n");
    }

    #[test]
    fn a_file_of_lfs_is_uploaded_itself_and_one_that_was_not_fetched_is_named() {
        const HERE: &str = "2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824";
        let folder = repository();
        let root = folder.path();
        let pointer = |oid: &str, size: usize| {
            format!("version https://git-lfs.github.com/spec/v1\noid sha256:{oid}\nsize {size}\n")
        };
        let files = [
            (".gitattributes", "*.bin filter=lfs -text\n".to_owned()),
            ("fetched.bin", pointer(HERE, 5)),
            ("missing.bin", pointer(&HERE.replace('2', "3"), 7000)),
            ("text", pointer(HERE, 5)),
        ];
        for (name, text) in &files {
            fs::write(root.join(name), text).expect("write");
        }
        commit(root);
        let kept = root.join(".git/lfs/objects/2c/f2");
        fs::create_dir_all(&kept).expect("mkdir");
        fs::write(kept.join(HERE), "hello").expect("write");
        let tree = collect_working_tree(root).expect("a tree");
        assert_eq!(uploaded(&tree, "fetched.bin"), b"hello");
        assert_eq!(
            uploaded(&tree, "text"),
            files[3].1.as_bytes(),
            "no attribute"
        );
        assert_eq!(tree.pointers, ["missing.bin"]);
    }

    #[test]
    fn files_replaced_by_directories_and_nested_repositories_are_handled_as_in_git() {
        let folder = repository();
        let root = folder.path();
        fs::write(root.join("a"), "1").expect("write");
        fs::write(root.join("b"), "1").expect("write");
        commit(root);
        fs::remove_file(root.join("a")).expect("remove");
        fs::create_dir(root.join("a")).expect("mkdir");
        fs::write(root.join("a/inside"), "2").expect("write");
        fs::create_dir(root.join("other")).expect("mkdir");
        let other = LocalGit::new(&root.join("other"));
        other.output_of(&["init", "-q"]).expect("init");
        let author = ["-c", "user.name=t", "-c", "user.email=t@example.org"];
        let commit = ["commit", "-q", "--allow-empty", "-m", "x"];
        other
            .output_of(&[&author[..], &commit].concat())
            .expect("commit");
        let tree = collect_working_tree(root).expect("a tree");
        let names: Vec<_> = tree.files.iter().map(|file| file.path.as_str()).collect();
        assert_eq!(names, ["a/inside", "b"]);
        assert_eq!(tree.submodules, ["other"]);
    }
}
