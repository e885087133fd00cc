//! One worker, one repository, and bakes of it.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result, bail, ensure};
use base64::Engine as _;
use camino::{Utf8Path, Utf8PathBuf};
use oast_model::bake::{BakedImage, CachedLayer, TrustScope};
use oast_model::ids::{LeaseToken, RunId, Seq};
use oast_model::pipeline::{BakeSpec, ImagePins};
use oast_model::task::{AttemptOutcome, BakeLineage, NamedImage, PreviousImage, WorkOrder};

use crate::farm::{Farm, Running, baked, git, source_of};

/// What is served: path and content.
type Pages = Arc<Mutex<BTreeMap<String, Vec<u8>>>>;

/// A policy that adds nothing. An empty policy file would stop every run.
const NO_STEPS: &str = "apiVersion: oast/v1\nkind: Policy\nname: none\n";

pub struct Bench {
    pub farm: Farm,
    pub web: String,
    repository: Utf8PathBuf,
    pages: Pages,
    worker: Option<Running>,
}

/// What a bake is given besides its pipeline.
#[derive(Default)]
pub struct Given {
    pub secrets: BTreeMap<String, String>,
    /// The version of every secret.
    pub secret_version: u64,
    /// The image was published before leaks were errors.
    pub is_older_image: bool,
    /// The image's name, unless it is `web`.
    pub image: Option<String>,
    pub trust: Option<TrustScope>,
    pub images: Vec<NamedImage>,
    pub no_cache: bool,
    /// The number of the run, if the test needs several.
    pub run: Option<u64>,
    /// The digests that an earlier attempt resolved.
    pub pins: ImagePins,
    /// The repository and pipeline, if the test needs several.
    pub pipeline: &'static str,
    /// The version before.
    pub previous: Option<BakedImage>,
    /// The image of an earlier run, which finishes its bake only after this one has run its steps.
    pub overlapping: Option<BakedImage>,
    /// An earlier run is open, and the leader never says what became of it.
    pub lacks_final_lineage: bool,
}

pub struct Done {
    /// The recipe that the source task reported, if it succeeded.
    pub bake: Option<BakeSpec>,
    pub outcome: AttemptOutcome,
    pub log: String,
    /// Place, whether it was known, layer.
    pub steps: Vec<(u16, bool, CachedLayer)>,
    data: Utf8PathBuf,
}

impl Bench {
    pub async fn new(root: &Utf8Path) -> Result<Bench> {
        Bench::with_config(root, "").await
    }

    /// A bench whose worker has further tables in its configuration.
    pub async fn with_config(root: &Utf8Path, tables: &str) -> Result<Bench> {
        let pages = Pages::default();
        let port = serve(pages.clone())?;
        let mut farm = Farm::new(root).await?;
        // A step asks 127.0.0.1 and localhost itself, where nobody is; by the other name it asks
        // the engine's proxy.
        let hosts = ["127.0.0.1", "localhost", "127.1", "files.test"]
            .map(|host| format!("\"{host}:{port}\""));
        farm.more = format!(
            // All the images of these scenarios would need 14 GB.
            "[bake]\nlayer_cache = \"3GiB\"\nproxy_allow = [{}]\nauthorities = [\"{root}/company.crt\"]\n",
            hosts.join(", ")
        );
        farm.more.push_str(tables);
        let authority = rcgen::generate_simple_self_signed(["company".to_owned()])?;
        let digits = base64::engine::general_purpose::STANDARD.encode(authority.cert.der());
        // A scenario may have put a certificate of its own there.
        let own = fs::read_to_string(root.join("company.crt")).unwrap_or_default();
        fs::write(
            root.join("company.crt"),
            format!("{own}-----BEGIN CERTIFICATE-----\n{digits}\n-----END CERTIFICATE-----\n"),
        )?;
        farm.source = format!("policy_file = \"{root}/policies.yaml\"\n");
        fs::write(root.join("policies.yaml"), NO_STEPS)?;
        share_package_cache(root)?;
        let worker = farm.start(&[farm.leader.address])?;
        let repository = root.join("repository");
        fs::create_dir_all(&repository)?;
        git(&repository, &["init", "--quiet", "--initial-branch=main"])?;
        Ok(Bench {
            farm,
            web: format!("http://127.0.0.1:{port}"),
            repository,
            pages,
            worker: Some(worker),
        })
    }

    /// Kills the worker, and starts the other of two, which has its own data directory.
    pub async fn change_worker(&mut self) -> Result<()> {
        let (root, leader) = (&self.farm.root, &self.farm.leader);
        leader
            .until("a session", |leader| leader.hellos().pop())
            .await?;
        let sessions = leader.hellos().len();
        self.worker = None;
        fs::rename(root.join("data"), root.join("stopped"))?;
        if fs::rename(root.join("other"), root.join("data")).is_err() {
            share_package_cache(root)?;
        }
        fs::rename(root.join("stopped"), root.join("other"))?;
        self.worker = Some(self.farm.start(&[leader.address])?);
        leader
            .until("the other worker", |leader| {
                (leader.hellos().len() > sessions).then_some(())
            })
            .await
    }

    /// Writes the operator's policies.
    pub fn policy(&self, text: &str) -> Result<()> {
        Ok(fs::write(self.farm.root.join("policies.yaml"), text)?)
    }

    /// Lets the operator's policies add no steps.
    pub fn clear_policy(&self) -> Result<()> {
        self.policy(NO_STEPS)
    }

    /// Serves a page from now on.
    pub fn serve(&self, path: &str, body: Vec<u8>) {
        let mut pages = self.pages.lock().expect("no test panics with it");
        pages.insert(path.to_owned(), body);
    }

    pub fn repository(&self) -> &Utf8Path {
        &self.repository
    }

    /// Writes a file of the repository.
    pub fn file(&self, path: &str, text: impl AsRef<[u8]>) -> Result<()> {
        let path = self.repository.join(path);
        fs::create_dir_all(path.parent().context("a folder")?)?;
        Ok(fs::write(path, text)?)
    }

    pub fn remove_file(&self, path: &str) -> Result<()> {
        Ok(fs::remove_file(self.repository.join(path))?)
    }

    /// Bakes the steps on Debian 12, at line 8 of the pipeline file and after.
    pub async fn bake(&self, steps: &str) -> Result<Done> {
        self.bake_with(steps, Given::default()).await
    }

    pub async fn bake_with(&self, steps: &str, given: Given) -> Result<Done> {
        self.bake_from("debian-12", steps, given).await
    }

    pub async fn bake_from(&self, base: &str, steps: &str, given: Given) -> Result<Done> {
        let text = format!(
            "apiVersion: oast/v1\nname: web\nteam: demo\ntriggers: [{{ git: {{}} }}]\nbake:\n  from: {base}\n  steps:\n{steps}publish: {{ image: web, channel: candidate }}\n"
        );
        self.bake_file(&text, given).await
    }

    /// Puts an example's files into the repository and bakes its pipeline.
    pub async fn example(&self, name: &str) -> Result<Done> {
        let from = format!("{}/../examples/{name}/.", env!("CARGO_MANIFEST_DIR"));
        let copied = std::process::Command::new("cp")
            .args(["-R", "--preserve=mode", &from, self.repository.as_str()])
            .status()?;
        ensure!(copied.success(), "cp");
        let text = fs::read_to_string(self.repository.join("oast.yaml"))?;
        self.bake_file(&text, Given::default()).await
    }

    /// Tries an image as a pipeline's `test:` says.
    pub async fn test(
        &self,
        image: &BakedImage,
        tests: &str,
        images: Vec<NamedImage>,
    ) -> Result<(AttemptOutcome, String)> {
        self.test_for(image, tests, images, false).await
    }

    /// [`Bench::test`], for an image that may go to Azure.
    pub async fn test_for(
        &self,
        image: &BakedImage,
        tests: &str,
        images: Vec<NamedImage>,
        is_for_azure: bool,
    ) -> Result<(AttemptOutcome, String)> {
        let text = format!(
            "apiVersion: oast/v1\nname: web\nteam: demo\ntriggers: [{{ git: {{}} }}]\nbake: {{ from: debian-12 }}\npublish: {{ image: web, channel: candidate }}\ntest:\n{tests}"
        );
        let parsed = oast_model::pipeline::parse_pipeline("oast.yaml", &text);
        let problems = format!("{:?}", parsed.problems);
        let pipeline = parsed.value.context(problems)?;
        let assignment = self.farm.assignment(WorkOrder::Test {
            is_rescan: false,
            is_for_azure,
            tests: pipeline.test,
            image: Box::new(image.clone()),
            images,
        });
        self.farm.leader.assign(&assignment).await?;
        let outcome = self.patient_outcome(assignment.token).await;
        let log = self.farm.log(&assignment)?;
        Ok((outcome.with_context(|| log.clone())?, log))
    }

    /// Waits four times as long as the leader does, for large bases and emulated machines.
    async fn patient_outcome(&self, token: LeaseToken) -> Result<AttemptOutcome> {
        let mut outcome = self.farm.leader.outcome(token).await;
        for _ in 0..3 {
            if outcome.is_err() {
                outcome = self.farm.leader.outcome(token).await;
            }
        }
        outcome
    }

    /// Bakes what a whole pipeline file says.
    pub async fn bake_file(&self, text: &str, given: Given) -> Result<Done> {
        self.file("oast.yaml", text)?;
        git(&self.repository, &["add", "-A"])?;
        git(
            &self.repository,
            &["commit", "--quiet", "--allow-empty", "-m", "x"],
        )?;
        let source = match self.farm.source(&self.repository, None).await? {
            outcome @ AttemptOutcome::Succeeded(_) => source_of(outcome)?,
            outcome => {
                return Ok(Done {
                    bake: None,
                    outcome,
                    log: text.to_owned(),
                    steps: Vec::new(),
                    data: self.farm.root.join("data"),
                });
            }
        };
        let mut assignment = self.farm.bake(&source, Vec::new());
        for name in given.secrets.keys() {
            let version = given.secret_version.to_string();
            assignment.secret_versions.insert(name.parse()?, version);
        }
        assignment.is_strict = !given.is_older_image;
        let lineage = |images: &[&Option<BakedImage>], is_incomplete: bool| BakeLineage {
            pipeline: given.pipeline.to_owned(),
            previous: (images.iter().copied().flatten())
                .map(|image| PreviousImage {
                    image: image.clone(),
                    complete_at: Default::default(),
                })
                .collect(),
            is_incomplete,
        };
        let is_incomplete = given.overlapping.is_some() || given.lacks_final_lineage;
        let assigned = lineage(&[&given.previous], is_incomplete);
        if given.overlapping.is_some() {
            let complete = lineage(&[&given.previous, &given.overlapping], false);
            self.farm.leader.tell_lineages([assigned.clone(), complete]);
        }
        assignment.lineage = Some(Box::new(assigned));
        assignment.secrets = given.secrets;
        if let Some(run) = given.run {
            assignment.run = Some(RunId(Seq::from_u64(run)));
        }
        if let WorkOrder::Bake {
            trust,
            image,
            images,
            no_cache,
            pins,
            ..
        } = &mut assignment.work
        {
            *trust = given.trust.unwrap_or(TrustScope::Protected);
            if let Some(name) = given.image {
                *image = name;
            }
            *images = given.images;
            *no_cache = given.no_cache;
            *pins = given.pins;
        }
        self.farm.leader.assign(&assignment).await?;
        let outcome = self.patient_outcome(assignment.token).await?;
        Ok(Done {
            bake: Some(source.pipeline.bake),
            outcome,
            log: self.farm.log(&assignment)?,
            steps: self.farm.steps(assignment.token),
            data: self.farm.root.join("data"),
        })
    }
}

impl Done {
    pub fn image(&self) -> Result<BakedImage> {
        baked(self.outcome.clone()).with_context(|| self.log.clone())
    }

    /// Why it failed, with the details.
    pub fn failure(&self) -> Result<String> {
        match &self.outcome {
            AttemptOutcome::Failed {
                reason, details, ..
            } => Ok(format!("{reason}\n{}", details.join("\n"))),
            other => bail!("no failure: {other:?}\n{}", self.log),
        }
    }

    /// Places of the steps that were done.
    pub fn made(&self) -> Vec<u16> {
        let made = self.steps.iter().filter(|(_, known, _)| !known);
        made.map(|(place, ..)| *place).collect()
    }

    /// The folder of a step's layer; it exists once a later step or the disk needed it.
    pub fn layer(&self, place: u16) -> Result<Utf8PathBuf> {
        let step = self.steps.iter().find(|(at, ..)| *at == place);
        let (_, _, layer) = step.with_context(|| format!("step {place}: {}", self.log))?;
        let folder = self.data.join(format!("layers/{}", layer.manifest));
        ensure!(folder.exists(), "{folder} is not there\n{}", self.log);
        Ok(folder)
    }

    pub fn text(&self, place: u16, path: &str) -> Result<String> {
        let path = self.layer(place)?.join(path);
        fs::read_to_string(&path).with_context(|| format!("{path}\n{}", self.log))
    }

    /// Files (with their folders) of a step's layer.
    pub fn files(&self, place: u16) -> Result<Vec<String>> {
        let root = self.layer(place)?;
        let mut found = Vec::new();
        let mut folders = vec![PathBuf::from(&root)];
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(&folder)? {
                let entry = entry?;
                let path = entry.path();
                found.push(path.strip_prefix(&root)?.display().to_string());
                if entry.file_type()?.is_dir() {
                    folders.push(path);
                }
            }
        }
        found.sort();
        Ok(found)
    }
}

/// Lets the worker use the Debian packages that other suites have downloaded.
fn share_package_cache(root: &Utf8Path) -> Result<()> {
    let target = Utf8Path::new(env!("CARGO_TARGET_TMPDIR"));
    let packages = target.with_file_name("oast-test-cache").join("packages");
    fs::create_dir_all(&packages)?;
    fs::create_dir_all(root.join("data/base"))?;
    Ok(std::os::unix::fs::symlink(
        packages,
        root.join("data/base/files"),
    )?)
}

pub fn contains(text: &str, wanted: &[&str]) -> Result<()> {
    for wanted in wanted {
        ensure!(text.contains(wanted), "{wanted:?} is not in:\n{text}");
    }
    Ok(())
}

/// Serves the pages for as long as this process lives.
fn serve(pages: Pages) -> Result<u16> {
    let listener = TcpListener::bind(("127.0.0.1", 0))?;
    let port = listener.local_addr()?.port();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut stream = stream;
            let mut head = Vec::new();
            let mut buffer = [0; 4096];
            while !head.windows(4).any(|end| end == b"\r\n\r\n") {
                match stream.read(&mut buffer) {
                    Ok(read @ 1..) => head.extend_from_slice(&buffer[..read]),
                    _ => break,
                }
            }
            let head = String::from_utf8_lossy(&head).into_owned();
            let path = head.split(' ').nth(1).unwrap_or_default();
            let page = pages
                .lock()
                .expect("no test panics with it")
                .get(path)
                .cloned();
            let (status, body) = match page {
                Some(body) => ("200 OK", body),
                None => ("404 Not Found", b"no".to_vec()),
            };
            let answer = format!(
                "HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
                body.len()
            );
            let _ = stream
                .write_all(answer.as_bytes())
                .and_then(|()| stream.write_all(&body));
        }
    });
    Ok(port)
}
