//! Programs that know nothing of the proxy resolve names and connect, under the same policy.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, Result, ensure};

use crate::bench::{Bench, Given, contains};

const PARENT: &str = "<groupId>shop</groupId><artifactId>parent</artifactId><version>1</version>";
const YARN: &str = concat!(
    env!("CARGO_TARGET_TMPDIR"),
    "/../tools/node_modules/@yarnpkg/cli-dist/bin/yarn.js"
);
const CLIENTS: &str = r#"unset http_proxy https_proxy HTTP_PROXY HTTPS_PROXY
url=http://files.test:$1
# The step's own server has the same port, and more connections are open than the proxy accepts at once.
node -e "require('net').createServer().listen($1).unref();
  Promise.all([...Array(150)].map(() => fetch('$url/page').then(page => page.text())))
    .then(pages => console.log('Node has', pages.length, ...new Set(pages)))"
echo "<settings><mirrors><mirror><id>m</id><mirrorOf>*</mirrorOf><url>$url</url></mirror></mirrors></settings>" > m.xml
MAVEN_OPTS=-Xmx256m mvn -B -s m.xml -gs m.xml validate
echo '{ "name": "a" }' > package.json; touch yarn.lock
YARN_ENABLE_TELEMETRY=0 YARN_UNSAFE_HTTP_WHITELIST=files.test node yarn.js add "greeting@$url/greeting.tgz"
node yarn.js node -p "'Yarn has ' + require('greeting')"
su nobody -s /bin/bash -c "< /dev/tcp/files.test/$1" && echo another user connects
bash -c "< /dev/tcp/files.test/$2" || echo the probe fails
node -e "require('net').connect($2, 'files.test').on('error', error => console.log('Node sees', error.code))"
getent hosts real.test
for server in 127.0.0.53 192.0.2.53; do
  echo "nameserver $server" > /etc/resolv.conf
  getent hosts files.test > /dev/null && echo "$server answers"
done
node -e "require('dgram').createSocket('udp4').bind(53, () => { console.log('port', 53, 'is free'); process.exit() })"
"#;

fn package_archive() -> Result<Vec<u8>> {
    let script = "cd $(mktemp -d) && mkdir package && echo '{ \"name\": \"greeting\" }' > package/package.json \
        && echo 'module.exports = 42' > package/index.js && tar -cz package && rm -r $PWD";
    Ok(std::process::Command::new("sh")
        .args(["-c", script])
        .output()?
        .stdout)
}

/// A bench whose worker knows two names. Its server is `files.test`.
async fn bench_with_names(shared: &Bench, folder: &str) -> Result<Bench> {
    let root = shared.farm.root.join(folder);
    fs::create_dir(&root)?;
    fs::set_permissions(&root, fs::Permissions::from_mode(0o711))?;
    let hosts = fs::read_to_string("/etc/hosts")? + "\n127.0.0.1 files.test\n192.0.2.9 real.test\n";
    fs::write(root.join("hosts"), hosts)?;
    Bench::new(&root).await
}

pub async fn services_connect_without_proxy_variables(shared: &Bench) -> Result<()> {
    if !crate::booted::can_boot() {
        return Ok(());
    }
    let bench = bench_with_names(shared, "service-network").await?;
    bench.serve("/page", b"served\n".to_vec());
    let forbidden = TcpListener::bind("127.0.0.1:0")?;
    forbidden.set_nonblocking(true)?;
    let other = forbidden.local_addr()?.port();
    let page = bench.web.replace("127.0.0.1", "files.test") + "/page";
    bench.file(
        "fetch.service",
        format!(
            "[Service]\nType=oneshot\nDynamicUser=yes\nStandardOutput=append:/srv/fetched\n\
             ExecStart=/usr/bin/curl -fsS --noproxy * {page}\n\
             ExecStart=-/usr/bin/curl -fsS --noproxy * -m 10 http://files.test:{other}/\n\
             [Install]\nWantedBy=multi-user.target\n"
        ),
    )?;
    // The service runs once beside the step's command, and once after a restart without one.
    let steps = "    - packages: [curl]
    - copy: { from: fetch.service, to: /etc/systemd/system/ }
    - run: { machine: true, command: systemctl enable --now fetch && reboot }\n";
    let done = bench.bake(steps).await?;
    done.image()?;
    let fetched = done.text(3, "srv/fetched")?;
    ensure!(fetched.matches("served").count() == 2, "{fetched}");
    ensure!(
        forbidden.accept().is_err(),
        "the forbidden port was reached"
    );
    contains(
        &done.log,
        &[&format!("the proxy refused files.test:{other}")],
    )
}

pub async fn programs_connect_without_proxy_variables(shared: &Bench) -> Result<()> {
    let bench = bench_with_names(shared, "network").await?;
    let project = |text: &str| {
        format!(
            "<project><modelVersion>4.0.0</modelVersion>{text}<packaging>pom</packaging></project>"
        )
    };
    bench.serve("/page", b"pages".to_vec());
    bench.serve("/greeting.tgz", package_archive()?);
    bench.serve("/shop/parent/1/parent-1.pom", project(PARENT).into_bytes());
    bench.file(
        "clients/pom.xml",
        project(&format!(
            "<parent>{PARENT}</parent><artifactId>till</artifactId>"
        )),
    )?;
    bench.file(
        "clients/yarn.js",
        fs::read(YARN).context("Yarn; `cargo xtask test` installs it")?,
    )?;
    bench.file("clients/all.sh", CLIENTS)?;
    bench.file("small.tar", crate::bases::system(shared, &[])?)?;
    let forbidden = TcpListener::bind("127.0.0.1:0")?;
    forbidden.set_nonblocking(true)?;
    let (port, other) = (
        bench.web.rsplit(':').next().context("a port")?,
        forbidden.local_addr()?.port(),
    );
    let steps = format!(
        "    - copy: {{ stage: clients, from: /clients/m.xml, to: / }}
    - run: {{ command: '! busybox nslookup files.test 127.0.0.1', network: none }}
  stages:
    clients:
      from: debian-12
      steps:
        - packages: [nodejs, maven]
        - copy: {{ from: clients, to: /clients }}
        - run: cd /clients; sh -e all.sh {port} {other}\n"
    );
    let done = bench
        .bake_from("{ rootfs: { path: small.tar } }", &steps, Given::default())
        .await?;
    done.image()?;
    ensure!(
        forbidden.accept().is_err(),
        "the forbidden port was reached"
    );
    let refusal = format!("the proxy refused files.test:{other}");
    contains(
        &done.log,
        &[
            "Node has 150 pages",
            "BUILD SUCCESS",
            "Yarn has 42",
            "another user connects",
            "the probe fails",
            "Node sees ECONNREFUSED",
            &refusal,
            "192.0.2.9",
            "127.0.0.53 answers",
            "192.0.2.53 answers",
            "port 53 is free",
        ],
    )
}
