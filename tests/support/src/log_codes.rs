//! The log codes that `docs/src/warnings.md` lists, and how tests search for them.
//!
//! Wherever a test searches the log, it can pass a *code search* instead of words: `"code=replay_skipped"` for one
//! code, or `"code=possible_loss_*"` for all codes with a prefix. A search that matches no listed code panics, so a
//! typo cannot make a "never logged" assertion pass. `docs/tests/warnings.rs` also checks every such string literal in
//! the repository, which covers slow tests without running them.

use std::sync::LazyLock;

use tracing::Level;

/// Returns the code and level of each table row in `warnings.md`.
pub fn listed() -> &'static [(String, Level)] {
    static LISTED: LazyLock<Vec<(String, Level)>> = LazyLock::new(|| {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/src/warnings.md");
        let page = std::fs::read_to_string(page).unwrap();
        let rows = page.lines().filter_map(|line| line.strip_prefix("| `"));
        let parse = |row: &str| {
            let (code, cells) = row.split_once("` | ").unwrap();
            let (level, _) = cells.split_once(" | ").unwrap();
            (code.to_owned(), level.parse::<Level>().unwrap())
        };
        rows.map(parse).collect()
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
