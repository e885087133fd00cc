//! What each kind of repository gets. [`drafted`] also checks that both files are valid.

use super::drafted;

/// Each `present` text is in the pipeline, the fleet or the advice, and no `absent` one is.
#[track_caller]
pub(super) fn check(files: &[(&str, &str)], present: &[&str], absent: &[&str]) {
    let (pipeline, farm, advice) = drafted(files);
    let all = format!("{pipeline}\n{farm}\n{advice}");
    for text in present {
        assert!(all.contains(text), "`{text}` is missing in:\n{all}");
    }
    for text in absent {
        assert!(!all.contains(text), "`{text}` is in:\n{all}");
    }
}

#[test]
fn a_dockerfile_wins_and_gives_the_port() {
    let source = [("package.json", "{}"), ("server.js", "app.listen(4100)")];
    let with = |text| [&source[..], &[("Dockerfile", text)]].concat();
    check(
        &with("FROM node:22\nEXPOSE 443 7000\nCMD node server.js\n"),
        &["dockerfile: Dockerfile", "port: 7000", "`--project node`"],
        &["npm"],
    );
    check(
        &with("FROM node:22\nCMD npm start\n"),
        &["dockerfile:", "port: 4100"],
        &[],
    );
    check(
        &with("FROM node:22\n"),
        &["starts no service", "node server.js"],
        &["dockerfile:"],
    );
    check(&with("FROM nginx:1\n"), &["port: 80 "], &[]);
    check(
        &[("Containerfile", "FROM busybox\nCMD [\"sleep\", \"9\"]\n")],
        &["dockerfile: Containerfile", "does not expose a port"],
        &["listen:"],
    );
}

#[test]
fn node_installs_dependencies_apart_from_the_source() {
    let manifest = r#"{"scripts": {"start": "npm run serve", "serve": "node a.js", "migrate": "knex migrate:latest"},
        "dependencies": {"knex": "3"}}"#;
    check(
        &[
            ("package.json", manifest),
            ("package-lock.json", "{}"),
            ("a.js", "const port = process.env.PORT || 4000;"),
        ],
        &[
            "from: [package.json, package-lock.json]",
            "npm ci --omit=dev",
            "web: { command: npm start }",
            "migrate: { command: npm run migrate }",
            "- packages: [npm]",
            "port: 4000",
            "# hooks: { before: [migrate] }",
        ],
        &["build:", "registry"],
    );
    check(
        &[("package.json", "{}"), ("index.js", "")],
        &["node index.js", "port: 3000"],
        &["stages:"],
    );
}

#[test]
fn node_builds_with_the_version_and_manager_that_the_project_names() {
    let manifest = r#"{"engines": {"node": ">=22"}, "scripts": {"build": "tsc", "start": "node dist/a.js"},
        "dependencies": {"pg": "8"}, "devDependencies": {"typescript": "5"}}"#;
    let container = ["\"node:22\"", "\"node:22-slim\"", "stage: service, command"];
    check(&[("package.json", manifest)], &container, &["nodejs"]);
    for (lock, text, install) in [
        ("package-lock.json", "{}", "from: { stage: deps }"),
        ("pnpm-lock.yaml", "", "pnpm install --frozen-lockfile"),
        ("yarn.lock", "# v1\n", "yarn install --frozen-lockfile"),
        ("yarn.lock", "#\n__metadata:\n", "yarn install --immutable"),
    ] {
        let files = [("package.json", manifest), (lock, text)];
        check(&files, &[install, " run build"], &[]);
    }
    let lock = r#"{"packages": {"node_modules/a": {"engines": {"node": "^20.19 || >=24"}}}}"#;
    let manifest = r#"{"main": "a.js", "dependencies": {"a": "1"}}"#;
    let files = [
        ("package.json", manifest),
        ("package-lock.json", lock),
        ("a.js", ""),
    ];
    check(&files, &["\"node:24\""], &[]);
}

#[test]
fn node_keeps_what_scripts_need() {
    let manifest = r#"{"scripts": {"start": "tsx a.ts"}, "devDependencies": {"tsx": "4"}}"#;
    check(&[("package.json", manifest)], &["deps:"], &["--omit=dev"]);
    let manifest = r#"{"scripts": {"start": "node a.js", "postinstall": "node b.js"}}"#;
    check(&[("package.json", manifest)], &["npm prune"], &["deps:"]);
    let manifest = r#"{"scripts": {"start": "echo \"a: #1\", {b} && npm start"}}"#;
    check(&[("package.json", manifest)], &["packages: [npm]"], &[]);
    let manifest = r#"{"scripts": {"build": "vite build"}, "devDependencies": {"vite": "5"}}"#;
    check(
        &[("package.json", manifest), ("index.html", "")],
        &["from: /app/dist", "unit: nginx.service"],
        &["nodejs"],
    );
}

#[test]
fn a_procfile_names_services_and_the_migration() {
    let procfile = "web: gunicorn shop.wsgi\nqueue_1: celery worker\nrelease: ./up.sh\n# a: b\n";
    check(
        &[("requirements.txt", "gunicorn\n"), ("Procfile", procfile)],
        &["$PATH gunicorn shop.wsgi", "queue-1: {", "$PATH ./up.sh"],
        &["release:", "pip install gunicorn"],
    );
}

#[test]
fn python_finds_the_application_and_its_server() {
    let django = [
        ("requirements.txt", "Django\npsycopg2==2.9\n"),
        ("manage.py", ""),
        ("shop/wsgi.py", "application = get_wsgi_application()\n"),
        ("package.json", "{}"),
    ];
    let parts = [
        "shop.wsgi:application",
        "pip install gunicorn",
        "libpq-dev",
        "manage.py migrate",
    ];
    check(&django, &parts, &["npm", "collectstatic", "registry"]);
    let newer = [("requirements.txt", "Django[argon2]==6.1\nwhitenoise\n")];
    check(&[&django[..], &newer].concat(), &["python:3.13"], &[]);
    let fastapi = [
        (
            "pyproject.toml",
            "[project]\nrequires-python = \">=3.12\"\n",
        ),
        ("src/shop/main.py", "api: FastAPI = fastapi.FastAPI()\n"),
    ];
    let parts = ["--app-dir src shop.main:api", "python:3.13-slim"];
    check(&fastapi, &parts, &[]);
    let factory = "import flask\ndef create_app():\n    app = Flask(__name__)\n";
    for (manifest, text, install) in [
        ("requirements.txt", "psycopg2-binary", "-r requirements.txt"),
        ("Pipfile", "", "pipenv install"),
        ("setup.py", "", "pip install ."),
        ("pyproject.toml", "[tool.poetry]", "poetry install"),
        ("uv.lock", "", "uv sync"),
    ] {
        let files = [
            ("pyproject.toml", ""),
            (manifest, text),
            ("shop/__init__.py", factory),
        ];
        check(&files, &[install, "'shop:create_app()'"], &["gcc"]);
    }
}

#[test]
fn go_builds_the_server_among_several_programs() {
    let program = "package main\nfunc main() {}\n";
    let server = "package main\nfunc main() {\n\thttp.ListenAndServe(\":9090\", nil)\n}\n";
    let mut files = vec![
        ("go.mod", "module a\n\ngo 1.19\n"),
        ("cmd/admin/main.go", program),
        ("cmd/shop/main.go", server),
        ("templates/a.html", ""),
    ];
    let parts = [
        "golang-go",
        "./cmd/shop",
        "port: 9090",
        "\"**/*.go\"], owner: app",
    ];
    check(&files, &parts, &["gcc"]);
    files.extend([("go.mod", "go 1.23.4\n"), ("main.go", program)]);
    check(&files, &["\"golang:1.23\"", "/out/server .,"], &[]);
}

#[test]
fn java_runs_a_bundle_or_a_main_class() {
    let main = (
        "src/main/java/a/Shop.java",
        "package a;\nclass Shop { public static void main(String[] args) {} }",
    );
    let parts = [
        "copy-dependencies",
        "'/app/*' a.Shop",
        "default-jre-headless",
    ];
    check(&[("pom.xml", "<dependency>"), main], &parts, &["registry"]);
    let spring = [
        (
            "pom.xml",
            "<java.version>21</java.version> spring-boot-maven-plugin",
        ),
        (
            "src/main/resources/application.properties",
            "server.port=8090",
        ),
    ];
    let parts = ["temurin-21", "temurin:21-jre", "java -jar", "port: 8090"];
    check(&spring, &parts, &["default-jdk"]);
    let script = ("build.gradle.kts", "plugins { application }");
    check(&[script, main], &["gradle:jdk17", "installDist"], &[]);
    let wrapped = [
        ("build.gradle", "id 'org.springframework.boot'"),
        ("gradle/wrapper/gradle-wrapper.jar", ""),
    ];
    check(&wrapped, &["sh gradlew --no-daemon bootJar"], &["registry"]);
}

#[test]
fn php_gets_its_extensions_and_both_servers() {
    let manifest = r#"{"require": {"php": "^8.3", "ext-intl": "*", "ext-json": "*"}}"#;
    check(
        &[
            ("composer.json", manifest),
            ("public/index.php", ""),
            ("artisan", ""),
            (".env.example", "SESSION_DRIVER=database\n"),
        ],
        &[
            "php-intl",
            "root /app/public;",
            "php8.4-fpm.service",
            "artisan migrate",
            "APP_ENV: production",
            "sets DB_CONNECTION",
            "from: debian-13",
        ],
        &["php-json"],
    );
    check(
        &[("index.php", "")],
        &["root /app;", "vendor/"],
        &["stages:"],
    );
}

#[test]
fn a_repository_without_a_service_gets_the_starter_and_the_reason() {
    for (file, text, reason) in [
        ("package.json", "{", "not valid JSON"),
        ("package.json", "[]", "no `start` script"),
        ("go.mod", "", "no `package main`"),
        ("pom.xml", "", "`main` method"),
        ("composer.json", "{}", "no index.php"),
        ("requirements.txt", "", "Procfile"),
        ("Dockerfile", "FROM a\nFETCH b\n", "FETCH"),
    ] {
        check(
            &[(file, text)],
            &[reason, "/etc/motd", "kind: Fleet"],
            &["services:"],
        );
    }
}

#[test]
fn a_pinned_version_is_read_in_each_of_its_forms() {
    for (path, text) in [
        (".python-version", "# The version.\n\n3.14\n"),
        (".python-version", "cpython@3.14t # free-threaded\r\n"),
        ("runtime.txt", "# Heroku\npython-3.14.0rc1\n"),
        (".tool-versions", "nodejs 20.1.0\npython 3.14.1\n"),
    ] {
        let files = [("requirements.txt", ""), ("app.py", ""), (path, text)];
        let note = "debian-12 has Python 3.11";
        check(&files, &["\"python:3.14\"", note], &[]);
    }
    let old = [("setup.py", ""), ("app.py", ""), ("runtime.txt", "2.7")];
    check(
        &old,
        &["no known Python version satisfies 2.7"],
        &["registry"],
    );
    for text in ["# Node 18 is too old\nv20.11.0 # LTS\n", "lts/Iron\n"] {
        let files = [("package.json", "{}"), ("index.js", ""), (".nvmrc", text)];
        check(&files, &["uses node:20-slim"], &[]);
    }
}

#[test]
fn comments_in_manifests_have_no_effect() {
    let requirements = "#psycopg[binary]\nflask # not git+https or uwsgi\n# django>=6\n";
    let python = [("requirements.txt", requirements), ("app.py", "")];
    check(
        &python,
        &["python3-venv"],
        &["gcc", "libpq", "git]", "registry"],
    );
    let module = "go 1.23 // at least\n// github.com/mattn/go-sqlite3\n";
    let go = [
        ("go.mod", module),
        ("main.go", "package main\nfunc main() {}"),
    ];
    check(
        &go,
        &["go.mod requires", "uses golang:1.23."],
        &["bookworm"],
    );
    let pom = "<!-- <java.version>25</java.version>\n--> spring-boot-maven-plugin";
    check(&[("pom.xml", pom)], &["java -jar"], &["registry"]);
}

#[test]
fn django_collects_static_files_if_its_settings_have_a_place_for_them() {
    let project = |requirements, settings, web| {
        [
            ("requirements.txt", requirements),
            ("manage.py", ""),
            ("shop/settings.py", settings),
            ("Procfile", web),
        ]
    };
    let (root, web) = ("STATIC_ROOT = 'static'\n", "web: gunicorn shop.wsgi");
    let strict = "collectstatic --noinput || exit; ";
    let served = project("whitenoise", root, web);
    check(&served, &[strict, "; exec env PATH"], &["WhiteNoise"]);
    let compound = project("whitenoise", root, "web: cd shop && gunicorn wsgi");
    check(&compound, &[strict, "; export PATH"], &[]);
    let unserved = project("django", root, web);
    check(
        &unserved,
        &["--noinput || true; exec", "add WhiteNoise"],
        &[],
    );
    let unset = project("whitenoise", "# STATIC_ROOT = 'a'\n", web);
    check(&unset, &[], &["collectstatic"]);
}

#[test]
fn a_directory_without_a_project_names_those_below_it() {
    check(&[], &["no Dockerfile"], &["subdirectories"]);
    let files = [
        ("vote/requirements.txt", ""),
        ("vote/Dockerfile", ""),
        ("vote/ui/package.json", ""),
        ("services/api/go.mod", ""),
    ];
    let found = "subdirectories: vote/Dockerfile, services/api/go.mod.";
    check(&files, &[found], &[]);
}

#[test]
fn only_a_service_that_speaks_http_is_checked_with_it() {
    let (surge, lenient, note) = (
        "maxUnavailable: 0, maxSurge: 1",
        "\"<500\"",
        "no `health.http`",
    );
    let node = |source| [("package.json", "{}"), ("server.js", source)];
    check(
        &node("net.createServer(); app.listen(4000)"),
        &[surge, lenient],
        &[note],
    );
    check(
        &node("net.createServer().listen(4000)"),
        &[surge, note],
        &[lenient],
    );
    for text in [
        "FROM a\nEXPOSE 6379\n",
        "FROM a\nEXPOSE 80\nHEALTHCHECK CMD true\n",
    ] {
        check(&[("Dockerfile", text)], &[surge, note], &[lenient]);
    }
}

#[test]
fn access_rules_in_any_directory_select_apache() {
    let index = ("www/index.php", "");
    check(&[index], &["root /app/www;", "nginx.service"], &["apache2"]);
    for rules in [".htaccess", "www/docs/.old/build/.htaccess"] {
        check(
            &[index, (rules, "")],
            &["DocumentRoot /app/www\n", "apache2.service"],
            &["nginx", "fpm"],
        );
    }
}

#[test]
fn node_starts_through_its_package_manager() {
    let manifest = r#"{"scripts": {"prestart": "tsc", "start": "node a.js"}, "devDependencies": {"typescript": "5"}}"#;
    check(
        &[("package.json", manifest)],
        &["command: npm start", "deps:"],
        &["a.js", "--omit=dev"],
    );
    let in_image =
        |package: &str| format!("\n    - run: {{ command: npm install --global --force {package},");
    for (lock, start, package) in [
        ("yarn.lock", "yarn start", "yarn@1"),
        ("pnpm-lock.yaml", "pnpm start", "pnpm@9"),
    ] {
        check(
            &[("package.json", manifest), (lock, "")],
            &[start, &in_image(package)],
            &[],
        );
    }
    let manifest = r#"{"scripts": {"start": "yarn run serve --quiet", "serve": "node a.js"}}"#;
    check(&[("package.json", manifest)], &[&in_image("yarn@1")], &[]);
}

#[test]
fn a_development_server_is_replaced_or_refused() {
    let angular = r#"{"projects": {"a": {"projectType": "application", "architect": {"build": {"builder": "@angular/build:application"}}}}}"#;
    let vite = "export default { base: '/shop/', build: { outDir: './www' } }";
    for (start, build, package, file, result) in [
        (
            "ng serve",
            "ng build",
            "a",
            ("angular.json", angular),
            "from: /app/dist/a/browser,",
        ),
        (
            "vite",
            "tsc && vite build",
            "a",
            ("vite.config.ts", vite),
            "from: /app/www,",
        ),
        (
            "vite",
            "vite build",
            "a",
            ("vite.config.ts", vite),
            "built for /shop/",
        ),
        (
            "react-scripts start",
            "react-scripts build",
            "a",
            ("src/index.js", ""),
            "$uri/ /index.html",
        ),
        (
            "vite & node api/a.js",
            "vite build",
            "a",
            ("api/a.js", "express().listen(4000)"),
            "command: node api/a.js",
        ),
        ("astro dev", "astro build", "a", ("a", ""), "$uri/ =404"),
        (
            "next dev",
            "next build",
            "next",
            ("a", ""),
            "$PATH next start",
        ),
        (
            "next",
            "next build",
            "next",
            ("next.config.js", "output: 'export'"),
            "from: /app/out,",
        ),
        (
            "nodemon bin/www",
            "vite build",
            "a",
            ("bin/www", ""),
            "command: node bin/www",
        ),
        (
            "vite dev",
            "vite build",
            "@sveltejs/kit",
            ("a", ""),
            "@sveltejs/adapter-node; use that adapter",
        ),
        (
            "live-server",
            "make",
            "live-server",
            ("a", ""),
            "add a script `start:prod`",
        ),
    ] {
        let manifest = serde_json::json!({
            "scripts": { "start": "npm run dev", "dev": start, "build": build },
            "dependencies": { package: "1" },
        });
        let files = [
            ("package.json", &*manifest.to_string()),
            ("index.html", ""),
            file,
        ];
        check(
            &files,
            &[result, "development server"],
            &["command: npm start"],
        );
    }
    let flask = ("app.py", "app = Flask(__name__)\napp.run(debug=True)\n");
    for web in ["web: flask run", "web: python app.py"] {
        check(
            &[("requirements.txt", ""), flask, ("Procfile", web)],
            &["/gunicorn", "development server"],
            &[],
        );
    }
    check(
        &[("Dockerfile", "FROM a\nCMD [\"ng\", \"serve\"]\n")],
        &["development server"],
        &[],
    );
}

#[test]
fn a_compiled_program_keeps_its_files_and_names_unused_commands() {
    let files = [
        ("pom.xml", "spring-boot-maven-plugin"),
        ("Procfile", "queue: java Queue"),
    ];
    check(
        &files,
        &[
            "\"**/*.kt\"], owner: app",
            "`queue: java Queue` is not used",
        ],
        &[],
    );
}

#[test]
fn a_plain_site_is_served_unless_it_is_source_code() {
    check(
        &[("public/index.html", "")],
        &["root /app/public;", "=404", "will be public"],
        &["php"],
    );
    let page = ("index.html", "");
    check(
        &[page, (".htaccess", "")],
        &["packages: [apache2]"],
        &["nginx"],
    );
    let tools = ("package.json", r#"{"scripts": {"start": "live-server"}}"#);
    check(&[page, tools, ("app.js", "")], &["nginx.service"], &["npm"]);
    for source in ["mail/send.php", "src/main.rs", "_config.yml"] {
        check(
            &[page, (source, "")],
            &[source, "`--project site`"],
            &["nginx"],
        );
    }
}

#[test]
fn ruby_finds_its_server_and_version() {
    let rack = ("config.ru", "");
    check(
        &[("Gemfile", "gem 'puma'\ngem 'pg'\n# gem 'mysql2'"), rack],
        &["exec puma", "libpq-dev", "RACK_ENV: production"],
        &["registry", "mariadb"],
    );
    for (gemfile, other, image) in [
        ("ruby '3.1.4'", rack, "\"ruby:3.1.4\""),
        ("ruby '~> 3.3.0'", rack, "\"ruby:3.3\""),
        (
            "ruby file: '.ruby-version'",
            (".ruby-version", "ruby-3.2.2\n"),
            "\"ruby:3.2.2\"",
        ),
        (
            "ruby '>= 3.2', '< 4'",
            ("Gemfile.lock", "\nRUBY VERSION\n   ruby 3.4.1p0\n"),
            "\"ruby:3.4.1\"",
        ),
    ] {
        check(
            &[("Gemfile", gemfile), rack, other],
            &[image, "exec rackup"],
            &[],
        );
    }
    let rails = [
        ("Gemfile", "gem 'propshaft'"),
        ("bin/rails", ""),
        ("app/assets/a.css", ""),
        ("config/database.yml", ""),
    ];
    check(
        &rails,
        &[
            "rails server",
            "assets:precompile",
            "db:prepare",
            "needs SECRET_KEY_BASE",
        ],
        &[],
    );
    let node = [
        ("Gemfile", ""),
        ("package.json", "{}"),
        ("Procfile", "web: node a.js"),
    ];
    check(&node, &["Found package.json"], &["bundle"]);
}

#[test]
fn dotnet_publishes_the_web_project_of_a_solution() {
    let web = (
        "src/Shop/Shop.Web.csproj",
        "<Project Sdk=\"Microsoft.NET.Sdk.Web\"><!-- <AssemblyName>a</AssemblyName> -->",
    );
    check(&[web], &["subdirectories: src/Shop/Shop.Web.csproj"], &[]);
    let mut files = vec![
        ("Shop.sln", ""),
        ("src/Core/Core.csproj", ""),
        web,
        ("Dockerfile.linux", ""),
    ];
    check(&files, &["has no TargetFramework", "Dockerfile.linux"], &[]);
    files.push((
        "src/Directory.Build.props",
        "<TargetFrameworks>net48;net10.0;net8.0</TargetFrameworks>",
    ));
    check(
        &files,
        &[
            "sdk:10.0\"",
            "aspnet:10.0\"",
            "publish src/Shop/Shop.Web.csproj",
            "dotnet Shop.Web.dll",
        ],
        &["useradd"],
    );
    files.push(("global.json", r#"{"sdk": {"version": "10.0.100"}}"#));
    check(&files, &["sdk:10.0.100\"", "aspnet:10.0\""], &[]);
}

#[test]
fn a_streamlit_page_runs_under_its_server() {
    let files = [
        ("requirements.txt", "streamlit"),
        ("app.py", "import streamlit as st"),
    ];
    check(&files, &["streamlit run app.py", "port: 8501"], &[]);
}

#[test]
fn a_script_that_launches_a_development_server_is_not_deployed() {
    let manifest =
        r#"{"scripts": {"start": "node go.js"}, "devDependencies": {"browser-sync": "3"}}"#;
    let files = [
        ("package.json", manifest),
        ("go.js", "require('browser-sync').init()"),
    ];
    check(&files, &["only a development server"], &["npm start"]);
}

#[test]
fn vite_builds_for_the_place_where_the_site_is_served() {
    let config = (
        "vite.config.js",
        "export default { base: 'https://pages.test/shop/' }",
    );
    let site = |manifest| [("package.json", manifest), ("index.html", ""), config];
    let (option, note) = ("npm run build -- --base=/", "correct its base path");
    check(
        &site(r#"{"scripts": {"build": "tsc && vite build"}}"#),
        &[option],
        &[note],
    );
    check(
        &site(r#"{"scripts": {"build": "vite build && cp a dist"}}"#),
        &[note],
        &[option],
    );
}

#[test]
fn gunicorn_gets_threads_unless_the_project_configures_it() {
    let mut files = vec![
        ("requirements.txt", "flask"),
        ("app.py", "app = Flask(__name__)"),
    ];
    check(&files, &["gunicorn --threads 8"], &[]);
    files.push(("gunicorn.conf.py", ""));
    check(&files, &["gunicorn --bind"], &["--threads"]);
}
