//! Stores a checkpoint that is too large for one row. The types here are part of the stored format.
//!
//! Its row then names *parts*: rows with random names that never change. They are written before that row, and deleted
//! after it has stopped naming them. The parts that the row names are the pieces of an [`Index`], which names one part
//! for each page of ranges. So a write costs only the pages that it changes.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::mem;
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::json::to_json;
use super::ranges::Page;
use super::{Checkpoint, FormerFilter, Ranges};
use crate::error::Result;

pub(super) const PREFIX: &str = "part/";

/// The most bytes in a row that names no parts. A row has less than 64 KiB.
const MAX_ROW_BYTES: usize = 60 << 10;

/// The most bytes in a piece of an index. Quoting can double them.
const MAX_INDEX_CHUNK_BYTES: usize = 30 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct PartId(u64);

impl PartId {
    pub(super) fn row_name(self) -> String {
        format!("{PREFIX}{:016x}", self.0)
    }
}

/// What a checkpoint's row has beside the checkpoint's fields.
#[derive(Default, Serialize, Deserialize)]
struct Root {
    #[serde(default)]
    index: Vec<PartId>,
}

#[derive(Serialize)]
struct Row {
    #[serde(flatten)]
    checkpoint: Checkpoint,
    #[serde(flatten)]
    root: Root,
}

/// What is missing in a checkpoint's row.
#[derive(Serialize, Deserialize)]
struct Index {
    /// The former filters, without their ranges.
    former: Vec<FormerFilter>,
    /// The pages of each set of ranges, in the order of [`all_ranges`].
    pages: Vec<Vec<(PartId, Range<u64>)>>,
}

/// The further rows of large checkpoints, as a [`CheckpointTable`](super::CheckpointTable) has read them. Clones share
/// their texts.
#[derive(Debug, Clone, Default)]
pub struct CheckpointParts(pub(super) HashMap<PartId, Arc<str>>);

/// The rows for a checkpoint.
pub(super) struct Split {
    pub(super) row: String,
    /// The parts that are not stored yet.
    pub(super) new: Vec<(PartId, Arc<str>)>,
}

impl CheckpointParts {
    /// Returns the parts that a row needs, as far as those that are here tell.
    pub(super) fn referenced_by(&self, row: Option<&str>) -> HashSet<PartId> {
        let root: Root = row.and_then(|row| serde_json::from_str(row).ok()).unwrap_or_default();
        let pages = self.index(&root).into_iter().flat_map(|index| index.pages).flatten();
        pages.map(|(id, _)| id).chain(root.index).collect()
    }

    /// Adds to the checkpoint from a row what that row's parts have. Returns `None` if one is missing or damaged.
    pub(super) fn assemble(&self, mut checkpoint: Checkpoint, row: &str) -> Option<Checkpoint> {
        let root: Root = serde_json::from_str(row).ok()?;
        if root.index.is_empty() {
            return Some(checkpoint);
        }
        let Index { former, pages } = self.index(&root)?;
        checkpoint.former = former;
        for (ranges, pages) in all_ranges(&mut checkpoint).zip(pages) {
            let page = |(id, span)| {
                Some(Page {
                    span,
                    deltas: Arc::clone(self.0.get(&id)?),
                })
            };
            ranges
                .pages
                .splice(..0, pages.into_iter().map(page).collect::<Option<Vec<_>>>()?);
        }
        Some(checkpoint)
    }

    /// Divides a checkpoint into rows. It shares parts only with the row that it `replaces`, because those of any other
    /// may be deleted meanwhile.
    pub(super) fn split(&self, checkpoint: &Checkpoint, replaces: &HashSet<PartId>) -> Result<Split> {
        let mut checkpoint = checkpoint.clone();
        if all_ranges(&mut checkpoint).all(|ranges| ranges.pages.len() <= 1) {
            let row = to_json(&checkpoint)?;
            if row.len() <= MAX_ROW_BYTES {
                return Ok(Split { row, new: Vec::new() });
            }
        }
        let stored = replaces.iter().filter_map(|id| Some((&**self.0.get(id)?, *id)));
        let (stored, mut new): (BTreeMap<&str, PartId>, _) = (stored.collect(), Vec::new());
        let mut part = |text: Arc<str>| {
            stored.get(&*text).copied().unwrap_or_else(|| {
                let id = PartId(Uuid::new_v4().as_u64_pair().1);
                new.push((id, text));
                id
            })
        };
        // The last page changes each second, so it stays in the row instead of becoming a part.
        let last = checkpoint.finished.pages.pop();
        let pages = all_ranges(&mut checkpoint).map(|ranges| {
            let pages = mem::take(&mut ranges.pages).into_iter();
            pages.map(|page| (part(page.deltas), page.span)).collect()
        });
        let pages = pages.collect();
        checkpoint.finished.pages.extend(last);
        let former = mem::take(&mut checkpoint.former);
        let text = to_json(&Index { former, pages })?;
        // The text is ASCII, so a cut between any two bytes is valid.
        let chunks = text
            .as_bytes()
            .chunks(MAX_INDEX_CHUNK_BYTES)
            .map(String::from_utf8_lossy);
        let index = chunks.map(|chunk| Ok(part(to_json(&chunk)?.into())));
        let root = Root {
            index: index.collect::<Result<_>>()?,
        };
        Ok(Split {
            row: to_json(&Row { checkpoint, root })?,
            new,
        })
    }

    fn index(&self, root: &Root) -> Option<Index> {
        let chunk = |id| serde_json::from_str::<String>(self.0.get(id)?).ok();
        serde_json::from_str(&root.index.iter().map(chunk).collect::<Option<String>>()?).ok()
    }
}

fn all_ranges(checkpoint: &mut Checkpoint) -> impl Iterator<Item = &mut Ranges> {
    let former = checkpoint.former.iter_mut().map(|former| &mut former.finished);
    [&mut checkpoint.finished, &mut checkpoint.left_out]
        .into_iter()
        .chain(former)
}
