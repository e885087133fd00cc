//! Three applications from Debian's packages, each with another kind of rollout.

use super::site::CLOUD_ADDRESS;

/// A third-party application, and the files of its repository.
#[derive(Debug)]
pub struct PackagedApplication {
    /// Also the name of its repository, pipeline, image and fleet.
    pub name: &'static str,
    base: &'static str,
    packages: &'static str,
    /// The unit that its package enables.
    packaged_unit: Option<&'static str>,
    /// The last lines of `start.sh`, which serve on port 8080.
    start: &'static str,
    /// A line before those, with which the server runs but `page` fails.
    page_fault: &'static str,
    /// The status of `page` then. `None` if the strategy keeps visitors from an unchecked version.
    pub fault_status: Option<u16>,
    /// What visitors and the gate ask for.
    pub page: &'static str,
    /// Whether visitors reuse their connections.
    pub keeps_alive: bool,
    /// Whether it has a database and a migration.
    pub has_database: bool,
    port: u16,
    strategy: &'static str,
}

pub const APPLICATIONS: [PackagedApplication; 3] = [
    PackagedApplication {
        name: "miniflux",
        base: "debian-13",
        packages: "dbconfig-no-thanks, miniflux",
        packaged_unit: Some("miniflux"),
        start: "PORT=8080 exec miniflux",
        page_fault: "export BASE_URL=http://localhost/moved",
        fault_status: Some(404),
        page: "/",
        keeps_alive: false,
        has_database: true,
        port: 8081,
        strategy: "maxSurge: 1, maxUnavailable: 0",
    },
    PackagedApplication {
        name: "dokuwiki",
        base: "debian-12",
        packages: "dokuwiki, apache2, libapache2-mod-php",
        packaged_unit: Some("apache2"),
        start: ". /etc/apache2/envvars
mkdir -p $APACHE_RUN_DIR
exec apache2 -DFOREGROUND -c 'Listen 8080' -c 'DocumentRoot /usr/share/dokuwiki' -c \"${RULE:-KeepAlive Off}\"",
        page_fault: "RULE='Redirect 500 /doku.php'",
        fault_status: Some(500),
        page: "/doku.php",
        keeps_alive: false,
        has_database: false,
        port: 8082,
        strategy: "canary: 1, maxUnavailable: 1",
    },
    PackagedApplication {
        name: "httpbin",
        base: "debian-12",
        packages: "python3-httpbin, gunicorn",
        packaged_unit: None,
        start: "exec gunicorn --bind :8080 --threads 4 --keep-alive 75 httpbin:app",
        page_fault: "export SCRIPT_NAME=/moved",
        fault_status: None,
        page: "/get",
        keeps_alive: true,
        has_database: false,
        port: 8083,
        strategy: "blueGreen: true",
    },
];

/// What is wrong with a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitFault {
    /// A step of the bake fails.
    Build,
    /// The service exits when it starts.
    Crash,
    /// The service is healthy, but its page fails.
    Page,
}

impl PackagedApplication {
    pub fn address(&self) -> String {
        format!("{CLOUD_ADDRESS}:{}", self.port)
    }

    /// The files of a commit. Its images have `edition` in `/srv/edition`.
    pub fn sources(&self, edition: u32, fault: Option<CommitFault>) -> [(&str, String); 4] {
        let first_line = match fault {
            Some(CommitFault::Crash) => "echo 'error: a setting is missing' >&2; exit 1",
            Some(CommitFault::Page) => self.page_fault,
            Some(CommitFault::Build) | None => "",
        };
        let build_code = u8::from(fault == Some(CommitFault::Build));
        [
            ("oast.yaml", self.pipeline()),
            ("srv/edition", format!("{edition}\n")),
            ("srv/build.sh", format!("sleep 3; exit {build_code}\n")),
            ("srv/start.sh", format!("{first_line}\n{}\n", self.start)),
        ]
    }

    fn pipeline(&self) -> String {
        let PackagedApplication {
            name,
            base,
            packages,
            ..
        } = self;
        let disable = self.packaged_unit.map_or_else(String::new, |unit| {
            format!("\n    - run: systemctl disable {unit}")
        });
        let commands = match self.has_database {
            true => "\n  commands: { migrate: { command: miniflux -migrate } }",
            false => "",
        };
        format!(
            "apiVersion: oast/v1
name: {name}
team: demo
triggers: [{{ git: {{ branches: [main] }} }}]
bake:
  from: {base}
  steps:
    - packages: [{packages}]{disable}
    - copy: {{ from: srv, to: /srv }}
    - run: sh /srv/build.sh
app:
  user: root
  services: {{ web: {{ command: sh /srv/start.sh }} }}{commands}
test: [{{ static: {{}} }}]
publish: {{ image: {name}, channel: stable, keep: 10 }}
rollout: [{{ fleet: {name} }}]
"
        )
    }

    /// Its Repository and Fleet. The services get `label` in the variable `LABEL`.
    pub fn resources(&self, count: usize, label: u32) -> String {
        let PackagedApplication {
            name,
            port,
            strategy,
            page,
            ..
        } = self;
        let (database_url, database_keys) = match self.has_database {
            true => (
                ", DATABASE_URL: { secret: db }",
                "\n  local: { connect: { 5432: '127.0.0.1:5432' } }\n  hooks: { before: [migrate] }",
            ),
            false => ("", ""),
        };
        format!(
            "{{ apiVersion: oast/v1, kind: Repository, name: {name}, spec: {{ team: demo, url: 'farm:{name}' }} }}
---
apiVersion: oast/v1
kind: Fleet
name: {name}
spec:
  team: demo
  provider: local
  sets: [{{ name: a, count: {count} }}]
  listen: 0.0.0.0:{port}
  serve: {{ port: 8080 }}
  channel: {{ image: {name}, channel: stable }}
  settings: {{ env: {{ LABEL: '{label}'{database_url} }} }}{database_keys}
  rollout:
    strategy: {{ {strategy}, soak: 5s }}
    gates: [{{ http: {{ path: {page} }} }}]
"
        )
    }
}
