//! Serves a directory with nginx, or with Apache if the project has rules that only Apache obeys.

use super::recipe::{AppRecipe, RecipeService, RecipeStage};
use super::repository::RepositoryFiles;

const UPLOAD_MAX: &str = "64M";

/// A directory of the image, and how it is served.
pub(super) struct DocumentRoot<'a> {
    pub(super) path: &'a str,
    /// The page that answers for paths without a file.
    pub(super) fallback: Option<&'static str>,
    /// The version of PHP, if the directory has scripts.
    pub(super) php: Option<&'static str>,
    pub(super) uses_apache: bool,
}

pub(super) fn needs_apache(files: &RepositoryFiles) -> bool {
    files.has_anywhere(".htaccess") || files.text("Procfile").contains("heroku-php-apache2")
}

impl DocumentRoot<'_> {
    /// A recipe with the servers. `add_files` adds the steps that fill the directory.
    pub(super) fn recipe(&self, add_files: impl FnOnce(&mut AppRecipe)) -> AppRecipe {
        let mut recipe = AppRecipe {
            port: Some(80),
            ..AppRecipe::default()
        };
        let mut add_unit = |name: &str, unit: &str| {
            let unit = RecipeService::Unit(format!("{unit}.service"));
            recipe.services.insert(name.to_owned(), unit);
        };
        let (mut packages, unit, mut script) = match self.uses_apache {
            true => (vec!["apache2"], "apache2", self.apache_script()),
            false => (vec!["nginx-light"], "nginx", self.nginx_script()),
        };
        add_unit("web", unit);
        if let Some(version) = self.php {
            // Both settings give the application the fleet's variables.
            let (package, server, setting, file) = match self.uses_apache {
                true => (
                    "libapache2-mod-php",
                    "apache2",
                    "variables_order = EGPCS",
                    "conf.d/90-app.ini",
                ),
                false => ("php-fpm", "fpm", "clear_env = no", "pool.d/www.conf"),
            };
            if !self.uses_apache {
                add_unit("php", &format!("php{version}-fpm"));
            }
            packages.extend(["php-cli", package]);
            script = format!(
                r"install -d -o www-data /app
cd /etc/php/{version}/{server}
printf '%s = {UPLOAD_MAX}\n' upload_max_filesize post_max_size > conf.d/90-app.ini
echo '{setting}' >> {file}
{script}"
            );
        }
        recipe.runtime = RecipeStage::with_tools(None, &packages);
        recipe.runtime.run(&script, None);
        add_files(&mut recipe);
        if !self.uses_apache {
            // A later commit or a dependency can bring one.
            let guard = format!(
                "if find {} -name .htaccess ! -path '/app/vendor/*' | grep .; then
  echo 'nginx ignores .htaccess. For Apache, put one into the repository, delete oast.yaml and run oast init.'
  exit 1
fi",
                self.path
            );
            recipe.runtime.run(&guard, None);
        }
        recipe
    }

    /// The paths that are never served, as a regular expression.
    fn hidden_paths(&self) -> &'static str {
        // If a PHP project's root is served, so would be its dependencies and their lists.
        match self.php.is_some() && self.path == "/app" {
            true => r"/\.(?!well-known)|^/(vendor/|composer\.)",
            false => r"/\.(?!well-known)",
        }
    }

    fn nginx_script(&self) -> String {
        let (root, hidden) = (self.path, self.hidden_paths());
        let fallback = self.fallback.unwrap_or("=404");
        let locations = match self.php {
            Some(version) => format!(
                r"index index.php index.html;
    client_max_body_size {UPLOAD_MAX};
    location / {{ try_files $uri $uri/ {fallback}$is_args$args; }}
    location ~ \.php(/|$) {{
        include snippets/fastcgi-php.conf;
        fastcgi_param HTTP_HOST $http_host;
        fastcgi_pass unix:/run/php/php{version}-fpm.sock;
    }}"
            ),
            None => format!(
                r"location / {{ try_files $uri $uri.html $uri/ {fallback}; }}
    location ~ \.mjs$ {{ default_type text/javascript; }}"
            ),
        };
        format!(
            "cat > /etc/nginx/sites-available/default <<'END'
server {{
    listen 80 default_server;
    root {root};
    absolute_redirect off;
    error_log syslog:server=unix:/dev/log,nohostname;
    location ~ {hidden} {{ return 404; }}
    {locations}
}}
END"
        )
    }

    fn apache_script(&self) -> String {
        let (root, hidden) = (self.path, self.hidden_paths());
        let fallback = self.fallback.unwrap_or("disabled");
        // The status page is open to loopback, from where the local cloud's load balancer connects.
        format!(
            "a2enmod -q expires headers rewrite
a2dismod -q status
cat > /etc/apache2/sites-available/000-default.conf <<'END'
ServerName localhost
DocumentRoot {root}
DirectoryIndex disabled
DirectoryIndex index.php index.html
ErrorLog syslog
RedirectMatch 404 {hidden}
<Directory {root}>
    AllowOverride All
    Require all granted
    CGIPassAuth On
    FallbackResource {fallback}
</Directory>
END"
        )
    }
}
