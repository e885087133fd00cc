//! A PHP application runs under nginx and php-fpm.

use serde_json::Value;

use crate::init::recipe::{AppRecipe, DebianRelease, RecipeService, RecipeStage};
use crate::init::repository::RepositoryFiles;
use crate::init::{pin, requirement};

/// Where the front controller may be.
const ENTRIES: [&str; 5] = [
    "public/index.php",
    "web/index.php",
    "webroot/index.php",
    "www/index.php",
    "index.php",
];
/// What applications use without declaring it.
const USUAL_EXTENSIONS: [&str; 6] = ["curl", "mbstring", "mysql", "pgsql", "sqlite3", "xml"];
/// Further extensions that Debian packages as `php-NAME`.
const PACKAGED_EXTENSIONS: [&str; 13] = [
    "amqp",
    "apcu",
    "bcmath",
    "bz2",
    "gd",
    "gmp",
    "imagick",
    "intl",
    "ldap",
    "memcached",
    "redis",
    "soap",
    "zip",
];
const USER: &str = "www-data";

pub(super) fn php_recipe(
    files: &RepositoryFiles,
    release: DebianRelease,
) -> Result<AppRecipe, String> {
    let entry = files.first(&ENTRIES);
    let entry = entry
        .ok_or("there is no index.php in the project root or in public, web, webroot or www")?;
    let root = format!("/app/{}", entry.trim_end_matches("index.php"));
    let has_composer = files.has("composer.json");
    let manifest = match has_composer {
        true => files.json("composer.json")?,
        false => Value::Null,
    };
    let minor = release.pick(2, 4);
    let mut recipe = AppRecipe {
        user: Some(USER),
        port: Some(80),
        ..AppRecipe::default()
    };
    let required_version = manifest["require"]["php"].as_str().unwrap_or_default();
    if !requirement::allows_series(required_version, &[8, minor]) {
        recipe.notes.push(format!(
            "composer.json requires PHP {}, but {} has 8.{minor}; choose another `--base`, or add \
             a Dockerfile",
            required_version.escape_debug(),
            release.name()
        ));
    }
    let extensions = extension_packages(files);
    let with_extensions = |tools: &[&str]| {
        let mut stage = RecipeStage::with_tools(None, tools);
        stage.packages.extend(extensions.iter().cloned());
        stage
    };
    recipe.runtime = with_extensions(&["nginx-light", "php-cli", "php-fpm"]);
    recipe.runtime.run(
        &server_config_script(root.trim_end_matches('/'), minor),
        None,
    );
    if has_composer {
        let mut build = with_extensions(&["composer", "git", "unzip"]);
        add_composer_steps(files, &manifest, &mut build);
        recipe.stages.push(("build", build));
        let runtime = &mut recipe.runtime;
        runtime.step("copy: { stage: build, from: /app/vendor, to: /app/vendor }");
        runtime.step(format!(
            "copy: {{ stage: build, from: /app, to: /app, exclude: [vendor], owner: {USER} }}"
        ));
    } else {
        recipe.runtime.copy_source(&[], Some(USER));
    }
    let units = [
        ("web", "nginx.service".to_owned()),
        ("php", format!("php8.{minor}-fpm.service")),
    ];
    let units = units.map(|(name, unit)| (name.to_owned(), RecipeService::Unit(unit)));
    recipe.services = units.into();
    if files.has("artisan") {
        recipe.migrate = Some("php artisan migrate --force".to_owned());
        let note = "Laravel needs APP_KEY; add it to the fleet's `settings` as a secret";
        recipe.notes.push(note.to_owned());
        let example = files.text(".env.example");
        if pin::lines_without_comments(&example).any(|line| line.ends_with("=database")) {
            let note = "Laravel keeps sessions, its cache or its queue in the database, so pages \
                will fail until the fleet sets DB_CONNECTION and DB_URL and runs `migrate` in \
                `hooks`";
            recipe.notes.push(note.to_owned());
        }
    } else if files.has("bin/console") {
        recipe.env.insert("APP_ENV", "prod".to_owned());
        let migrate = "php bin/console doctrine:migrations:migrate --no-interaction";
        recipe.migrate = files.has("migrations").then(|| migrate.to_owned());
    }
    if files.has("package.json") && files.text("package.json").contains("\"build\"") {
        let note = "the assets in package.json are not built; add a stage that builds them";
        recipe.notes.push(note.to_owned());
    }
    Ok(recipe)
}

/// The packages of the extensions that the application or a dependency requires.
fn extension_packages(files: &RepositoryFiles) -> Vec<String> {
    let lock = files.json("composer.lock").unwrap_or_default();
    let own = files.json("composer.json").unwrap_or_default();
    let locked = lock["packages"].as_array().into_iter().flatten();
    let manifests: Vec<&Value> = locked.chain([&own]).collect();
    let required = PACKAGED_EXTENSIONS.iter().filter(|name| {
        let key = format!("ext-{name}");
        (manifests.iter()).any(|manifest| manifest["require"].get(&key).is_some())
    });
    let names = USUAL_EXTENSIONS.iter().chain(required);
    names.map(|name| format!("php-{name}")).collect()
}

fn add_composer_steps(files: &RepositoryFiles, manifest: &Value, build: &mut RecipeStage) {
    const INSTALL: &str = "composer install --no-dev --no-interaction";
    const CACHE: Option<&str> = Some("/root/.cache/composer");
    // Laravel and Symfony have different words.
    let mode = if files.has("artisan") {
        "production"
    } else {
        "prod"
    };
    build.step(format!(
        "env: {{ APP_ENV: {mode}, COMPOSER_ALLOW_SUPERUSER: \"1\", COMPOSER_CACHE_DIR: /root/.cache/composer }}"
    ));
    build.step("workdir: /app");
    // Other repositories may be directories of this one.
    if manifest.get("repositories").is_none() {
        build.copy_files(&files.existing(&["composer.json", "composer.lock"]));
        build.run(&format!("{INSTALL} --no-scripts --no-autoloader"), CACHE);
    }
    build.copy_source(&[], None);
    build.run(&format!("{INSTALL} --optimize-autoloader"), CACHE);
}

/// The script that configures both servers.
fn server_config_script(root: &str, minor: u32) -> String {
    // If the repository's root is served, so would be its dependencies and their lists.
    let hidden = match root {
        "/app" => r"/\.(?!well-known)|^/(vendor/|composer\.)",
        _ => r"/\.(?!well-known)",
    };
    format!(
        r"install -d -o {USER} /app
echo 'clear_env = no' >> /etc/php/8.{minor}/fpm/pool.d/www.conf
cat > /etc/nginx/sites-available/default <<'END'
server {{
    listen 80 default_server;
    root {root};
    index index.php index.html;
    absolute_redirect off;
    error_log syslog:server=unix:/dev/log,nohostname;
    location / {{ try_files $uri $uri/ /index.php$is_args$args; }}
    location ~ {hidden} {{ return 404; }}
    location ~ \.php(/|$) {{
        include snippets/fastcgi-php.conf;
        fastcgi_param HTTP_HOST $http_host;
        fastcgi_pass unix:/run/php/php8.{minor}-fpm.sock;
    }}
}}
END"
    )
}
