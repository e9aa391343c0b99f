//! Tests that each warning, error and alert leads to a page that says what to do.
//!
//! The guide's other tests make sure that the links work.

#![cfg(test)]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use inbox_test_support::log_codes::{CodeSearch, listed};
use inbox_test_support::source::{PLACEHOLDER, files, library_files, literal};

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

fn page(name: &str) -> String {
    fs::read_to_string(repository().join("docs/src").join(name)).unwrap()
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path())
}

/// A macro call that logs a warning or an error.
#[derive(Debug, PartialEq)]
struct Event {
    /// `WARN`, `ERROR`, or `?` if the level is a variable.
    level: &'static str,
    /// The string literals in the `code` field. There are several if a `match` chooses the code.
    codes: Vec<String>,
    has_help: bool,
    message: String,
}

/// Splits the arguments of a macro, starting after its opening parenthesis.
fn arguments(code: &str) -> Vec<&str> {
    let (mut found, mut start, mut rest, mut depth) = (Vec::new(), code, code, 0);
    loop {
        let mut chars = rest.chars();
        let next = chars.next().unwrap();
        rest = chars.as_str();
        match next {
            '"' => rest = literal(rest).1,
            '(' | '[' | '{' => depth += 1,
            ',' | ')' if depth == 0 => {
                found.push(start[..start.len() - rest.len() - 1].trim());
                start = rest;
                if next == ')' {
                    return found;
                }
            }
            ')' | ']' | '}' => depth -= 1,
            _ => {}
        }
    }
}

/// Returns the level of an `event!`, or `None` if it is below `WARN`.
fn level_of(arguments: &[&str]) -> Option<&'static str> {
    let level = arguments.iter().find_map(|argument| argument.rsplit_once("Level::"));
    match level.map(|(_, level)| level) {
        Some("TRACE" | "DEBUG" | "INFO") => None,
        Some("WARN") => Some("WARN"),
        Some("ERROR") => Some("ERROR"),
        _ => Some("?"),
    }
}

fn events(code: &str) -> Vec<Event> {
    let mut found = Vec::new();
    for (name, level) in [("warn!(", Some("WARN")), ("error!(", Some("ERROR")), ("event!(", None)] {
        for (at, _) in code.match_indices(name) {
            if code[..at].ends_with(|before: char| before.is_alphanumeric() || before == '_') {
                continue;
            }
            let arguments = arguments(&code[at + name.len()..]);
            // Skip a macro that forwards its arguments. We check its callers instead.
            if arguments.iter().any(|argument| argument.starts_with("$(")) {
                continue;
            }
            let Some(level) = level.or_else(|| level_of(&arguments)) else {
                continue;
            };
            let after = |prefix: &str| arguments.iter().find_map(|argument| argument.strip_prefix(prefix));
            let codes = after("code = ").unwrap_or_default().split('"').skip(1).step_by(2);
            found.push(Event {
                level,
                codes: codes.map(String::from).collect(),
                has_help: arguments.contains(&"help") || after("help =").is_some(),
                message: after("\"").map(|text| literal(text).0).unwrap_or_default(),
            });
        }
    }
    found
}

/// Returns each event of the library with the path of its file.
fn library_events() -> Vec<(String, Event)> {
    let mut found = Vec::new();
    for (path, code) in library_files() {
        found.extend(events(&code).into_iter().map(|event| (path.clone(), event)));
    }
    assert!(found.len() > 100, "only {} events were found", found.len());
    found
}

fn listed_codes() -> BTreeSet<&'static str> {
    listed().iter().map(|(code, _)| code.as_str()).collect()
}

#[test]
fn events_are_read_from_the_source() {
    let code = r#"
        tracing::warn!(target: "kafka", code = "a", error = format!("{error:#}", "x"), help = "Wait.", "lost {count} \
            \"messages\"", "y");
        error!(code = match cause { One => "b", Other => "c" }, "failed");
        event!(level, code = variable, "{error}");
        event!(Level::INFO, "started"); event!(WARN, $($all)+); compile_error!("no log");
    "#;
    let event = |level, codes: &[&str], has_help, message: &str| Event {
        level,
        codes: codes.iter().copied().map(String::from).collect(),
        has_help,
        message: message.into(),
    };
    let expected = [
        event("WARN", &["a"], true, "lost … \"messages\""),
        event("ERROR", &["b", "c"], false, "failed"),
        event("?", &[], false, "…"),
    ];
    assert_eq!(events(code), expected);
}

#[test]
fn each_warning_and_error_has_a_code() {
    let mut events = library_events();
    events.retain(|(_, event)| event.codes.is_empty());
    assert!(
        events.is_empty(),
        "add a `code` field with a string literal: {events:#?}"
    );
}

#[test]
fn each_event_gives_the_next_step() {
    let mut events = library_events();
    events.retain(|(_, event)| !event.has_help);
    assert!(events.is_empty(), "add a `help` field: {events:#?}");
}

#[test]
fn guide_pages_named_in_the_source_exist() {
    let mut count = 0;
    for (path, code) in library_files() {
        for (at, _) in code.match_indices("docs/src/") {
            let is_in_path = |letter: &char| letter.is_ascii_alphanumeric() || "/-_.".contains(*letter);
            let named: String = code[at..].chars().take_while(is_in_path).collect();
            let named = named.trim_end_matches('.');
            assert!(repository().join(named).exists(), "{path} names the missing {named}");
            count += 1;
        }
    }
    assert!(count > 20, "only {count} paths were found");
}

#[test]
fn page_lists_exactly_the_logged_codes_with_their_levels() {
    let mut logged = BTreeSet::new();
    for (_, Event { level, codes, .. }) in library_events() {
        logged.extend(codes.into_iter().map(|code| (code, level)));
    }
    let rows = listed().iter().map(|(code, level)| (code.clone(), level.as_str()));
    let rows: BTreeSet<_> = rows.collect();
    let missing: Vec<_> = logged.difference(&rows).collect();
    assert!(
        missing.is_empty(),
        "add these to docs/src/warnings.md, and give each code one constant level: {missing:?}"
    );
    let unused: Vec<_> = rows.difference(&logged).collect();
    assert!(unused.is_empty(), "nothing logs these: {unused:?}");
    assert_eq!(listed_codes().len(), listed().len(), "a code is listed twice");
}

#[test]
fn codes_are_in_snake_case_and_have_a_runbook() {
    let is_allowed = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || letter == '_';
    for code in listed_codes() {
        assert!(code.chars().all(is_allowed), "{code} is not in snake case");
    }
    for row in page("warnings.md").lines().filter(|line| line.starts_with("| `")) {
        assert!(row.rsplit(" | ").next().unwrap().contains("]("), "{row} has no link");
    }
}

#[test]
fn tests_search_only_for_listed_codes() {
    let mut count = 0;
    for (_, code) in files().iter().filter(|(path, _)| path != "docs/tests/warnings.rs") {
        for (at, _) in code.match_indices("\"code=") {
            let (search, _) = literal(&code[at + 1..]);
            if search != "code=" && !search.contains(PLACEHOLDER) {
                CodeSearch::parse(&search, None).unwrap();
                count += 1;
            }
        }
    }
    assert!(count > 50, "only {count} searches were found");
}

#[test]
#[should_panic(expected = "has no code=replay_skiped")]
fn search_for_a_mistyped_code_panics() {
    inbox_test_support::Logs::default().count_lines(&["code=replay_skiped"]);
}

#[test]
#[should_panic(expected = "has no code=replay_skipped")]
fn search_at_the_wrong_level_panics() {
    inbox_test_support::Logs::default().count_errors("code=replay_skipped");
}

#[test]
fn each_alert_has_a_runbook() {
    let (rules, monitoring) = (page("monitoring/alerts.yml"), page("monitoring.md"));
    let rules: Vec<_> = rules.split("- alert: ").skip(1).collect();
    assert!(!rules.is_empty());
    for rule in rules {
        let alert = rule.lines().next().unwrap();
        let runbook = rule.lines().find_map(|line| line.trim().strip_prefix("runbook: "));
        let runbook = runbook.unwrap_or_else(|| panic!("{alert} lacks the annotation `runbook`"));
        assert!(page(runbook).contains("\n## Steps\n"), "{runbook} has no steps");
        let link = format!("[`{alert}`]({runbook})");
        assert!(monitoring.contains(&link), "monitoring.md lacks the link {link}");
    }
}

#[test]
fn runbooks_have_the_same_shape_and_are_in_the_index() {
    let index = page("on-call.md");
    for path in entries(&repository().join("docs/src/runbooks")) {
        let name = format!("runbooks/{}", path.file_name().unwrap().to_string_lossy());
        let text = page(&name);
        let headings: Vec<_> = text.lines().filter_map(|line| line.strip_prefix("## ")).collect();
        assert_eq!(headings, ["Symptom", "Diagnosis", "Steps", "Verification"], "in {name}");
        assert!(
            text.contains("\n## Steps\n\n1. "),
            "the steps of {name} have no numbers"
        );
        assert!(index.contains(&format!("]({name})")), "on-call.md lacks {name}");
    }
}
