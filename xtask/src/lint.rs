//! `cargo xtask lint`: runs Ruff and ESLint on every new Python, TypeScript and JavaScript file, and mypy and tsc on those
//! that are not tests. A file is new unless `xtask/lint/exempt.txt` lists it. `xtask/lint` also pins the tools' versions.

use std::path::{Path, PathBuf};
use std::process::Command;

use acceptance::clients::{Failure, install};
use acceptance::process::{output, target_dir};
use acceptance::stages::{Outcome, Skip};
use acceptance::testkit::{fresh, put};
use serde_json::json;

use crate::tidy;

const EXEMPT: &str = include_str!("../lint/exempt.txt");
const PYTHON_TOOLS: &str = include_str!("../lint/requirements.txt");
const PYTHON: &[&str] = &["py", "pyi"];
const SCRIPT: &[&str] = &["js", "mjs", "cjs", "jsx", "ts", "mts", "cts", "tsx"];

/// The recommended rules of ESLint and typescript-eslint. The file has to be next to the installed packages.
const ESLINT_CONFIG: &str = r#"
import js from "@eslint/js";
import globals from "globals";
import ts from "typescript-eslint";
export default [
  { files: ["**/*.{js,mjs,cjs,jsx}"], ...js.configs.recommended },
  ...[js.configs.recommended, ...ts.configs.recommended].map((rules) => ({ ...rules, files: ["**/*.{ts,mts,cts,tsx}"] })),
  { languageOptions: { globals: { ...globals.node, ...globals.browser }, parserOptions: { ecmaFeatures: { jsx: true } } } },
];
"#;

/// The files to check, by their paths below `base`.
struct Files<'a> {
    base: &'a Path,
    paths: Vec<&'a str>,
}

impl<'a> Files<'a> {
    fn with_extensions(&self, extensions: &[&str]) -> Files<'a> {
        let matches = |path: &&str| path.rsplit_once('.').is_some_and(|(_, extension)| extensions.contains(&extension));
        Files { base: self.base, paths: self.paths.iter().copied().filter(matches).collect() }
    }

    fn sources(&self) -> impl Iterator<Item = &'a str> {
        self.paths.iter().copied().filter(|path| !is_test(path))
    }

    fn command(&self, program: PathBuf) -> Command {
        let mut command = Command::new(program);
        command.current_dir(self.base);
        command
    }
}

fn is_test(path: &str) -> bool {
    let (dirs, name) = path.rsplit_once('/').unwrap_or(("", path));
    dirs.split('/').any(|dir| ["acceptance", "test", "tests", "__tests__"].contains(&dir))
        || name.split(['.', '_']).any(|word| ["test", "spec", "conftest"].contains(&word))
}

pub fn stage(root: &Path) -> Result<Outcome, String> {
    let sources = tidy::sources(root)?;
    let paths = sources.iter().map(|source| source.path.as_str());
    check(root, &Files { base: root, paths: paths.filter(|path| EXEMPT.lines().all(|line| line != *path)).collect() })
}

fn check(root: &Path, files: &Files<'_>) -> Result<Outcome, String> {
    type Checker = fn(&Path, &Files<'_>) -> Result<Vec<String>, Failure>;
    let languages: [(&str, &[&str], Checker); 2] =
        [("Python", PYTHON, check_python), ("TypeScript and JavaScript", SCRIPT, check_scripts)];
    let (mut notes, mut skips, mut findings) = (Vec::new(), Vec::new(), Vec::new());
    for (language, extensions, checker) in languages {
        let files = files.with_extensions(extensions);
        if files.paths.is_empty() {
            continue;
        }
        match checker(root, &files) {
            Ok(found) => {
                notes.push(format!("{} in {language}", files.paths.len()));
                findings.extend(found);
            }
            Err(Failure::Skipped(missing)) => skips.push(Skip::new(language, missing)),
            Err(Failure::Failed(error)) => return Err(error),
        }
    }
    if !findings.is_empty() {
        return Err(findings.join("\n"));
    }
    if notes.is_empty() && skips.is_empty() {
        notes.push("there are no new Python, TypeScript or JavaScript files".to_owned());
    }
    Ok(Outcome::of_parts(notes.join(", "), skips))
}

/// Returns the output of each tool that has findings.
fn check_python(root: &Path, files: &Files<'_>) -> Result<Vec<String>, Failure> {
    let place = target_dir(root).join("lint/python");
    let bin = install::python_packages(PYTHON_TOOLS, &place)?;
    let mut ruff = files.command(bin.join("ruff"));
    ruff.args(["check", "--no-cache", "--"]).args(&files.paths);
    let mut findings: Vec<String> = output(ruff).err().into_iter().collect();
    // mypy refuses two modules of the same name in one run.
    for path in files.sources() {
        let mut mypy = files.command(bin.join("mypy"));
        // A new file may import an exempt file, or a package that is not installed here.
        mypy.args(["--check-untyped-defs", "--follow-imports=silent", "--ignore-missing-imports", "--cache-dir"]);
        mypy.arg(place.join("cache")).args(["--", path]);
        findings.extend(output(mypy).err());
    }
    Ok(findings)
}

/// Returns the output of each tool that has findings.
fn check_scripts(root: &Path, files: &Files<'_>) -> Result<Vec<String>, Failure> {
    let place = target_dir(root).join("lint/node");
    let modules = install::node_packages(&root.join("xtask/lint"), &place)?;
    let (eslint_config, tsconfig) = (place.join("eslint.config.mjs"), place.join("tsconfig.json"));
    put(&eslint_config, ESLINT_CONFIG)?;
    let mut eslint = files.command(modules.join(".bin/eslint"));
    eslint.args(["--max-warnings", "0", "--config"]).arg(&eslint_config).arg("--").args(&files.paths);
    let mut findings: Vec<String> = output(eslint).err().into_iter().collect();

    let sources: Vec<PathBuf> = files.sources().map(|path| files.base.join(path)).collect();
    if sources.is_empty() {
        return Ok(findings);
    }
    let options = json!({
        "target": "es2022", "module": "preserve", "moduleDetection": "force", "jsx": "preserve",
        "lib": ["es2022", "dom", "dom.iterable"], "types": ["node"],
        "strict": true, "checkJs": true, "skipLibCheck": true, "noEmit": true,
    });
    put(&tsconfig, &json!({ "compilerOptions": options, "files": sources }).to_string())?;
    let mut tsc = files.command(modules.join(".bin/tsc"));
    tsc.args(["--pretty", "false", "--project"]).arg(&tsconfig);
    findings.extend(output(tsc).err().filter(|text| !has_only_excused_errors(text)));
    Ok(findings)
}

/// tsc also reports on exempt files that a new file imports, and on packages that are not installed here.
fn has_only_excused_errors(text: &str) -> bool {
    let is_excused = |line: &str| {
        let is_exempt = line.split_once('(').is_some_and(|(path, _)| EXEMPT.lines().any(|exempt| exempt == path));
        is_exempt || line.split_once("TS2307: Cannot find module '").is_some_and(|(_, name)| !name.starts_with('.'))
    };
    let mut errors = text.lines().filter(|line| line.contains("error TS")).peekable();
    errors.peek().is_some() && errors.all(is_excused)
}

/// Checks that each tool refuses a bad file and that good files pass, since the repository may have no new file.
pub fn self_test(root: &Path) -> Result<Outcome, String> {
    const BAD_TYPE_PY: &str = "PORT: int = \"9092\"\n";
    const BAD_TYPE_TS: &str = "export const port: number = \"9092\";\n";
    // The path, the text, and the tool that must refuse it.
    const SAMPLES: [(&str, &str, Option<&str>); 11] = [
        ("good.py", "PORT: int = 9092\n", None),
        ("good.ts", "export const port: number = Number(process.env.PORT);\n", None),
        ("good.js", "const { Kafka } = require(\"kafkajs\");\nmodule.exports = { Kafka };\n", None),
        ("tests/types.py", BAD_TYPE_PY, None),
        ("types.test.ts", BAD_TYPE_TS, None),
        ("tests/unused.py", "import os\n", Some("ruff")),
        ("types.py", BAD_TYPE_PY, Some("mypy")),
        ("unused.test.mjs", "const unused = 1;\n", Some("eslint")),
        ("any.ts", "export const port: any = 9092;\n", Some("eslint")),
        ("types.ts", BAD_TYPE_TS, Some("tsc")),
        ("types.js", "export const port = Math.round(\"9092\");\n", Some("tsc")),
    ];
    let base = target_dir(root).join("lint/samples");
    fresh(&base)?;
    for (path, text, tool) in SAMPLES {
        put(&base.join(path), text)?;
        match (check(root, &Files { base: &base, paths: vec![path] }), tool) {
            (Ok(skipped @ Outcome::PartlySkipped { .. }), _) => return Ok(skipped),
            (Ok(_), None) => {}
            (Err(findings), Some(tool)) if findings.starts_with(tool) && findings.contains("exit status: ") => {}
            (Ok(_), Some(tool)) => return Err(format!("{tool} accepts {path}")),
            (Err(findings), _) => return Err(format!("{path}: {findings}")),
        }
    }
    Ok(Outcome::Note(format!("{} sample files", SAMPLES.len())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tests_are_recognized_by_directory_or_name() {
        for path in
            ["acceptance/clients/a.js", "kit/tests/a.py", "test_a.py", "a_test.py", "a.spec.ts", "page/test.mjs"]
        {
            assert!(is_test(path), "{path}");
        }
        for path in ["testkit/node/a.js", "latest.py", "page/src/a.ts"] {
            assert!(!is_test(path), "{path}");
        }
    }

    #[test]
    fn tsc_errors_count_unless_they_are_in_exempt_files_or_about_packages() {
        let exempt = "testkit/node/index.js(3,1): error TS7006: Parameter 'a' implicitly has an 'any' type.";
        let package = "new.ts(1,9): error TS2307: Cannot find module 'kafkajs' or its type declarations.";
        let relative = "new.ts(1,9): error TS2307: Cannot find module './gone' or its type declarations.";
        assert!(has_only_excused_errors(&format!("{exempt}\n{package}")));
        assert!(!has_only_excused_errors(&format!("{exempt}\n{relative}")));
        assert!(!has_only_excused_errors("cannot run tsc"));
    }
}
