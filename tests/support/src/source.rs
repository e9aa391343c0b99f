//! Reads the repository's Rust sources, for tests that check what they contain.

use std::fs;
use std::path::Path;

/// Stands for a format placeholder, such as `{positions}`.
pub const PLACEHOLDER: char = '…';

/// Returns the path and code of each Rust file, without comment lines. Paths are relative to the repository.
pub fn files() -> Vec<(String, String)> {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap();
    let (mut paths, mut found) = (vec![repository.to_owned()], Vec::new());
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            let entries = fs::read_dir(path).unwrap().map(Result::unwrap).filter(|entry| {
                let name = entry.file_name();
                name != "target" && !name.to_string_lossy().starts_with('.')
            });
            paths.extend(entries.map(|entry| entry.path()));
        } else if path.extension() == Some("rs".as_ref()) {
            let text = fs::read_to_string(&path).unwrap();
            let lines = text.lines().filter(|line| !line.trim_start().starts_with("//"));
            let name = path.strip_prefix(repository).unwrap().to_string_lossy();
            found.push((name.replace('\\', "/"), lines.collect::<Vec<_>>().join("\n")));
        }
    }
    found
}

/// Like [`files`], but only for the `src` folders of the published crates.
pub fn library_files() -> Vec<(String, String)> {
    let mut files = files();
    files.retain(|(path, _)| {
        path.starts_with("src/") || (path.starts_with("inbox-") && path.split('/').nth(1) == Some("src"))
    });
    files
}

/// Reads a string literal, starting after its opening quote. Returns its text and the code after it.
pub fn literal(code: &str) -> (String, &str) {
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

/// Returns the text after each quote in `code`, up to the next quote. That includes every string literal, but also the
/// code between two literals.
pub fn quoted(code: &str) -> impl Iterator<Item = String> + '_ {
    code.match_indices('"').map(|(at, _)| literal(&code[at + 1..]).0)
}
