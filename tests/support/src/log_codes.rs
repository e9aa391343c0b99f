//! The log codes that `docs/src/warnings.md` lists, and how tests search for them.
//!
//! Wherever a test searches the log, it can pass a *code search* instead of words: `"code=replay_skipped"` for one
//! code, or `"code=possible_loss_*"` for all codes with a prefix. A search that matches no listed code panics, so a
//! typo cannot make a "never logged" assertion pass. `docs/tests/warnings.rs` also checks every such string literal in
//! the repository, which covers slow tests without running them.

use std::sync::LazyLock;

use tracing::Level;

/// Returns each code in `warnings.md` with its level.
pub fn listed() -> &'static [(String, Level)] {
    static LISTED: LazyLock<Vec<(String, Level)>> = LazyLock::new(|| {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/src/warnings.md");
        let page = std::fs::read_to_string(page).unwrap();
        let (errors, warnings) = page.split_once("\n## Warnings\n").unwrap();
        let mut listed = Vec::new();
        for (section, level) in [(errors, Level::ERROR), (warnings, Level::WARN)] {
            for line in section.lines().filter(|line| line.starts_with("- ")) {
                let (codes, _message) = line.split_once(": ").unwrap();
                let codes = codes.split('`').skip(1).step_by(2);
                listed.extend(codes.map(|code| (code.to_owned(), level)));
            }
        }
        listed
    });
    &LISTED
}

/// A [code search](self) that matches at least one listed code.
#[derive(Debug, Clone, Copy)]
pub struct CodeSearch<'s>(&'s str);

impl<'s> CodeSearch<'s> {
    /// Returns `None` if `search` is ordinary text. Panics if it matches no listed code, or none with the given level.
    #[track_caller]
    pub fn parse(search: &'s str, level: Option<Level>) -> Option<Self> {
        let this = Self(search.strip_prefix("code=")?);
        let mut candidates = listed()
            .iter()
            .filter(|(_, own)| level.is_none_or(|level| level == *own));
        assert!(
            candidates.any(|(code, _)| this.matches(code)),
            "docs/src/warnings.md has no {search} (level: {level:?})"
        );
        Some(this)
    }

    /// Returns whether this search finds `code`.
    pub fn matches(self, code: &str) -> bool {
        let prefix = self.0.strip_suffix('*');
        prefix.map_or(code == self.0, |prefix| code.starts_with(prefix))
    }
}
