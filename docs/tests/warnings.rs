//! Generates the lists in `warnings.md`, and tests that each warning, error and alert says what to do.
//!
//! After changing a log event or a runbook, run `UPDATE_EXPECT=1 cargo test -p guide --test warnings`.

#![cfg(test)]

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;
use std::path::Path;

use expect_test::expect_file;
use inbox_test_support::log_codes::{CodeSearch, listed};
use inbox_test_support::markdown::{anchors, targets};
use inbox_test_support::source::{PLACEHOLDER, files, library_files, literal};

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

fn page(name: &str) -> String {
    fs::read_to_string(repository().join("docs/src").join(name)).unwrap()
}

/// Returns the path of each runbook, in the order of the table of contents.
fn runbooks() -> Vec<String> {
    let mut pages = targets(&page("SUMMARY.md"));
    pages.retain(|name| name.starts_with("runbooks/"));
    pages
}

/// Returns the link to each section of a page that has numbered steps, with the symptom: the text before the steps.
fn procedures(name: &str) -> Vec<(String, String)> {
    let procedure = |section: &str| {
        let (symptom, _) = section.split_once("\n1. ")?;
        let anchor = anchors(&format!("#{symptom}")).pop_first()?;
        Some((format!("{name}#{anchor}"), symptom.to_owned()))
    };
    page(name).split("\n#").filter_map(procedure).collect()
}

/// Returns whether a link leads to numbered steps. Without an anchor, they can be anywhere on the page.
fn has_steps(link: &str) -> bool {
    let name = link.split('#').next().unwrap();
    procedures(name).iter().any(|(own, _)| link == name || link == own)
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

/// Returns whether a text names the code in backticks, either in full or by a prefix such as `possible_loss_*`.
fn names(text: &str, code: &str) -> bool {
    let has_prefix = |span: &str| span.strip_suffix('*').is_some_and(|prefix| code.starts_with(prefix));
    let mut spans = text.split('`').skip(1).step_by(2);
    spans.any(|span| span == code || has_prefix(span))
}

/// A code links to the first runbook section whose symptom names it. Codes with the same message share a line.
#[test]
fn page_lists_the_logged_codes() {
    let procedures: Vec<_> = runbooks().iter().flat_map(|name| procedures(name)).collect();
    let is_allowed = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || letter == '_';
    let mut by_code = BTreeMap::new();
    for (path, event) in library_events() {
        assert_ne!(event.level, "?", "give each code in {path} a constant level");
        for code in &event.codes {
            assert!(code.chars().all(is_allowed), "{code} is not in snake case");
            let logged = (event.level, event.message.clone());
            let first = by_code.entry(code.clone()).or_insert_with(|| logged.clone());
            assert_eq!(*first, logged, "give {code} one level and one message");
        }
    }
    let current = page("warnings.md");
    let mut generated = current.split_once("\n## ").unwrap().0.to_owned();
    for (level, heading) in [("ERROR", "Errors"), ("WARN", "Warnings")] {
        let mut lines: Vec<(Vec<String>, &str)> = Vec::new();
        for (code, (_, message)) in by_code.iter().filter(|(_, (own, _))| *own == level) {
            let runbook = procedures.iter().find(|(_, symptom)| names(symptom, code));
            let entry = runbook.map_or_else(|| format!("`{code}`"), |(link, _)| format!("[`{code}`]({link})"));
            match lines.iter_mut().find(|(_, own)| own == message) {
                Some((entries, _)) => entries.push(entry),
                None => lines.push((vec![entry], message)),
            }
        }
        write!(generated, "\n## {heading}\n\n").unwrap();
        for (entries, message) in lines {
            writeln!(generated, "- {}: {message}", entries.join(", ")).unwrap();
        }
    }
    expect_file![repository().join("docs/src/warnings.md")].assert_eq(&generated);
}

#[test]
fn tests_read_each_code_and_its_level_from_the_page() {
    let mut logged = BTreeMap::new();
    for (_, event) in library_events() {
        logged.extend(event.codes.into_iter().map(|code| (code, event.level)));
    }
    let read = listed().iter().map(|(code, level)| (code.clone(), level.as_str()));
    assert_eq!(read.collect::<BTreeMap<_, _>>(), logged);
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
        assert!(has_steps(runbook), "{runbook} has no steps");
        let link = format!("[`{alert}`]({runbook})");
        assert!(monitoring.contains(&link), "monitoring.md lacks the link {link}");
    }
}

#[test]
fn runbooks_have_steps_and_are_in_the_index() {
    let index = page("on-call.md");
    for name in runbooks() {
        assert!(has_steps(&name), "{name} has no numbered steps");
        assert!(index.contains(&format!("]({name})")), "on-call.md lacks {name}");
    }
}

#[test]
fn former_runbooks_redirect_to_steps() {
    let book = page("../book.toml");
    let redirects: Vec<_> = book.lines().filter(|line| line.starts_with("\"/runbooks/")).collect();
    assert!(!redirects.is_empty());
    for redirect in redirects {
        let target = redirect.split('"').nth(3).unwrap().replace(".html", ".md");
        assert!(has_steps(&format!("runbooks/{target}")), "{redirect} leads to no steps");
    }
}
