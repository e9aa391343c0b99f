//! An operator who copies the commands from the guide, and fills in their placeholders.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use serde_json::Value;

use crate::store::Store;

/// Returns the arguments of the `inbox` commands in the code blocks under a heading.
fn commands(heading: &str) -> Vec<String> {
    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/src/security.md")).unwrap();
    let (_, section) = page.split_once(&format!("\n### {heading}\n")).unwrap();
    let lines = section.lines().take_while(|line| !line.starts_with('#'));
    let commands = lines.filter_map(|line| line.trim_start().strip_prefix("inbox "));
    commands.map(Into::into).collect()
}

/// Returns the lines of JSON that the search prints.
pub(super) fn search(cli: &Store, text: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for command in commands("Find the data") {
        // `grep` exits with 1 if nothing matches, so only standard error shows a failure.
        let ran = cli.shell(&command.replace("TEXT", text));
        assert_eq!(ran.stderr, "", "{command}");
        found.extend(ran.stdout.lines().map(String::from));
    }
    found
}

/// `request` is the method, path, key and caller of the person's HTTP request. `handled` is the id of their
/// message that ended in a failure handler.
pub(super) fn erase_now(cli: &Store, text: &str, request: [&str; 4], handled: &str) {
    let [discard, cancel, end_hold] = commands("Discard and wait").try_into().unwrap();
    let [forget, show] = commands("Erase now").try_into().unwrap();
    let field = |json: &Value, name: &str| json[name].as_str().unwrap().to_owned();
    let run = |command: &str, group: &str, placeholder: &str, value: &str| {
        cli.shell(&command.replace("GROUP", group).replace(placeholder, value))
            .success();
    };

    let (mut messages, mut timers, mut holds) = (BTreeMap::<_, Vec<_>>::new(), Vec::new(), Vec::new());
    for line in search(cli, text) {
        let json: Value = serde_json::from_str(&line).unwrap();
        let group = field(&json, "group");
        if json.get("state").is_some() {
            messages.entry(group).or_default().push(field(&json, "id"));
        } else if json.get("name").is_some() {
            timers.push((group, field(&json, "name")));
        } else {
            holds.push((group, field(&json, "id")));
        }
    }
    for (group, ids) in &messages {
        run(&discard, group, "ID...", &ids.join(" "));
    }
    for (group, name) in timers {
        run(&cancel, &group, "NAME", &name);
    }
    for (group, id) in holds {
        run(&end_hold, &group, "ID", &id);
    }
    for (group, ids) in &messages {
        for id in ids {
            run(&forget, group, "ID", id);
        }
    }
    let show = show.replace("METHOD PATH KEY CALLER", &request.join(" "));
    for record in cli.shell(&show).json() {
        run(&forget, &field(&record, "group"), "ID", &field(&record, "id"));
    }
    run(&forget, "billing", "ID", handled);
}
