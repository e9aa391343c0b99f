//! Tests that the compiler names the fix for each likely mistake in a handler's signature, and for each ignored result
//! that carries failures.

use std::cmp::Reverse;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::Value;

const HANDLERS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/signatures/handlers.rs");
const RESULTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/signatures/results.rs");
const TYPED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/signatures/typed.rs");

/// Only checks the types, against libraries that are already built.
fn compile(library: &Path, file: &str, options: &[&str]) -> Output {
    let folder = tempfile::tempdir().unwrap();
    Command::new(std::env::var_os("RUSTC").unwrap_or("rustc".into()))
        .args([
            "--edition=2024",
            "--crate-type=lib",
            "--emit=metadata",
            "--error-format=json",
        ])
        .arg(format!("--out-dir={}", folder.path().display()))
        .arg(format!("-Ldependency={}", library.parent().unwrap().display()))
        .arg(format!("--extern=inbox={}", library.display()))
        .args(options)
        .arg(file)
        .output()
        .unwrap()
}

/// Returns the builds of a crate, newest first.
fn builds(name: &str) -> Vec<PathBuf> {
    let (test, prefix) = (std::env::current_exe().unwrap(), format!("lib{name}-"));
    let files = fs::read_dir(test.parent().unwrap()).unwrap().map(|file| file.unwrap());
    let files = files.filter(|file| file.file_name().to_string_lossy().starts_with(&prefix));
    let mut builds: Vec<_> = files.map(|file| file.path()).collect();
    builds.retain(|build| build.extension() == Some("rlib".as_ref()));
    let built_at = |path: &Path| path.metadata().and_then(|file| file.modified()).ok();
    // The programs of released commits are built in the same folder.
    builds.retain(|build| built_at(build) <= built_at(&test));
    builds.sort_by_cached_key(|build| Reverse(built_at(build)));
    builds
}

/// Returns the newest build of this crate that accepts a correct handler. Others have other features, or another compiler.
fn library() -> PathBuf {
    let builds = builds("inbox");
    let found = builds
        .iter()
        .find(|build| compile(build, HANDLERS, &[]).status.success());
    let found = found.unwrap_or_else(|| panic!("{:?}", compile(&builds[0], HANDLERS, &[])));
    found.clone()
}

/// Returns the option that adds the build of serde that [`library`] uses.
fn serde_option() -> String {
    let (library, builds) = (library(), builds("serde"));
    let mut options = builds.iter().map(|build| format!("--extern=serde={}", build.display()));
    let found = options.find(|option| compile(&library, TYPED, &[option]).status.success());
    found.unwrap_or_else(|| panic!("{TYPED} compiles with none of {builds:?}"))
}

/// Returns an error's own words. These exclude the source that it quotes, which contains the expected phrase.
fn words(error: &Value) -> String {
    let labels = error["spans"].as_array().unwrap().iter().map(|span| &span["label"]);
    let own = [&error["message"]].into_iter().chain(labels).filter_map(Value::as_str);
    let notes = error["children"].as_array().unwrap().iter().map(words);
    own.map(String::from).chain(notes).collect::<Vec<_>>().join("\n")
}

/// Asserts that the first message about each line with a comment contains that comment. Returns the number of these lines.
fn check_advice(file: &str, options: &[&str]) -> usize {
    let output = String::from_utf8(compile(&library(), file, options).stderr).unwrap();
    let errors: Vec<Value> = output.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let source = fs::read_to_string(file).unwrap();
    let mut checked = 0;
    for (line, number) in source.lines().zip(1..) {
        let Some((_, fix)) = line.split_once("; // ") else {
            continue;
        };
        let is_here = |span: &Value| span["is_primary"] == true && span["line_start"] == number;
        let first = errors
            .iter()
            .find(|error| error["spans"].as_array().unwrap().iter().any(is_here));
        let said = first.map(words).unwrap_or_default();
        assert!(said.contains(fix), "{line}\n{said}");
        checked += 1;
    }
    checked
}

#[test]
fn the_error_for_each_mistake_names_the_fix() {
    assert!(check_advice(HANDLERS, &["--cfg=mistakes", "-Awarnings"]) >= 20);
}

#[test]
fn the_warning_for_each_ignored_result_names_the_fix() {
    assert!(check_advice(RESULTS, &[]) >= 6);
}

#[test]
fn the_error_for_each_wrong_type_names_the_right_one() {
    assert!(check_advice(TYPED, &["--cfg=mistakes", "-Awarnings", &serde_option()]) >= 14);
}
