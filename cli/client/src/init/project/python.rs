//! A Python application runs from a virtual environment that a stage builds.

mod django;

use self::django::DjangoSettings;
use crate::init::command::{development_note, is_development_server};
use crate::init::procfile::ProcfileEntries;
use crate::init::recipe::{AppRecipe, DebianRelease, RecipeStage, shell_word, with_path};
use crate::init::repository::RepositoryFiles;
use crate::init::{pin, port, requirement};

pub(super) const MANIFESTS: [&str; 5] = [
    "requirements.txt",
    "pyproject.toml",
    "Pipfile",
    "setup.py",
    "manage.py",
];

/// The minor versions of Python 3 to take from a registry, in order of preference.
const REGISTRY_VERSIONS: [u32; 11] = [13, 12, 14, 11, 10, 9, 8, 7, 15, 16, 6];
/// Dependencies without wheels, with the packages to build and to run them.
const NATIVE: [(&str, &str, &str); 4] = [
    ("psycopg2", "libpq-dev", "libpq5"),
    ("psycopg", "libpq-dev", "libpq5"),
    ("mysqlclient", "libmariadb-dev", "libmariadb3"),
    ("uwsgi", "libpcre2-dev", "libpcre2-8-0"),
];
const BIN: &str = "/opt/venv/bin";
const CACHE: Option<&str> = Some("/root/.cache");

/// How the application starts.
struct PythonStart {
    command: String,
    port: u16,
    /// A server that the command needs and the application may not list.
    server: Option<&'static str>,
}

pub(super) fn python_recipe(
    files: &RepositoryFiles,
    release: DebianRelease,
) -> Result<AppRecipe, String> {
    let procfile = ProcfileEntries::read(files);
    let mut web = procfile.web();
    let unused = web.take_if(|web| starts_development_server(files, web));
    let mut notes = Vec::from_iter(unused.map(development_note));
    let start = detect_start_command(files, web).ok_or(
        "found no Django, Flask or FastAPI application and no app.py, main.py or server.py; \
         define a `web:` command for production in a Procfile",
    )?;
    let project = toml::from_str::<toml::Table>(&files.text("pyproject.toml"));
    let project = project.map_err(|error| format!("pyproject.toml: {}", error.message()))?;
    let declared = MANIFESTS.map(|path| files.text(path)).join("\n");
    let declared = Vec::from_iter(pin::lines_without_comments(&declared)).join("\n");
    let declared = declared.to_lowercase();
    let declares = |name: &str| {
        let mut words = declared.split(|c: char| !c.is_alphanumeric() && c != '-' && c != '_');
        words.any(|word| word == name)
    };
    let native: Vec<_> = NATIVE.iter().filter(|(name, ..)| declares(name)).collect();
    let (mut tools, mut libraries) = (vec!["python3-venv"], vec!["python3"]);
    if !native.is_empty() {
        tools.extend(["gcc", "libc6-dev", "pkg-config", "python3-dev"]);
        tools.extend(native.iter().map(|(_, tool, _)| *tool));
        libraries.extend(native.iter().map(|(.., library)| *library));
    }
    if declared.contains("git+") {
        tools.push("git");
    }
    tools.dedup();
    libraries.dedup();

    let minor = other_version(files, &project, release).unwrap_or_else(|note| {
        notes.push(note);
        None
    });
    let image = minor.map(|minor| format!("python:3.{minor}"));
    let mut build = RecipeStage::with_tools(image.clone(), &tools);
    build.step("workdir: /app");
    build.run("python3 -m venv /opt/venv", None);
    add_install_steps(files, &project, &mut build);
    if let Some(server) = start.server.filter(|server| !declares(server)) {
        build.run(&format!("{BIN}/pip install {server}"), CACHE);
    }
    // Only the full image has the libraries of native dependencies.
    let variant = if native.is_empty() { "-slim" } else { "" };
    let mut runtime = RecipeStage::with_tools(image.map(|image| image + variant), &libraries);
    runtime.add_user();
    runtime.step("copy: { stage: build, from: /opt/venv, to: /opt/venv }");
    runtime.copy_source(&[], Some("app"));

    let mut recipe = AppRecipe {
        stages: vec![("build", build)],
        runtime,
        env: [("PYTHONUNBUFFERED", "1".to_owned())].into(),
        notes,
        ..AppRecipe::default()
    };
    let mut command = start.command;
    let django = files.has("manage.py").then(|| DjangoSettings::read(files));
    if let Some(django) = &django {
        recipe.health_host = django.allowed_host();
        if !django.allows_any_host() {
            let note = "Django answers 400 to a host name that is not in ALLOWED_HOSTS; make sure \
                that it lists your visitors' and the one in `health.http`, or the check passes \
                without reaching your code";
            recipe.notes.push(note.to_owned());
        }
        if django.debugs_by_default() {
            let note = "Django's DEBUG is on by default, which shows visitors your code and \
                settings; turn it off before the service is public";
            recipe.notes.push(note.to_owned());
        }
    }
    if django.is_some_and(|django| django.has_static_root()) && !command.contains("collectstatic") {
        // Collecting loads the settings, which only a fleet has. Without WhiteNoise the service may
        // not need the files, so a failure does not stop it.
        let is_served = declares("whitenoise") || declares("django-heroku");
        let on_failure = if is_served { " || exit" } else { " || true" };
        let exec = if command.starts_with("export ") {
            ""
        } else {
            "exec "
        };
        command =
            format!("{BIN}/python manage.py collectstatic --noinput{on_failure}; {exec}{command}");
        if !is_served {
            let note = "Django's static files will not be served; add WhiteNoise to the project";
            recipe.notes.push(note.to_owned());
        }
    }
    recipe.serve("web", command);
    recipe.listen_on(start.port);
    if files.has("manage.py") {
        recipe.migrate = Some(format!("{BIN}/python manage.py migrate --noinput"));
    } else if files.has("alembic.ini") {
        recipe.migrate = Some(format!("{BIN}/alembic upgrade head"));
    }
    procfile.add_others(&mut recipe, |command| with_path(BIN, command));
    Ok(recipe)
}

fn starts_development_server(files: &RepositoryFiles, command: &str) -> bool {
    let calls_run = |path: &str| {
        find_web_application(files, path).is_some_and(|(server, _, object)| {
            server == "gunicorn" && files.text(path).contains(&format!("{object}.run("))
        })
    };
    is_development_server(command) || command.split(' ').any(calls_run)
}

fn toml_value_at<'a>(table: &'a toml::Table, path: &[&str]) -> Option<&'a toml::Value> {
    let (first, rest) = path.split_first()?;
    (rest.iter()).try_fold(table.get(*first)?, |value, key| value.get(*key))
}

/// The minor version to take from a registry, if Debian's does not do. The error is a note.
fn other_version(
    files: &RepositoryFiles,
    project: &toml::Table,
    release: DebianRelease,
) -> Result<Option<u32>, String> {
    let pipfile: toml::Table = toml::from_str(&files.text("Pipfile")).unwrap_or_default();
    let keys = [
        toml_value_at(project, &["project", "requires-python"]),
        toml_value_at(project, &["tool", "poetry", "dependencies", "python"]),
        toml_value_at(&pipfile, &["requires", "python_version"]),
    ];
    let pinned = pin::pinned_version(files, &[".python-version", "runtime.txt"], &["python"]);
    let mut version_requirements: Vec<&str> =
        keys.into_iter().filter_map(|key| key?.as_str()).collect();
    // A name may come first, as in `python-3.12.1` or `cpython@3.12`.
    let is_name = |c: char| c.is_ascii_alphabetic() || c == '-' || c == '@';
    version_requirements.extend(
        pinned
            .as_deref()
            .map(|text| text.trim_start_matches(is_name)),
    );
    let requirements = files.text("requirements.txt").to_lowercase();
    let has_django_6 = pin::lines_without_comments(&requirements).any(is_django_6);
    version_requirements.extend(has_django_6.then_some(">=3.12"));
    let fits = |minor: &u32| {
        (version_requirements.iter()).all(|text| requirement::allows_series(text, &[3, *minor]))
    };
    if fits(&release.pick(11, 13)) {
        return Ok(None);
    }
    let minor = REGISTRY_VERSIONS.into_iter().find(fits);
    minor.map(Some).ok_or_else(|| {
        let version_requirements = version_requirements.join(" and ");
        format!(
            "no known Python version satisfies {}, so the pipeline uses Debian's version",
            version_requirements.escape_debug()
        )
    })
}

/// Whether a requirement asks for Django 6 or later. requirements.txt cannot name a Python version.
fn is_django_6(line: &str) -> bool {
    let Some((name, version)) = line.split_once('=') else {
        return false;
    };
    let name = name.split(['[', '>', '~', ' ']).next();
    let version = requirement::version_numbers(version.trim_start_matches('='));
    name == Some("django") && version.first().is_some_and(|major| *major >= 6)
}

/// Adds the steps that install the dependencies into /opt/venv.
fn add_install_steps(files: &RepositoryFiles, project: &toml::Table, build: &mut RecipeStage) {
    let is_poetry =
        files.has("poetry.lock") || toml_value_at(project, &["tool", "poetry"]).is_some();
    let tool = |name: &str, command: &str| {
        format!(
            "python3 -m venv /opt/tool\n/opt/tool/bin/pip install {name}\n\
             VIRTUAL_ENV=/opt/venv /opt/tool/bin/{name} {command}"
        )
    };
    let requirements = files.text("requirements.txt");
    let is_package = project.contains_key("build-system") || files.has("setup.py");
    // The files that the command reads. Without any, it reads the whole source.
    let (inputs, command): (&[&str], String) = if files.has("uv.lock") {
        let command = tool("uv", "sync --active --frozen --inexact --no-dev");
        let inputs: &[&str] = &["pyproject.toml", "uv.lock"];
        (if is_package { &[] } else { inputs }, command)
    } else if is_poetry {
        let command = tool("poetry", "install --only main --no-root");
        (&["pyproject.toml", "poetry.lock"], command)
    } else if files.has("requirements.txt") {
        let names_files = requirements
            .lines()
            .any(|line| line.starts_with(['-', '.']));
        let inputs: &[&str] = &["requirements.txt"];
        let command = format!("{BIN}/pip install -r requirements.txt");
        (if names_files { &[] } else { inputs }, command)
    } else if files.has("Pipfile") {
        (&["Pipfile", "Pipfile.lock"], tool("pipenv", "install"))
    } else if is_package {
        (&[], format!("{BIN}/pip install ."))
    } else if project.contains_key("project") {
        let command = tool("uv", "pip install -r pyproject.toml");
        (&["pyproject.toml"], command)
    } else if files.has("manage.py") {
        return build.run(&format!("{BIN}/pip install django"), CACHE);
    } else {
        return;
    };
    match inputs {
        [] => build.copy_source(&[], None),
        _ => build.copy_files(&files.existing(inputs)),
    }
    build.run(&command, CACHE);
}

fn detect_start_command(files: &RepositoryFiles, web: Option<&str>) -> Option<PythonStart> {
    let sources = files.sources(&[".py"]);
    let script = files.first(&["app.py", "main.py", "server.py"]);
    let port_of = |path: &str| port::in_text(&files.text(path));
    if let Some(web) = web {
        let script_file = web.split(' ').find(|word| word.ends_with(".py"));
        let port = port::in_text(web).or_else(|| script_file.and_then(port_of));
        return Some(PythonStart {
            command: with_path(BIN, web),
            port: port.unwrap_or(8000),
            server: None,
        });
    }
    if let Some((server, path, object)) = sources
        .iter()
        .find_map(|path| find_web_application(files, path))
    {
        let (folder, path) = match path.strip_prefix("src/") {
            Some(path) => ("src", path),
            None => (".", path),
        };
        let module = path.trim_end_matches(".py").trim_end_matches("/__init__");
        let target = shell_word(&format!("{}:{object}", module.replace('/', ".")));
        let options = match server {
            "uvicorn" => "--host 0.0.0.0 --port $PORT --app-dir",
            _ if files.has("gunicorn.conf.py") => "--bind 0.0.0.0:$PORT --pythonpath",
            // With one thread, a slow request would also block the health check.
            _ => "--threads 8 --bind 0.0.0.0:$PORT --pythonpath",
        };
        return Some(PythonStart {
            command: format!("{BIN}/{server} {options} {folder} {target}"),
            port: 8000,
            server: Some(server),
        });
    }
    let mut pages = ["streamlit_app.py"].into_iter().chain(script);
    if let Some(page) = pages.find(|path| files.text(path).contains("import streamlit")) {
        return Some(PythonStart {
            command: format!(
                "{BIN}/streamlit run {page} --server.port $PORT --server.headless true"
            ),
            port: 8501,
            server: Some("streamlit"),
        });
    }
    script.map(|script| PythonStart {
        command: format!("{BIN}/python {script}"),
        port: port_of(script).unwrap_or(8000),
        server: None,
    })
}

/// The server for the WSGI or ASGI application in a file, the file, and the application's name.
fn find_web_application<'a>(
    files: &RepositoryFiles,
    path: &'a str,
) -> Option<(&'static str, &'a str, String)> {
    let text = files.text(path);
    let assigned = text.lines().find_map(|line| {
        let (name, value) = line.split_once('=')?;
        let name = name.split(':').next()?.trim_end();
        let (callee, _) = value.split_once('(')?;
        let server = match callee.trim().rsplit('.').next()? {
            "FastAPI" | "Starlette" | "Quart" | "Litestar" => "uvicorn",
            "Flask" | "Bottle" | "get_wsgi_application" => "gunicorn",
            _ => return None,
        };
        let is_global = name.chars().all(|c| c.is_alphanumeric() || c == '_');
        is_global.then(|| (server, path, name.to_owned()))
    });
    let has_factory = text.contains("\ndef create_app(") && text.contains("Flask(");
    assigned.or_else(|| has_factory.then(|| ("gunicorn", path, "create_app()".to_owned())))
}
