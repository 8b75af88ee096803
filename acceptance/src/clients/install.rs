//! Installs clients from their registries, in the versions of the lock files beside the programs, and reuses earlier
//! installations. A client that cannot be downloaded is skipped. A program of ours that does not build is a failure.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::Failure;
use crate::missing::{Missing, download, require};
use crate::process::{self, has_program};

/// Without this binding, Kafka's clients warn that they cannot log.
pub const SLF4J: &str = "org.slf4j:slf4j-simple:1.7.36";

/// Limits the log to warnings and errors.
const QUIET: &str = "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn";

/// A program that is ready to run.
pub struct Installed {
    pub program: PathBuf,
    pub args: Vec<OsString>,
    pub envs: Vec<(&'static str, OsString)>,
}

/// Compiles the sources; the first has `main`.
pub fn java(sources: &[PathBuf], libs: &Path, place: &Path) -> Result<Installed, Failure> {
    require(&["java", "javac"])?;
    let classes = place.join("classes");
    let mut javac = Command::new("javac");
    javac.arg("-nowarn").arg("-d").arg(&classes).arg("-cp").arg(libs.join("*")).args(sources);
    process::output(javac).map_err(Failure::Failed)?;
    // The programs run briefly, so the options favor a quick start.
    let mut args: Vec<OsString> =
        ["-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Xmx384m", QUIET, "-cp"].iter().map(OsString::from).collect();
    args.push(format!("{}:{}", classes.display(), libs.join("*").display()).into());
    args.extend(sources.first().and_then(|main| main.file_stem()).map(OsString::from));
    Ok(Installed { program: "java".into(), args, envs: Vec::new() })
}

/// Downloads jars and their dependencies. A coordinate is `group:artifact:version`, optionally followed by
/// `:classifier`.
pub fn jars(place: &Path, coordinates: &[&str]) -> Result<(), Failure> {
    require(&["java"])?;
    once(place, &coordinates.join("\n"), || {
        require(&["mvn"])?;
        let pom = place.join("pom.xml");
        fs::write(&pom, pom_text(coordinates)).map_err(|e| format!("{}: {e}", pom.display()))?;
        let mut mvn = Command::new("mvn");
        mvn.args(["-q", "-B", "-f"]).arg(&pom).arg("dependency:copy-dependencies");
        mvn.arg(format!("-DoutputDirectory={}", place.join("libs").display()));
        // This is an older artifact of a library whose newer one is downloaded too.
        mvn.arg("-DexcludeArtifactIds=bcprov-jdk15on");
        fetch(mvn)
    })
}

fn pom_text(coordinates: &[&str]) -> String {
    let mut dependencies = String::new();
    for coordinate in coordinates {
        let mut parts = coordinate.split(':');
        let [group, artifact, version] = std::array::from_fn(|_| parts.next().unwrap_or_default());
        let classifier = parts.next().map(|name| format!("<classifier>{name}</classifier>")).unwrap_or_default();
        dependencies += &format!(
            "<dependency><groupId>{group}</groupId><artifactId>{artifact}</artifactId>\
             <version>{version}</version>{classifier}</dependency>\n"
        );
    }
    format!(
        "<project xmlns=\"http://maven.apache.org/POM/4.0.0\"><modelVersion>4.0.0</modelVersion>\
         <groupId>zwirn</groupId><artifactId>client-jars</artifactId><version>1</version>\
         <dependencies>\n{dependencies}</dependencies></project>\n"
    )
}

/// `program` is a path without the extension.
pub fn python(program: &Path, place: &Path) -> Result<Installed, Failure> {
    let bin = python_packages(&read(&program.with_extension("txt"))?, place)?;
    let args = vec!["-B".into(), program.with_extension("py").into_os_string()];
    Ok(Installed { program: bin.join("python3"), args, envs: Vec::new() })
}

/// Installs the requirements in a virtual environment and returns its `bin` directory.
pub fn python_packages(requirements: &str, place: &Path) -> Result<PathBuf, Failure> {
    require(&["python3"])?;
    let venv = place.join("venv");
    once(place, requirements, || {
        let file = place.join("requirements.txt");
        fs::write(&file, requirements).map_err(|e| format!("{}: {e}", file.display()))?;
        let mut make = Command::new("python3");
        make.args(["-m", "venv"]).arg(&venv);
        process::output(make).map_err(|error| Missing::new(error).in_packages("python3-venv"))?;
        let mut pip = Command::new(venv.join("bin/pip"));
        pip.args(["install", "--quiet", "--disable-pip-version-check", "-r"]).arg(&file);
        fetch(pip)
    })?;
    Ok(venv.join("bin"))
}

/// Builds a program of the Go module. The go tool caches the result.
pub fn go(source: &Path, name: &str, place: &Path) -> Result<Installed, Failure> {
    if !has_program("go") {
        // Debian's Go is older than the modules need.
        return Err(Missing::new("go is not installed")
            .installed_by("# Go 1.26 or newer: https://go.dev/doc/install")
            .into());
    }
    let program = place.join(name);
    let package = if name == "ledger" { "." } else { &format!("./{name}") };
    let go = || {
        let mut go = Command::new("go");
        go.current_dir(source).env("GOTOOLCHAIN", "local");
        go
    };
    let mut modules = go();
    modules.args(["mod", "download"]);
    fetch(modules)?;
    let mut build = go();
    build.args(["build", "-mod=readonly", "-o"]).arg(&program).arg(package);
    process::output(build).map_err(Failure::Failed)?;
    Ok(Installed { program, args: Vec::new(), envs: Vec::new() })
}

/// Builds a separate crate, which bundles the C library that it wraps. Cargo caches the result.
pub fn rust(source: &Path, place: &Path) -> Result<Installed, Failure> {
    let cargo = |command: &str| {
        let mut cargo = Command::new("cargo");
        cargo.current_dir(source).args([command, "--quiet", "--locked"]);
        cargo
    };
    fetch(cargo("fetch"))?;
    let mut build = cargo("build");
    build.arg("--target-dir").arg(place);
    process::output(build).map_err(Failure::Failed)?;
    Ok(Installed { program: place.join("debug/ledger-rdkafka"), args: Vec::new(), envs: Vec::new() })
}

pub fn node(source: &Path, place: &Path) -> Result<Installed, Failure> {
    let modules = node_packages(source, place)?.into_os_string();
    let args = vec![source.join("ledger.js").into_os_string()];
    Ok(Installed { program: "node".into(), args, envs: vec![("NODE_PATH", modules)] })
}

/// Installs the packages of the lock file in `source` and returns their `node_modules`.
pub fn node_packages(source: &Path, place: &Path) -> Result<PathBuf, Failure> {
    require(&["node", "npm"])?;
    once(place, &read(&source.join("package-lock.json"))?, || {
        for file in ["package.json", "package-lock.json"] {
            fs::copy(source.join(file), place.join(file)).map_err(|e| format!("{file}: {e}"))?;
        }
        let mut npm = Command::new("npm");
        npm.current_dir(place).args(["ci", "--no-audit", "--no-fund", "--ignore-scripts"]);
        fetch(npm)
    })?;
    Ok(place.join("node_modules"))
}

/// Runs a command that downloads packages.
pub fn fetch(mut command: Command) -> Result<(), Failure> {
    download(|| process::output_of(&mut command))?;
    Ok(())
}

fn read(path: &Path) -> Result<String, Failure> {
    fs::read_to_string(path).map_err(|e| Failure::Failed(format!("{}: {e}", path.display())))
}

/// Installs into an empty directory, unless an installation from the same lock has completed there. If two stages need
/// the same client, the second waits for the first.
pub fn once(place: &Path, lock: &str, install: impl FnOnce() -> Result<(), Failure>) -> Result<(), Failure> {
    let failed = |e: std::io::Error| Failure::Failed(format!("{}: {e}", place.display()));
    fs::create_dir_all(place.parent().unwrap_or(place)).map_err(failed)?;
    let turn = fs::File::create(place.with_extension("lock")).map_err(failed)?;
    turn.lock().map_err(failed)?;
    let stamp = place.join("installed");
    if fs::read_to_string(&stamp).is_ok_and(|installed| installed == lock) {
        return Ok(());
    }
    println!("    installing into {}", place.display());
    if place.exists() {
        fs::remove_dir_all(place).map_err(failed)?;
    }
    fs::create_dir_all(place).map_err(failed)?;
    install()?;
    fs::write(stamp, lock).map_err(failed)
}
