//! A runtime whose instances are small HTTP servers in the test process.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use oast_daemon::task::{TaskPolicy, TaskRegistry};
use oast_local_cloud::backend::{AddressDial, Dial};
use oast_local_cloud::runtime::{
    BootError, BootMode, BootSpec, InstanceRuntime, PreparedBoot, RunningBoot,
};
use oast_local_cloud::spec::InstanceImage;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// A version that does not boot, for tests whose versions are numbers.
pub const UNBOOTABLE: u32 = 666;

/// What happened, in order, as `verb set/id#boot version`.
pub type Journal = Arc<Mutex<Vec<String>>>;

#[derive(Clone, Debug)]
pub struct Fake {
    pub tasks: TaskRegistry,
    pub journal: Journal,
    /// Every boot that was prepared.
    pub boots: Arc<Mutex<Vec<BootSpec>>>,
    /// How many further boots find no layers.
    pub store_outage: Arc<AtomicU32>,
    pub crashes: Arc<Mutex<BTreeMap<String, CancellationToken>>>,
}

impl Fake {
    pub fn new(tasks: &TaskRegistry) -> Fake {
        Fake {
            tasks: tasks.clone(),
            journal: Journal::default(),
            boots: Arc::default(),
            store_outage: Arc::default(),
            crashes: Arc::default(),
        }
    }

    /// Ends an instance's main process as a crash does.
    pub fn crash(&self, set: &str, id: &str) {
        self.crashes.lock().unwrap()[&format!("{set}/{id}")].cancel();
    }

    pub fn journal(&self) -> Vec<String> {
        self.journal.lock().unwrap().clone()
    }

    fn note(&self, verb: &str, spec: &BootSpec) {
        let line = format!(
            "{verb} {}/{}#{} {}",
            spec.set, spec.id, spec.boot, spec.image.version
        );
        self.journal.lock().unwrap().push(line);
    }
}

impl InstanceRuntime for Fake {
    fn prepare(&self, spec: BootSpec) -> BoxFuture<'_, Result<Box<dyn PreparedBoot>, BootError>> {
        Box::pin(async move {
            if spec.image.version == "unbootable" || spec.image.version == UNBOOTABLE.to_string() {
                return Err(BootError::Refused("this image does not boot".to_owned()));
            }
            let count_down = |left: u32| left.checked_sub(1);
            if self
                .store_outage
                .try_update(SeqCst, SeqCst, count_down)
                .is_ok()
            {
                let (image, reason) = (spec.image.name, "the store is not mounted".to_owned());
                return Err(BootError::Layers { image, reason });
            }
            self.note("prepare", &spec);
            self.boots.lock().unwrap().push(spec.clone());
            Ok(Box::new(Ready {
                fake: self.clone(),
                spec,
            }) as Box<dyn PreparedBoot>)
        })
    }

    fn prefetch<'a>(&'a self, _image: &'a InstanceImage) -> BoxFuture<'a, Result<(), BootError>> {
        Box::pin(async { Ok(()) })
    }

    fn forget<'a>(&'a self, set: &'a str, id: &'a str) -> BoxFuture<'a, ()> {
        self.journal
            .lock()
            .unwrap()
            .push(format!("forget {set}/{id}"));
        Box::pin(async {})
    }
}

struct Ready {
    fake: Fake,
    spec: BootSpec,
}

impl PreparedBoot for Ready {
    fn start(self: Box<Self>) -> BoxFuture<'static, Result<Box<dyn RunningBoot>, BootError>> {
        Box::pin(async move {
            let Ready { fake, spec } = *self;
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let (stop, crash) = (CancellationToken::new(), CancellationToken::new());
            let name = format!("{}/{}", spec.set, spec.id);
            fake.crashes.lock().unwrap().insert(name, crash.clone());
            // "sick" images answer, but not with what the health check wants.
            let status = if spec.image.version == "sick" {
                "500 Sick"
            } else {
                "200 OK"
            };
            let body = format!("{} {}", spec.id, spec.image.version);
            let text = format!(
                "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            );
            let serve = serve(listener, text);
            let (stopped, crashed) = (stop.clone(), crash.clone());
            fake.tasks
                .spawn("fake instance", TaskPolicy::BACKGROUND, async move {
                    tokio::select! {
                        () = stopped.cancelled() => {}
                        () = crashed.cancelled() => {}
                        () = serve => {}
                    }
                });
            fake.note("start", &spec);
            Ok(Box::new(Live {
                fake,
                spec,
                address,
                stop,
                crash,
            }) as Box<dyn RunningBoot>)
        })
    }
}

async fn serve(listener: TcpListener, text: String) {
    while let Ok((mut stream, _)) = listener.accept().await {
        let mut buffer = [0; 1024];
        let _ = stream.read(&mut buffer).await;
        let _ = stream.write_all(text.as_bytes()).await;
    }
}

struct Live {
    fake: Fake,
    spec: BootSpec,
    address: SocketAddr,
    stop: CancellationToken,
    crash: CancellationToken,
}

impl RunningBoot for Live {
    fn dial(&self) -> Arc<dyn Dial> {
        Arc::new(AddressDial(self.address))
    }

    fn mode(&self) -> BootMode {
        BootMode::Units
    }

    fn ended(&mut self) -> BoxFuture<'_, String> {
        Box::pin(async {
            self.crash.cancelled().await;
            "killed by signal 9".to_owned()
        })
    }

    fn stop(self: Box<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.stop.cancel();
            self.fake.note("stop", &self.spec);
        })
    }
}
