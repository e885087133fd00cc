//! Projects whose pages need a build in another language, or a newer base.

use super::projects::check;

const VITE: &str = r#"{"scripts": {"build": "vite build"}}"#;

#[test]
fn go_builds_the_front_end_that_it_embeds() {
    let files = [
        ("go.mod", "module shop\n"),
        ("main.go", "package main\nfunc main() {}\n"),
        (
            "ui/serve.go",
            "package ui\n//go:embed build/*\nvar box embed.FS\n",
        ),
        ("ui/package.json", VITE),
        ("ui/yarn.lock", ""),
    ];
    let built = [
        "workdir: /app/ui",
        "yarn run build",
        "copy: { stage: assets",
    ];
    check(&files, &built, &[]);
    check(
        &[&files[..], &[("ui/build/.keep", "")]].concat(),
        &built,
        &[],
    );
    let committed = [&files[..], &[("ui/build/index.html", "")]].concat();
    check(&committed, &[], &["assets"]);
}

#[test]
fn php_builds_its_assets_after_composer() {
    let files = [("public/index.php", ""), ("package.json", VITE)];
    let copied = "stage: assets, from: /app, to: /app, exclude:";
    check(&files, &["npm run build", copied], &["composer"]);
    let manifest = r#"{"require": {"symfony/asset-mapper": "^7"}}"#;
    let files = [&files[..], &[("composer.json", manifest)]].concat();
    let steps = [
        "asset-map:compile",
        "copy: { stage: build, from: /app, to: /app }",
        "exclude: [vendor, node_modules]",
    ];
    check(&files, &steps, &[]);
}

#[test]
fn php_gets_the_first_base_with_a_version_that_it_accepts() {
    for (required, base, other) in [
        (">=8.1", "debian-12", "debian-13"),
        (">=8.4", "debian-13", "debian-12"),
        ("^7.4", "but debian-12 has 8.2", "debian-13"),
    ] {
        let manifest = format!(r#"{{"require": {{"php": "{required}"}}}}"#);
        let files = [("public/index.php", ""), ("composer.json", &manifest)];
        check(&files, &[base], &[other]);
    }
}

#[test]
fn a_theme_with_build_scripts_of_its_own_is_a_site() {
    let manifest = r#"{"scripts": {"build": "node make.js", "start": "browser-sync dist"}}"#;
    let files = [("package.json", manifest), ("dist/index.html", "")];
    check(
        &files,
        &["npm run build", "from: /app/dist"],
        &["npm start }"],
    );
}

#[test]
fn dotnet_deploys_the_project_that_has_pages() {
    let project =
        r#"<Project Sdk="Microsoft.NET.Sdk.Web"><TargetFramework>net8.0</TargetFramework>"#;
    let files = [
        ("Shop.sln", ""),
        ("Api/Api.csproj", project),
        ("Web/Web.csproj", project),
        ("Web/Pages/Index.cshtml", ""),
    ];
    check(
        &files,
        &["dotnet Web.dll", "Api.csproj is not deployed"],
        &[],
    );
}

#[test]
fn django_is_checked_under_a_name_that_it_accepts() {
    const DEBUG: &str = "DEBUG is on";
    for (settings, host, is_debug) in [
        (
            "DEBUG = True\nALLOWED_HOSTS = ['.shop.example']",
            "shop.example",
            true,
        ),
        (
            "DEBUG = env('DEBUG', 'True')\nALLOWED_HOSTS = ['a', '*']",
            "localhost",
            true,
        ),
        (
            "DEBUG = env('DEBUG') == 'True'\nALLOWED_HOSTS = []",
            "localhost",
            false,
        ),
    ] {
        let files = [
            ("manage.py", ""),
            ("shop/wsgi.py", "application = get_wsgi_application()\n"),
            ("shop/settings.py", settings),
        ];
        let notes = [DEBUG];
        let (present, absent) = notes.split_at(usize::from(is_debug));
        check(&files, &[&format!("host: {host},")], absent);
        check(&files, present, &[]);
    }
}

#[test]
fn settings_that_a_service_needs_are_named() {
    const HOSTS: &str = "not in ALLOWED_HOSTS";
    const MIGRATIONS: &str = "migrations do not run";
    let django = |settings| {
        [
            ("manage.py", ""),
            ("shop/wsgi.py", "application = get_wsgi_application()\n"),
            ("shop/settings.py", settings),
        ]
    };
    check(&django("ALLOWED_HOSTS = [domain]"), &[HOSTS], &[]);
    check(&django("ALLOWED_HOSTS = ['*']"), &[MIGRATIONS], &[HOSTS]);

    const SQLITE: &str = "shop/settings.py names SQLite";
    check(&django("ENGINE = 'db.sqlite3'"), &[SQLITE], &[]);
    let procfile = [(
        "Procfile",
        "web: python manage.py migrate && gunicorn shop.wsgi",
    )];
    let migrating = [&django("# sqlite")[..], &procfile].concat();
    check(&migrating, &[], &[MIGRATIONS, SQLITE]);

    const LOCAL_DB: &str = "Web/appsettings.json connects to LocalDB";
    let project =
        r#"<Project Sdk="Microsoft.NET.Sdk.Web"><TargetFramework>net8.0</TargetFramework>"#;
    let dotnet = |settings| {
        [
            ("Shop.sln", ""),
            ("Web/Web.csproj", project),
            ("Web/appsettings.json", settings),
        ]
    };
    let local = r#"{"ConnectionStrings": {"Shop": "Server=(LocalDB)\\shop"}}"#;
    check(&dotnet(local), &[LOCAL_DB], &[]);
    check(&dotnet("{}"), &[], &[LOCAL_DB, MIGRATIONS]);
}

#[test]
fn each_registry_image_has_its_own_reason() {
    let manifest = r#"{"scripts": {"build": "vite build"}, "devDependencies": {"vite": "^8.0.8"}}"#;
    let files = [
        ("go.mod", "module shop\ngo 1.25\n"),
        (
            "main.go",
            "package main\n//go:embed ui/dist\nfunc main() {}",
        ),
        ("ui/package.json", manifest),
    ];
    let reasons = ["uses golang:1.25. debian-12 has Node.js", "uses node:22. "];
    check(&files, &reasons, &[]);
}

#[test]
fn a_tool_that_needs_a_newer_node_gets_it_without_npms_lock_file() {
    let manifest = |version: &str| {
        format!(
            r#"{{"scripts": {{"build": "vite build"}}, "devDependencies": {{"vite": "{version}"}}}}"#
        )
    };
    let (new, old) = (manifest("^8.0.8"), manifest("~6.1"));
    let files = |text| {
        [
            ("package.json", text),
            ("yarn.lock", ""),
            ("index.html", ""),
        ]
    };
    check(&files(&new), &["\"node:22\""], &[]);
    check(&files(&old), &[], &["registry"]);
}
