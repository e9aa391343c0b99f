//! Tests that links to the guide of a release still lead somewhere, both in the built book and in the repository.
//!
//! If you move a page, leave a stub in its place, and add a redirect to `book.toml`.

#![cfg(test)]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use inbox_test_support::markdown::{anchors, is_stub, targets};

fn source() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/src"))
}

fn released_links() -> impl Iterator<Item = &'static str> {
    let lines = include_str!("released-links.txt").lines();
    lines.filter(|line| !line.starts_with('#'))
}

/// Returns the book's redirects, with the names of the Markdown files.
fn redirects() -> BTreeMap<String, String> {
    let (_, table) = include_str!("../book.toml")
        .split_once("[output.html.redirect]")
        .unwrap();
    let link = |text: &str| text.trim_matches('"').trim_start_matches('/').replace(".html", ".md");
    let pairs = table.lines().filter_map(|line| line.split_once(" = "));
    pairs.map(|(old, new)| (link(old), link(new))).collect()
}

/// Returns the file and the anchor of a link from a folder.
fn resolve<'a>(folder: &Path, link: &'a str) -> (PathBuf, Option<&'a str>) {
    match link.split_once('#') {
        Some((file, anchor)) => (folder.join(file), Some(anchor)),
        None => (folder.join(link), None),
    }
}

fn is_in_the_book(folder: &Path, link: &str) -> bool {
    let (file, anchor) = resolve(folder, link);
    let Ok(text) = fs::read_to_string(&file) else {
        return false;
    };
    let is_inside = file
        .canonicalize()
        .unwrap()
        .starts_with(source().canonicalize().unwrap());
    is_inside && !is_stub(&file) && anchor.is_none_or(|anchor| anchors(&text).contains(anchor))
}

#[test]
fn each_released_link_is_in_the_book_or_redirected() {
    let redirects = redirects();
    assert!(released_links().count() > 113, "the list has lost links");
    let broken = released_links().filter(|link| !is_in_the_book(source(), link) && !redirects.contains_key(*link));
    let broken: Vec<_> = broken.collect();
    assert!(broken.is_empty(), "add redirects to docs/book.toml: {broken:#?}");
}

#[test]
fn each_redirect_leads_from_what_is_gone_to_what_exists() {
    for (old, new) in redirects() {
        assert!(!is_in_the_book(source(), &old), "the redirect hides {old}");
        let (old_file, _) = resolve(source(), &old);
        assert!(is_in_the_book(old_file.parent().unwrap(), &new), "{old} leads to {new}");
    }
}

/// The guide's test of all links checks the stubs' targets.
#[test]
fn each_released_page_is_still_a_file() {
    for link in released_links() {
        let (file, _) = resolve(source(), link);
        let text = fs::read_to_string(&file).unwrap_or_else(|_| panic!("leave a stub in place of {link}"));
        assert!(!is_stub(&file) || !targets(&text).is_empty(), "{link} leads nowhere");
    }
}
