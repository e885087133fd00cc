//! A PHP application runs under nginx and php-fpm, or under Apache.

use serde_json::Value;

use super::node;
use crate::init::procfile::ProcfileEntries;
use crate::init::recipe::{AppRecipe, DebianRelease, RecipeStage, yaml_list};
use crate::init::repository::RepositoryFiles;
use crate::init::web_server::{DocumentRoot, needs_apache};
use crate::init::{pin, requirement};

/// The manifest, and then the places where the front controller may be.
pub(super) const MARKERS: [&str; 8] = [
    "composer.json",
    "public/index.php",
    "web/index.php",
    "webroot/index.php",
    "www/index.php",
    "index.php",
    "public_html/index.php",
    "htdocs/index.php",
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

fn required_version(files: &RepositoryFiles) -> String {
    let manifest = files.json("composer.json").unwrap_or_default();
    let required = manifest["require"]["php"].as_str();
    required.unwrap_or_default().to_owned()
}

/// Whether a release has a version of PHP that the project accepts.
pub(super) fn has_required_version(files: &RepositoryFiles, release: DebianRelease) -> bool {
    requirement::allows_series(&required_version(files), &[8, release.pick(2, 4)])
}

pub(super) fn php_recipe(
    files: &RepositoryFiles,
    release: DebianRelease,
) -> Result<AppRecipe, String> {
    let entry = files.first(&MARKERS[1..]);
    let entry = entry
        .ok_or("there is no index.php in the project root or in a directory such as public")?;
    let root = format!("/app/{}", entry.trim_end_matches("index.php"));
    let manifest = match files.has("composer.json") {
        true => files.json("composer.json")?,
        false => Value::Null,
    };
    let minor = release.pick(2, 4);
    let root = DocumentRoot {
        path: root.trim_end_matches('/'),
        fallback: Some("/index.php"),
        php: Some(release.pick("8.2", "8.4")),
        uses_apache: needs_apache(files),
    };
    let mut recipe = root.recipe(|recipe| add_application(files, &manifest, release, recipe));
    recipe.user = Some(USER);
    if !has_required_version(files, release) {
        recipe.notes.push(format!(
            "composer.json requires PHP {}, but {} has 8.{minor}; choose another `--base`, or add \
             a Dockerfile",
            required_version(files).escape_debug(),
            release.name()
        ));
    }
    if entry == "index.php" {
        let note = "the project's root is served, so keep private files in dot directories or protect them with .htaccess";
        recipe.notes.push(note.to_owned());
    }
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
    ProcfileEntries::read(files).add_others(&mut recipe, str::to_owned);
    Ok(recipe)
}

fn add_application(
    files: &RepositoryFiles,
    manifest: &Value,
    release: DebianRelease,
    recipe: &mut AppRecipe,
) {
    let extensions = extension_packages(files);
    recipe.runtime.packages.extend(extensions.iter().cloned());
    let mut source = None;
    if !manifest.is_null() {
        let mut build = RecipeStage::with_tools(None, &["composer", "git", "unzip"]);
        build.packages.extend(extensions);
        add_composer_steps(files, manifest, &mut build);
        recipe.stages.push(("build", build));
        let vendor = "copy: { stage: build, from: /app/vendor, to: /app/vendor }";
        recipe.runtime.step(vendor);
        source = Some("build");
    }
    // Assets may import files of Composer's packages.
    if let Some(assets) = node::assets_stage(files, "", source, release) {
        recipe.stages.push((node::ASSETS, assets));
        source = Some(node::ASSETS);
    }
    let mut excluded = Vec::from_iter((!manifest.is_null()).then_some("vendor"));
    excluded.extend((source == Some(node::ASSETS)).then_some("node_modules"));
    match source {
        None => recipe.runtime.copy_source(&[], Some(USER)),
        Some(stage) => recipe.runtime.step(format!(
            "copy: {{ stage: {stage}, from: /app, to: /app, exclude: {}, owner: {USER} }}",
            yaml_list(&excluded)
        )),
    }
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
    // In production, Symfony serves only compiled assets.
    if manifest["require"].get("symfony/asset-mapper").is_some() {
        build.run("php bin/console asset-map:compile", None);
    }
}
