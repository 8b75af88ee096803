//! Builds the packages of `testkit/`, which start a cluster for a user's tests, and runs the quick starts of docs/testing.md.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::clients::{Failure, install};
use crate::env::Env;
use crate::missing::require;
use crate::platform::Platform;
use crate::process::{output, target_dir};
use crate::stages::{Outcome, Skip};

pub const KINDS: [&str; 4] = ["wheel", "npm", "maven", "crate"];
const VERSION: &str = env!("CARGO_PKG_VERSION");
const NAME: &str = "zwirn-testkit";

/// Copies a binary without its symbols. A binary for another platform keeps them, because `strip` cannot read it.
pub fn strip(binary: &Path, to: &Path) -> Result<(), String> {
    if !Platform::of(binary)?.is_native() {
        return copy(binary, to);
    }
    let mut strip = Command::new("strip");
    strip.arg("-o").arg(to).arg(binary);
    output(strip).map(drop)
}

/// Builds a package in `out` that contains `program`.
pub fn package(root: &Path, kind: &str, program: &Path, out: &Path) -> Result<PathBuf, String> {
    let (kit, scratch) = (root.join("testkit"), out.join(format!("{kind}-files")));
    fresh(&scratch)?;
    let binary = &out.join("zwirn-stripped");
    strip(program, binary)?;
    let made = match kind {
        "wheel" => wheel(&kit.join("python"), binary, out),
        "npm" => npm(&kit.join("node"), binary, &scratch, out),
        "maven" => maven(&kit.join("java"), binary, &scratch, out),
        "crate" => rust(&kit.join("rust"), binary, out),
        _ => Err(format!("{kind}: one of {}", KINDS.join(", "))),
    };
    fs::remove_dir_all(&scratch).and_then(|()| fs::remove_file(binary)).map_err(|e| format!("{kind}: {e}"))?;
    made
}

fn wheel(source: &Path, binary: &Path, out: &Path) -> Result<PathBuf, String> {
    let mut python = Command::new("python3");
    python.arg(source.join("wheel.py")).arg(binary).args([VERSION, Platform::of(binary)?.wheel]).arg(out);
    output(python).map(|said| PathBuf::from(said.trim()))
}

fn npm(source: &Path, binary: &Path, scratch: &Path, out: &Path) -> Result<PathBuf, String> {
    let package = scratch.join("package");
    for file in ["index.js", "index.d.ts"] {
        copy(&source.join(file), &package.join(file))?;
    }
    let manifest = fs::read_to_string(source.join("package.json")).map_err(|e| format!("package.json: {e}"))?;
    let mut manifest: serde_json::Value = serde_json::from_str(&manifest).map_err(|e| format!("package.json: {e}"))?;
    let platform = Platform::of(binary)?;
    (manifest["os"], manifest["cpu"]) = (vec![platform.npm_os].into(), vec![platform.npm_cpu].into());
    put(&package.join("package.json"), &format!("{manifest:#}\n"))?;
    copy(binary, &package.join("bin/zwirn"))?;
    let made = out.join(format!("zwirn-{VERSION}.tgz"));
    let mut tar = Command::new("tar");
    tar.arg("-czf").arg(&made).arg("-C").arg(scratch).arg("package");
    output(tar).map(|_| made)
}

fn maven(source: &Path, binary: &Path, scratch: &Path, out: &Path) -> Result<PathBuf, String> {
    let mut javac = Command::new("javac");
    javac.args(["--release", "17", "-d"]).arg(scratch).arg(source.join("src/io/zwirn/Cluster.java"));
    output(javac)?;
    copy(binary, &scratch.join("zwirn"))?;
    let made = out.join(format!("{NAME}-{VERSION}.jar"));
    let mut jar = Command::new("jar");
    jar.arg("--create").arg("--file").arg(&made).arg("-C").arg(scratch).arg(".");
    output(jar)?;
    let pom = format!(
        "<project xmlns=\"http://maven.apache.org/POM/4.0.0\">\n  <modelVersion>4.0.0</modelVersion>\n  \
         <groupId>io.zwirn</groupId>\n  <artifactId>{NAME}</artifactId>\n  <version>{VERSION}</version>\n</project>\n"
    );
    fs::write(made.with_extension("pom"), pom).map_err(|e| e.to_string())?;
    Ok(made)
}

fn rust(source: &Path, binary: &Path, out: &Path) -> Result<PathBuf, String> {
    let made = out.join(NAME);
    fresh(&made)?;
    for file in ["Cargo.toml", "src/lib.rs"] {
        copy(&source.join(file), &made.join(file))?;
    }
    copy(binary, &made.join("bin/zwirn"))?;
    Ok(made)
}

/// The copy keeps the permissions.
fn copy(from: &Path, to: &Path) -> Result<(), String> {
    let failed = |error: std::io::Error| format!("{}: {error}", to.display());
    fs::create_dir_all(to.parent().expect("a file is in a directory")).map_err(failed)?;
    fs::copy(from, to).map(drop).map_err(failed)
}

/// Creates an empty directory, replacing an existing one.
pub fn fresh(dir: &Path) -> Result<(), String> {
    if dir.exists() {
        fs::remove_dir_all(dir).map_err(|e| format!("{}: {e}", dir.display()))?;
    }
    fs::create_dir_all(dir).map_err(|e| format!("{}: {e}", dir.display()))
}

/// Validates `deploy/kubernetes` against Kubernetes' schema, which a Python package provides.
pub fn manifests(root: &Path) -> Result<Outcome, String> {
    let bin = match install::python_packages("kubernetes-validate==1.37.0", &target_dir(root).join("manifests")) {
        Ok(bin) => bin,
        Err(Failure::Skipped(why)) => return Ok(Outcome::Skipped(why)),
        Err(Failure::Failed(why)) => return Err(why),
    };
    for (file, oldest) in [("combined.yaml", "1.28"), ("apart.yaml", "1.31")] {
        for version in [oldest, "1.37"] {
            let mut command = Command::new(bin.join("kubernetes-validate"));
            command.args(["--strict", "--quiet", "-k", version]).arg(root.join("deploy/kubernetes").join(file));
            output(command)?;
        }
    }
    Ok(Outcome::Passed)
}

/// Installs each package as the page says and runs its quick start.
pub fn stage(root: &Path) -> Result<Outcome, String> {
    let env = Env::new(root)?;
    let page = fs::read_to_string(root.join("docs/testing.md")).map_err(|e| format!("docs/testing.md: {e}"))?;
    let place = target_dir(root).join("testkit");
    fs::create_dir_all(&place).map_err(|e| e.to_string())?;
    type Try = fn(&Env, &Path, &Path, &str) -> Result<(), Failure>;
    let starts: [(&str, &str, &[&str], Try); 4] = [
        ("wheel", "python", &["python3"], try_python),
        ("npm", "js", &["node", "npm"], try_node),
        ("maven", "java", &["javac"], try_java),
        ("crate", "rust", &["cargo"], try_rust),
    ];
    let (mut passed, mut skips) = (Vec::new(), Vec::new());
    for (kind, language, programs, run) in starts {
        if let Err(missing) = require(programs) {
            skips.push(Skip::new(kind, missing));
            continue;
        }
        let text = block(&page, language).ok_or_else(|| format!("docs/testing.md has no start in {language}"))?;
        let made = package(root, kind, &env.binary, &place)?;
        match run(&env, &place, &made, text) {
            Ok(()) => passed.push(kind),
            Err(Failure::Skipped(why)) => skips.push(Skip::new(kind, why)),
            Err(Failure::Failed(why)) => return Err(format!("{kind}: {why}")),
        }
    }
    Ok(Outcome::of_parts(passed.join(", "), skips))
}

/// Returns the page's first code block in a language.
fn block<'a>(page: &'a str, language: &str) -> Option<&'a str> {
    let (_, rest) = page.split_once(&format!("```{language}\n"))?;
    rest.split_once("```").map(|(text, _)| text)
}

/// Runs a quick start so that it can find only the packaged binary.
fn run_quick_start(mut command: Command) -> Result<(), Failure> {
    command.env_remove("ZWIRN_BINARY");
    output(command)?;
    Ok(())
}

pub fn put(path: &Path, text: &str) -> Result<(), String> {
    fs::create_dir_all(path.parent().expect("a file is in a directory")).map_err(|e| e.to_string())?;
    fs::write(path, text).map_err(|e| format!("{}: {e}", path.display()))
}

fn try_python(_: &Env, place: &Path, wheel: &Path, text: &str) -> Result<(), Failure> {
    let bin = install::python_packages("pytest==8.4.2\nkafka-python==3.0.12", &place.join("python"))?;
    let test = place.join("test_orders.py");
    let mut own = Command::new(bin.join("pip"));
    own.args(["install", "--quiet", "--disable-pip-version-check", "--no-deps", "--force-reinstall"]).arg(wheel);
    output(own)?;
    put(&test, text)?;
    let mut pytest = Command::new(bin.join("pytest"));
    pytest.args(["-q", "-p", "no:cacheprovider"]).arg(&test);
    run_quick_start(pytest)
}

fn try_node(_: &Env, place: &Path, package: &Path, text: &str) -> Result<(), Failure> {
    let dir = place.join("node");
    put(&dir.join("package.json"), "{\"private\": true}")?;
    let mut npm = Command::new("npm");
    npm.current_dir(&dir)
        .args(["install", "--no-audit", "--no-fund", "--ignore-scripts", "kafkajs@2.2.4"])
        .arg(package);
    install::fetch(npm)?;
    put(&dir.join("orders.test.js"), text)?;
    let mut node = Command::new("node");
    node.current_dir(&dir).env("KAFKAJS_NO_PARTITIONER_WARNING", "1").args(["--test", "orders.test.js"]);
    run_quick_start(node)
}

fn try_java(env: &Env, place: &Path, jar: &Path, text: &str) -> Result<(), Failure> {
    // Kafka's jars include its client.
    let kafka = env.kafka.as_ref().map_err(|missing| Failure::Skipped(missing.clone()))?;
    let source = place.join("Orders.java");
    put(&source, text)?;
    let mut java = Command::new("java");
    java.arg("-cp").arg(format!("{}:{}", jar.display(), kafka.libs().join("*").display())).arg(&source);
    run_quick_start(java)
}

fn try_rust(_: &Env, place: &Path, package: &Path, text: &str) -> Result<(), Failure> {
    let dir = place.join("rust");
    let manifest = format!(
        "[package]\nname = \"orders\"\nversion = \"0.0.0\"\nedition = \"2021\"\n[workspace]\n[dev-dependencies]\n\
         {NAME} = {{ path = {:?} }}\n",
        package.display().to_string()
    );
    put(&dir.join("Cargo.toml"), &manifest)?;
    put(&dir.join("src/lib.rs"), "")?;
    put(&dir.join("tests/orders.rs"), text)?;
    let mut cargo = Command::new("cargo");
    cargo.current_dir(&dir).env_remove("CARGO_TARGET_DIR").args(["test", "--quiet", "--offline"]);
    run_quick_start(cargo)
}
