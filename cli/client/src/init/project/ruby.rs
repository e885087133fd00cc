//! A Ruby application runs where Bundler built its gems, so that they find their libraries.

use crate::init::command::{development_note, has_call, is_development_server};
use crate::init::procfile::ProcfileEntries;
use crate::init::recipe::{AppRecipe, DebianRelease, RecipeStage};
use crate::init::repository::RepositoryFiles;
use crate::init::{pin, port, requirement};

/// The series to take from a registry, in order of preference.
const REGISTRY_VERSIONS: [[u32; 2]; 7] = [[3, 4], [3, 3], [3, 2], [4, 0], [3, 1], [3, 0], [2, 7]];
const TOOLS: [&str; 8] = [
    "g++",
    "git",
    "libssl-dev",
    "libyaml-dev",
    "make",
    "pkg-config",
    "ruby-bundler",
    "ruby-dev",
];
/// Gems that need a package of Debian.
const NATIVE: [(&str, &str); 4] = [
    ("pg", "libpq-dev"),
    ("mysql2", "libmariadb-dev"),
    ("sqlite3", "libsqlite3-dev"),
    ("tzinfo", "tzdata"),
];
/// A command for Ruby has one of these programs. Other projects have a Gemfile for their tools.
const PROGRAMS: [&str; 7] = [
    "bundle", "ruby", "rails", "rackup", "puma", "unicorn", "thin",
];

pub(super) fn ruby_recipe(
    files: &RepositoryFiles,
    release: DebianRelease,
) -> Result<AppRecipe, String> {
    let (gemfile, lock) = (files.text("Gemfile"), files.text("Gemfile.lock"));
    let gemfile = Vec::from_iter(pin::lines_without_comments(&gemfile))
        .join("\n")
        .replace('\'', "\"");
    let uses = |gem: &str| {
        gemfile.contains(&format!("gem \"{gem}\"")) || lock.contains(&format!("\n    {gem} ("))
    };
    let (procfile, is_rails) = (ProcfileEntries::read(files), files.has("bin/rails"));
    let is_ruby =
        |web: &&str| files.has("config.ru") || PROGRAMS.iter().any(|name| has_call(web, name));
    let mut web = procfile.web().filter(is_ruby);
    let unused = web.take_if(|web| is_development_server(web));
    let script = files.first(&["app.rb", "server.rb", "main.rb"]);
    let start = match (web, files.has("config.ru"), script) {
        (Some(web), ..) => web.to_owned(),
        _ if is_rails => "bundle exec rails server -b 0.0.0.0 -p $PORT".to_owned(),
        (_, true, _) if uses("puma") => "bundle exec puma -b tcp://0.0.0.0:$PORT".to_owned(),
        (_, true, _) => "bundle exec rackup -o 0.0.0.0 -p $PORT".to_owned(),
        (.., Some(script)) => format!("bundle exec ruby {script}"),
        _ => return Err(
            "found no config.ru or app.rb; define a `web:` command for production in a Procfile"
                .to_owned(),
        ),
    };

    let image =
        other_version(files, &gemfile, &lock, release).map(|version| format!("ruby:{version}"));
    let native = NATIVE
        .iter()
        .filter(|(gem, _)| uses(gem))
        .map(|(_, package)| *package);
    let mut runtime = RecipeStage::with_tools(
        image,
        &TOOLS.into_iter().chain(native).collect::<Vec<&str>>(),
    );
    if uses("execjs") {
        runtime.run(
            "apt-get update && apt-get install -y --no-install-recommends nodejs",
            None,
        );
    }
    runtime.add_user();
    let install = "cd /app && bundle config set --local without development:test && bundle install";
    let reads_source = ["gemspec", "path", "eval", "require_relative", "File."];
    if !reads_source.iter().any(|word| gemfile.contains(word)) && !files.has("vendor/cache") {
        runtime.copy_files(&files.existing(&[
            "Gemfile",
            "Gemfile.lock",
            ".ruby-version",
            ".tool-versions",
        ]));
        runtime.run(install, None);
    }
    // The copy undoes what Bundler added to the lock file, such as this platform.
    runtime.copy_source(&[], Some("app"));
    runtime.run(install, None);
    let mut recipe = AppRecipe {
        runtime,
        env: [("RACK_ENV", "production".to_owned())].into(),
        notes: Vec::from_iter(unused.map(development_note)),
        ..AppRecipe::default()
    };
    if is_rails {
        add_rails(files, uses, &mut recipe);
    }
    let words: Vec<String> = start.split(' ').map(str::to_owned).collect();
    let port =
        port::in_text(&start.replace(" -p ", " --port ")).or_else(|| port::in_files(files, &words));
    recipe.listen_on(port.unwrap_or(3000));
    recipe.serve("web", start);
    procfile.add_others(&mut recipe, str::to_owned);
    Ok(recipe)
}

fn add_rails(files: &RepositoryFiles, uses: impl Fn(&str) -> bool, recipe: &mut AppRecipe) {
    let variables = [
        ("RAILS_ENV", "production"),
        ("RAILS_LOG_TO_STDOUT", "1"),
        ("RAILS_SERVE_STATIC_FILES", "1"),
    ];
    recipe
        .env
        .extend(variables.map(|(name, value)| (name, value.to_owned())));
    recipe.migrate = files
        .first(&["config/database.yml", "db/migrate"])
        .map(|_| "bundle exec rails db:prepare".to_owned());
    if recipe.migrate.is_some() && !files.has("config/database.yml") {
        let note = "there is no config/database.yml; set DATABASE_URL in the fleet's `settings`";
        recipe.notes.push(note.to_owned());
    }
    if files.has("app/assets")
        && ["propshaft", "sprockets", "sprockets-rails"]
            .into_iter()
            .any(&uses)
    {
        let command = "cd /app && RAILS_ENV=production SECRET_KEY_BASE=unused runuser -u app -- bundle exec rails assets:precompile";
        recipe.runtime.run(command, None);
    }
    let bundlers = [
        "jsbundling-rails",
        "cssbundling-rails",
        "webpacker",
        "shakapacker",
        "vite_rails",
    ];
    if let Some(gem) = bundlers.into_iter().find(|gem| uses(gem)) {
        recipe.notes.push(format!(
            "{gem} needs Node.js and a package manager; add a step that installs them"
        ));
    }
    let note = "Rails needs SECRET_KEY_BASE or RAILS_MASTER_KEY; add it to the fleet's `settings` as a secret";
    recipe.notes.push(note.to_owned());
}

/// The version to take from a registry, if Debian's does not do.
fn other_version(
    files: &RepositoryFiles,
    gemfile: &str,
    lock: &str,
    release: DebianRelease,
) -> Option<String> {
    let declared = gemfile.lines().find_map(|line| line.strip_prefix("ruby "));
    let terms: Vec<&str> = declared
        .unwrap_or_default()
        .split('"')
        .skip(1)
        .step_by(2)
        .collect();
    let pinned = pin::pinned_version(files, &[".ruby-version"], &["ruby"]);
    let locked = lock.split_once("\nRUBY VERSION\n").map(|(_, rest)| rest);
    let versions = [terms.first().copied(), pinned.as_deref(), locked]
        .into_iter()
        .flatten();
    let mut versions = versions.map(|text| {
        requirement::version_numbers(
            text.trim()
                .trim_start_matches("ruby")
                .trim_start_matches('-'),
        )
    });
    let debian = release.pick([3, 1], [3, 3]);
    let version = versions.find(|numbers| !numbers.is_empty()).or_else(|| {
        let mut required = terms.join(",").replace("~>", "~=");
        // A lock file does not say what its gems require.
        let bundler = lock
            .split_once("\nBUNDLED WITH\n")
            .map_or("", |(_, rest)| rest);
        if lock.contains("\n    railties (8") || requirement::version_numbers(bundler) >= vec![2, 6]
        {
            required.push_str(",>=3.2");
        }
        let mut series = [debian].into_iter().chain(REGISTRY_VERSIONS);
        series
            .find(|series| requirement::allows_series(&required, series))
            .map(Vec::from)
    })?;
    // Bundler insists on a patch level that the Gemfile names or reads.
    let fits = version.starts_with(&debian) && (declared.is_none() || version.len() == 2);
    let numbers: Vec<String> = version.iter().map(u32::to_string).collect();
    (!fits).then(|| numbers.join("."))
}
