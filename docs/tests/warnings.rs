//! Tests that each warning, error and alert leads to a page that says what to do.
//!
//! The guide's other tests make sure that the links work.

#![cfg(test)]

use std::fs;
use std::path::{Path, PathBuf};

/// Stands for a placeholder, such as `{positions}`.
const PLACEHOLDER: char = '…';

/// A shorter beginning could match messages that it was not written for.
const FEWEST_WORDS: usize = 3;

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

fn page(name: &str) -> String {
    fs::read_to_string(repository().join("docs/src").join(name)).unwrap()
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path())
}

/// Returns the path and the code of each source file of the library, without lines that are comments.
fn sources() -> Vec<(PathBuf, String)> {
    let crates = entries(repository()).filter(|path| path.file_name().unwrap().to_string_lossy().starts_with("inbox-"));
    let mut paths: Vec<_> = crates
        .chain([repository().into()])
        .map(|path| path.join("src"))
        .collect();
    let mut found = Vec::new();
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(entries(&path));
        } else if path.extension() == Some("rs".as_ref()) {
            let text = fs::read_to_string(&path).unwrap();
            let lines: Vec<_> = text
                .lines()
                .filter(|line| !line.trim_start().starts_with("//"))
                .collect();
            found.push((path, lines.join("\n")));
        }
    }
    found
}

/// Reads a string literal from behind its first quote. Returns its text as the page writes it, and the code after it.
fn literal(code: &str) -> (String, &str) {
    let (mut text, mut chars, mut is_placeholder) = (String::new(), code.chars(), false);
    while let Some(next) = chars.next() {
        match next {
            '"' => break,
            '\\' => match chars.next() {
                Some('\n') => chars = chars.as_str().trim_start().chars(),
                escaped => text.extend(escaped),
            },
            '{' => is_placeholder = true,
            '}' if is_placeholder => {
                is_placeholder = false;
                text.push(PLACEHOLDER);
            }
            _ if is_placeholder => {}
            _ => text.push(next),
        }
    }
    (text, chars.as_str())
}

/// Reads the arguments of a macro from behind its parenthesis. Returns the first that is a string, and not a field.
fn message(mut code: &str) -> Option<String> {
    let (mut depth, mut begins_argument) = (0, true);
    loop {
        let mut chars = code.trim_start().chars();
        let next = chars.next()?;
        code = chars.as_str();
        match next {
            '"' if begins_argument => return Some(literal(code).0),
            '"' => code = literal(code).1,
            '(' | '[' | '{' => depth += 1,
            ')' if depth == 0 => return None,
            ')' | ']' | '}' => depth -= 1,
            _ => {}
        }
        begins_argument = next == ',' && depth == 0;
    }
}

/// Returns the messages of `warn!` and `error!`, except those that begin with a placeholder.
fn logged(code: &str) -> Vec<String> {
    let calls = code.match_indices("warn!(").chain(code.match_indices("error!("));
    calls
        .filter(|(at, _)| !code[..*at].ends_with(|before: char| before.is_alphanumeric() || before == '_'))
        .filter_map(|(at, name)| message(&code[at + name.len()..]))
        .filter(|message| !message.starts_with(PLACEHOLDER))
        .collect()
}

/// Returns the log prefixes in `warnings.md`: the items nested under each list item that starts with a link.
fn beginnings() -> Vec<String> {
    let page = page("warnings.md");
    page.split("\n- ")
        .filter(|item| item.starts_with('[') && item.contains("]("))
        .flat_map(str::lines)
        .filter_map(|line| line.strip_prefix("  - "))
        .map(|beginning| beginning.trim_end_matches(" *(error)*").to_owned())
        .collect()
}

#[test]
fn messages_are_told_from_fields() {
    let code = r#"
        tracing::warn!(target: "kafka", error = format!("{error:#}", "a"), "lost {count} \
            \"messages\"", "b");
        error!("failed");
        warn!("{error}"); warn!(%error); compile_error!("no log");
    "#;
    assert_eq!(logged(code), ["lost … \"messages\"", "failed"]);
}

#[test]
fn each_warning_and_error_is_listed() {
    let (beginnings, mut count, mut missing) = (beginnings(), 0, Vec::new());
    for (path, code) in sources() {
        for message in logged(&code) {
            count += 1;
            if !beginnings.iter().any(|beginning| message.starts_with(beginning)) {
                missing.push(format!("{}: {message}", path.display()));
            }
        }
    }
    assert!(count > 50, "only {count} messages were found");
    assert!(missing.is_empty(), "add these to docs/src/warnings.md: {missing:#?}");
}

/// Looks at all strings, because some messages are put together before they are logged.
#[test]
fn each_listed_beginning_is_in_the_code() {
    let mut strings = Vec::new();
    for (_, code) in sources() {
        strings.extend(code.match_indices('"').map(|(at, _)| literal(&code[at + 1..]).0));
    }
    for beginning in beginnings() {
        assert!(
            beginning.split(' ').count() >= FEWEST_WORDS,
            "{beginning:?} is too short"
        );
        let is_used = strings.iter().any(|string| string.starts_with(&beginning));
        assert!(
            is_used,
            "no message begins with {beginning:?}; correct docs/src/warnings.md"
        );
    }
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
