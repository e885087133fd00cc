//! Maven and Gradle projects. The build puts what the service needs into /out.

use crate::init::procfile::ProcfileEntries;
use crate::init::recipe::{AppRecipe, DebianRelease, RecipeStage, shell_word};
use crate::init::repository::RepositoryFiles;
use crate::init::{pin, port, requirement};

pub(super) const GRADLE_FILES: [&str; 4] = [
    "build.gradle",
    "build.gradle.kts",
    "settings.gradle",
    "settings.gradle.kts",
];

/// Texts that precede the Java version in a build file.
const VERSION_KEYS: [&str; 9] = [
    "<maven.compiler.release>",
    "<maven.compiler.target>",
    "<java.version>",
    "<release>",
    "<target>",
    "JavaLanguageVersion.of(",
    "JavaVersion.VERSION_",
    "jvmToolchain(",
    "sourceCompatibility",
];
const RUN_JAR: &str = "java -jar app.jar";
const NO_MAIN: &str = "no class has a `main` method";

pub(super) fn maven_recipe(
    files: &RepositoryFiles,
    release: DebianRelease,
) -> Result<AppRecipe, String> {
    let poms = read_build_files(files, &["pom.xml"]);
    let version = other_version(&poms, release);
    let image = version.map(|version| format!("maven:3-eclipse-temurin-{version}"));
    let build = RecipeStage::with_tools(image, &["default-jdk-headless", "maven"]);
    let package = "mvn --batch-mode -DskipTests package";
    let bundlers = [
        "spring-boot-maven-plugin",
        "micronaut-maven-plugin",
        "maven-shade-plugin",
        "jar-with-dependencies",
    ];
    let (script, start) = if poms.contains("quarkus-maven-plugin") {
        let script = format!("{package}\ncp -r target/quarkus-app /out");
        (script, "java -jar quarkus-run.jar".to_owned())
    } else if bundlers.iter().any(|plugin| poms.contains(plugin)) {
        let start = match poms.contains("spring-boot") || poms.contains("ainClass>") {
            true => RUN_JAR.to_owned(),
            false => run_main_class(files)?,
        };
        (format!("{package}\n{}", take_largest("target")), start)
    } else {
        // A project without dependencies then needs no further plugin.
        let dependencies = match poms.contains("<dependency>") {
            true => " dependency:copy-dependencies -DincludeScope=runtime -DoutputDirectory=/out",
            false => "",
        };
        let script = format!("{package}{dependencies}\n{}", take_all("target"));
        (script, run_main_class(files)?)
    };
    let build = finish_build(build, &script, "/root/.m2");
    Ok(java_recipe(files, build, version, start))
}

pub(super) fn gradle_recipe(
    files: &RepositoryFiles,
    release: DebianRelease,
) -> Result<AppRecipe, String> {
    let scripts = read_build_files(files, &GRADLE_FILES);
    let version = other_version(&scripts, release);
    let (image, program) = match (files.has("gradle/wrapper/gradle-wrapper.jar"), version) {
        (true, None) => (None, "sh gradlew"),
        (true, Some(version)) => (Some(format!("eclipse-temurin:{version}")), "sh gradlew"),
        // Debian's Gradle is too old for most build scripts.
        (false, _) => {
            let version = version.unwrap_or_else(|| debian_version(release));
            (Some(format!("gradle:jdk{version}")), "gradle")
        }
    };
    let mut build = RecipeStage::with_tools(image, &["default-jdk-headless"]);
    build.step("env: { GRADLE_USER_HOME: /root/.gradle }");
    let jar = || (take_largest("build/libs"), RUN_JAR.to_owned());
    let (task, (collect, start)) = if scripts.contains("org.springframework.boot") {
        ("bootJar", jar())
    } else if scripts.contains(".shadow") {
        ("shadowJar", jar())
    } else if scripts.contains("application") || scripts.contains("io.ktor.plugin") {
        let collect = take_all("build/install/*/lib");
        ("installDist", (collect, run_main_class(files)?))
    } else {
        ("jar", (take_all("build/libs"), run_main_class(files)?))
    };
    let script = format!("{program} --no-daemon {task}\n{collect}");
    let build = finish_build(build, &script, "/root/.gradle");
    Ok(java_recipe(files, build, version, start))
}

/// The build files of all modules, as one text without comments.
fn read_build_files(files: &RepositoryFiles, names: &[&str]) -> String {
    let paths = files.sources(names);
    let texts = paths.iter().map(|path| files.text(path));
    texts.map(|text| without_comments(&text)).collect()
}

/// Removes the comments of XML, and the lines of a script that are comments.
fn without_comments(text: &str) -> String {
    let text = pin::without_xml_comments(text);
    let is_comment = |line: &str| {
        ["//", "/*", "*"]
            .iter()
            .any(|start| line.starts_with(start))
    };
    let lines = text.split_inclusive('\n');
    lines
        .filter(|line| !is_comment(line.trim_start()))
        .collect()
}

fn debian_version(release: DebianRelease) -> u32 {
    release.pick(17, 21)
}

/// The Java version to take from a registry, if Debian's does not do.
fn other_version(build_files: &str, release: DebianRelease) -> Option<u32> {
    let version = VERSION_KEYS.iter().find_map(|key| {
        let (_, rest) = build_files.split_once(key)?;
        let rest = rest.trim_start_matches([' ', '=', '"', '\'']);
        let end = rest.find(|c: char| !c.is_ascii_digit())?;
        requirement::version_numbers(&rest[..end]).first().copied()
    })?;
    // A Gradle toolchain accepts no newer JDK.
    let is_exact = ["JavaLanguageVersion.of(", "jvmToolchain("];
    let is_exact = is_exact.iter().any(|key| build_files.contains(key));
    let own = debian_version(release);
    (version > own || (is_exact && version != own)).then_some(version)
}

/// A command that takes the archive which includes the dependencies.
fn take_largest(folder: &str) -> String {
    format!(
        "install -D -m 644 \"$(find . -regex '.*/{folder}/[^/]*[.][jw]ar' -exec ls -S {{}} + | head -n 1)\" /out/app.jar"
    )
}

/// A command that takes the archives of all modules.
fn take_all(folder: &str) -> String {
    let folder = folder.replace('*', "[^/]*");
    format!("find . -regex '.*/{folder}/[^/]*[.]jar' -exec install -D -m 644 -t /out {{}} +")
}

fn run_main_class(files: &RepositoryFiles) -> Result<String, String> {
    let sources = files.sources(&[".java", ".kt"]);
    let class = sources.iter().find_map(|path| {
        let text = files.text(path);
        let (name, language) = path.rsplit('/').next()?.rsplit_once('.')?;
        let (main, ending) = match language {
            "kt" => ("\nfun main(", "Kt"),
            _ => ("void main(", ""),
        };
        let package = text.lines().find_map(|line| line.strip_prefix("package "));
        let package = package.map(|name| format!("{}.", name.trim().trim_end_matches(';')));
        let class = format!("{}{name}{ending}", package.unwrap_or_default());
        text.contains(main).then_some(class)
    });
    let class = shell_word(&class.ok_or(NO_MAIN)?);
    Ok(format!("java -cp '/app/*' {class}"))
}

fn finish_build(mut build: RecipeStage, script: &str, cache: &str) -> RecipeStage {
    build.step("workdir: /app");
    build.copy_source(&[], None);
    build.run(script, Some(cache));
    build
}

fn java_recipe(
    files: &RepositoryFiles,
    build: RecipeStage,
    version: Option<u32>,
    start: String,
) -> AppRecipe {
    let image = version.map(|version| format!("eclipse-temurin:{version}-jre"));
    let mut runtime = RecipeStage::with_tools(image, &["default-jre-headless"]);
    runtime.add_user();
    runtime.copy_source(&["**/*.java", "**/*.kt"], Some("app"));
    runtime.step("copy: { stage: build, from: /out, to: /app }");
    let mut recipe = AppRecipe {
        stages: vec![("build", build)],
        runtime,
        ..AppRecipe::default()
    };
    recipe.serve("web", start);
    let settings = [
        "application.properties",
        "application.yml",
        "application.yaml",
        "application.conf",
    ];
    let paths = [files.sources(&settings), files.sources(&[".java", ".kt"])].concat();
    recipe.listen_on(port::in_files(files, &paths).unwrap_or(8080));
    ProcfileEntries::read(files).note_unused(&mut recipe);
    recipe
}
