//! Tests the manifests and licences of the published packages.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use serde_json::Value;

static METADATA: LazyLock<Value> = LazyLock::new(|| {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--locked", "--format-version", "1"])
        .current_dir(repository())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
});

fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    value[field].as_str().unwrap_or_default()
}

/// Parses a version: `1.85` is (1, 85, 0).
fn version(text: &str) -> (u32, u32, u32) {
    let mut numbers = text.split('.').map(|number| number.parse().unwrap());
    let mut next = || numbers.next().unwrap_or(0);
    (next(), next(), next())
}

/// Optional dependencies count only if they are enabled by default.
#[test]
fn rust_version_is_the_lowest_that_the_dependencies_allow() {
    let packages = METADATA["packages"].as_array().unwrap();
    for (package, _) in published() {
        let name = text(package, "name");
        // Not from `cargo metadata`, because other crates of this workspace enable more features.
        let output = Command::new(env!("CARGO"))
            .args([
                "tree",
                "--locked",
                "--edges=normal",
                "--prefix=none",
                "--format={p}",
                "--package",
                name,
            ])
            .current_dir(repository())
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let tree = String::from_utf8(output.stdout).unwrap();
        let tree: BTreeSet<&str> = tree.lines().collect();
        let mut needed = (version("1.85"), "edition 2024");
        for dependency in packages.iter().filter(|package| !package["source"].is_null()) {
            let line = format!("{} v{}", text(dependency, "name"), text(dependency, "version"));
            if tree
                .iter()
                .any(|&used| used == line || used.strip_prefix(&line).is_some_and(|rest| rest.starts_with(' ')))
            {
                let needs = dependency["rust_version"].as_str().map_or((0, 0, 0), version);
                needed = needed.max((needs, text(dependency, "name")));
            }
        }
        assert_eq!(
            version(text(package, "rust_version")),
            needed.0,
            "{name} against {}",
            needed.1
        );
    }
}

fn is_private(package: &Value) -> bool {
    package["publish"].as_array().is_some_and(Vec::is_empty)
}

/// Returns the published packages of this workspace, with their folders.
fn published() -> Vec<(&'static Value, PathBuf)> {
    let members = METADATA["packages"].as_array().unwrap().iter();
    let members = members.filter(|package| package["source"].is_null() && !is_private(package));
    let published: Vec<_> = members
        .map(|package| {
            let folder = Path::new(text(package, "manifest_path")).parent().unwrap().to_owned();
            (package, folder)
        })
        .collect();
    assert!(published.len() > 6, "found only {}", published.len());
    published
}

#[test]
fn published_packages_have_complete_metadata() {
    for (package, _) in published() {
        let name = text(package, "name");
        for field in ["description", "license", "readme", "rust_version"] {
            assert!(!text(package, field).is_empty(), "{name} has no {field}");
        }
        for field in ["keywords", "categories"] {
            assert!(!package[field].as_array().unwrap().is_empty(), "{name} has no {field}");
        }
        let docs = &package["metadata"]["docs"]["rs"];
        assert_eq!(docs["all-features"], true, "{name}");
        assert_eq!(docs["rustdoc-args"], serde_json::json!(["--cfg", "docsrs"]), "{name}");
    }
}

#[test]
#[cfg_attr(windows, ignore = "the licences are symbolic links")]
fn published_packages_contain_the_licences() {
    for (_, folder) in published() {
        for licence in ["LICENSE-MIT", "LICENSE-APACHE"] {
            let here = fs::read_to_string(folder.join(licence)).unwrap_or_default();
            let whole = fs::read_to_string(repository().join(licence)).unwrap();
            assert_eq!(here, whole, "{licence} of {}", folder.display());
        }
    }
}

fn repository() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
}

/// Returns the packages that cargo builds for `inbox-pattern` and its examples, each with its version and features.
fn built_with(features: &str) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args([
            "tree",
            "--locked",
            "--prefix=none",
            "--format={p} {f}",
            "--features",
            features,
        ])
        .current_dir(repository())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let tree = String::from_utf8(output.stdout).unwrap();
    tree.lines().map(|line| line.trim_end_matches(" (*)").into()).collect()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "the crates differ by system")]
fn first_example_compiles_few_crates() {
    let output = Command::new(env!("CARGO"))
        .args("build --locked --example first -Zunstable-options --unit-graph".split(' '))
        .env("RUSTC_BOOTSTRAP", "1")
        .current_dir(repository())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let graph: Value = serde_json::from_slice(&output.stdout).unwrap();
    let units = graph["units"].as_array().unwrap();
    let crates: BTreeSet<&str> = units.iter().map(|unit| text(unit, "pkg_id")).collect();
    assert!((1..=72).contains(&crates.len()), "{crates:#?}");
}

/// Includes the dev-dependencies, which `cargo run --example billing` compiles too.
#[test]
fn examples_compile_the_clients_of_kafka_and_rabbitmq_only_with_their_features() {
    for (feature, expected) in [
        ("", [false, false]),
        ("nats", [false, false]),
        ("kafka", [true, false]),
        ("rabbitmq", [false, true]),
    ] {
        let built = built_with(feature);
        let found = ["rdkafka", "lapin"].map(|client| built.iter().any(|line| line.starts_with(client)));
        assert_eq!(found, expected, "{feature:?}");
    }
}

/// Its crates also need a newer Rust than the others.
#[test]
fn only_the_feature_sqs_builds_the_sdk_of_aws() {
    let (facade, _) = published()
        .into_iter()
        .find(|(package, _)| package["name"] == "inbox-pattern")
        .unwrap();
    let features = facade["features"].as_object().unwrap().keys().map(String::as_str);
    let others: Vec<&str> = features.filter(|feature| *feature != "sqs").collect();
    for (features, expected) in [("", false), (&others.join(","), false), ("sqs", true)] {
        let found = built_with(features).iter().any(|line| line.starts_with("aws-"));
        assert_eq!(found, expected, "{features:?}");
    }
}

#[test]
fn only_the_feature_mongodb_builds_its_driver() {
    let (facade, _) = published()
        .into_iter()
        .find(|(package, _)| package["name"] == "inbox-pattern")
        .unwrap();
    let features = facade["features"].as_object().unwrap().keys().map(String::as_str);
    let others: Vec<&str> = features.filter(|feature| *feature != "mongodb").collect();
    // The driver's bson turns on `preserve_order` of serde_json, which changes the JSON of the whole application.
    let parts = ["mongodb v", "bson v", "preserve_order"];
    for (features, expected) in [("", false), (&others.join(","), false), ("mongodb", true)] {
        let built = built_with(features);
        let found = parts.map(|part| built.iter().any(|line| line.contains(part)));
        assert_eq!(found, [expected; 3], "{features:?}");
    }
}

/// Otherwise, `scripts/test` and the rest of CI would each compile a dependency, and all that depends on it.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "the crates differ by system")]
fn one_package_shares_its_dependencies_with_the_workspace() {
    let dependencies = |selection: &str| -> BTreeSet<String> {
        let output = Command::new(env!("CARGO"))
            .args(["tree", "--locked", "--prefix=none", "--format={p} {f}"])
            .args(selection.split(' '))
            .current_dir(repository())
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let tree = String::from_utf8(output.stdout).unwrap();
        // Our own packages have their path in parentheses.
        let lines = tree.lines().filter(|line| !line.contains(" (/"));
        lines.map(|line| line.trim_end_matches(" (*)").into()).collect()
    };
    let one = dependencies("--package inbox-test-features");
    let all = dependencies("--workspace --all-features");
    assert!(one.len() > 100, "{one:#?}");
    let different: Vec<_> = one.difference(&all).collect();
    assert!(
        different.is_empty(),
        "the workspace gives these further features; add them to tests/support/features/Cargo.toml: {different:#?}"
    );
}
