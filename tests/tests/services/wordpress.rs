//! Debian's WordPress, from one image in two fleets that share a MariaDB server.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use oast_tests::database::{self, DatabaseServer};
use oast_tests::git::Copy;
use oast_tests::ports::Ports;
use oast_tests::{debian, http, need};

use super::shop::{RUN, expect};
use super::{residue, start_farm};

const PASSWORD: &str = "Hm4tR9bWd3";

const CONFIGURATION: &str = "<?php
define('DB_HOST', '127.0.0.1');
define('DB_NAME', getenv('OAST_FLEET'));
define('DB_USER', getenv('OAST_FLEET'));
define('DB_PASSWORD', file_get_contents('/run/oast/files/db-password'));
define('WP_HOME', getenv('SITE_URL'));
define('WP_SITEURL', getenv('SITE_URL'));
define('WP_HTTP_BLOCK_EXTERNAL', true);
define('DISABLE_WP_CRON', true);
";

const INSTALL: &str = "<?php
$_SERVER['HTTP_HOST'] = 'localhost';
define('WP_INSTALLING', true);
function wp_new_blog_notification() {}
require '/usr/share/wordpress/wp-load.php';
require ABSPATH . 'wp-admin/includes/upgrade.php';
if (!is_blog_installed()) {
    wp_install(getenv('SITE_TITLE'), 'admin', 'admin@example.com', false);
}
wp_upgrade();
";

const SITE: &str = "<VirtualHost *:80>
DocumentRoot /usr/share/wordpress
</VirtualHost>
";

fn pipeline() -> String {
    format!(
        "apiVersion: oast/v1
name: blog
team: demo
bake:
{}
  steps:
    - packages: [wordpress, apache2, libapache2-mod-php, php-cli, wordpress-theme-twentytwentythree]
    - run: systemctl disable nginx
    - copy: {{ from: site.conf, to: /etc/apache2/sites-available/000-default.conf }}
    - copy: {{ from: wordpress, to: /etc/wordpress }}
app:
  user: www-data
  needs: [SITE_URL, SITE_TITLE, db-password]
  services:
    web: {{ unit: apache2.service }}
  commands:
    install: {{ command: php /etc/wordpress/install.php }}
publish: {{ image: blog, channel: candidate }}
rollout: [{{ fleet: staging }}, {{ fleet: production }}]
",
        debian::base_keys()
    )
}

fn fleet(name: &str, listen: SocketAddr, database: SocketAddr) -> String {
    format!(
        "apiVersion: oast/v1
kind: Fleet
name: {name}
spec:
  team: demo
  provider: local
  local: {{ connect: {{ 3306: \"{database}\" }} }}
  sets: [{{ name: a, count: 1 }}]
  listen: {listen}
  serve: {{ port: 80 }}
  health: {{ http: {{ port: 80, path: /wp-login.php }}, interval: 1s, timeout: 20s }}
  channel: {{ image: blog, channel: candidate }}
  settings:
    env: {{ SITE_URL: \"http://{listen}\", SITE_TITLE: The {name} blog }}
    files: {{ db-password: {{ secret: db }} }}
  hooks: {{ before: [install] }}
  rollout: {{ strategy: {{ soak: 1s }} }}
"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn wordpress_runs_in_two_fleets_with_their_own_settings() -> Result<()> {
    let test = "wordpress_runs_in_two_fleets_with_their_own_settings";
    let Some(oast) = need::oast(test).filter(|_| database::have_mariadb(test)) else {
        return Ok(());
    };
    let ports = Ports::block()?;
    let server = DatabaseServer::mariadb(ports.at(0))?;
    let farm = start_farm(&oast, ports.at(0)).await?;
    let copy = Copy::new()?;
    let cli = farm.cli().limit(RUN).at(copy.folder());
    let fleets = [("staging", ports.at(1)), ("production", ports.at(2))];
    for (name, listen) in fleets {
        let password = format!("{PASSWORD}{name}");
        server.sql(&format!(
            "CREATE DATABASE {name}; GRANT ALL ON {name}.* TO {name}@'%' IDENTIFIED BY '{password}'"
        ))?;
        farm.apply(&fleet(name, listen, ports.at(0))).await?;
        let set = ["secret", "set", "db", "--team", "demo", "--fleet", name];
        cli.clone().typed(&password).good(&set)?;
    }
    let files = [
        ("oast.yaml", &*pipeline()),
        ("site.conf", SITE),
        ("wordpress/config-default.php", CONFIGURATION),
        ("wordpress/install.php", INSTALL),
    ];
    copy.commit("the blog", &files)?;
    farm.explain(cli.good(&["run"]))?;
    for (name, listen) in fleets {
        farm.all_run(name, "blog:1").await?;
        let feed = http::get(&listen.to_string(), "/?feed=rss2")?;
        ensure!(feed.status == 200, "{feed:?}");
        expect(&feed.body, &[&format!("The {name} blog"), "Hello world!"])?;
    }
    residue::search(&farm, PASSWORD, &[])?;
    farm.finish().await
}
