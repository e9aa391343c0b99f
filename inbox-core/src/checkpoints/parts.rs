//! Splits a checkpoint that is too large for one row across several rows. These types are part of the stored format.
//!
//! The checkpoint's main row references *parts*: immutable overflow rows with random names. A part is written before
//! the main row references it, and deleted after the main row stops referencing it. The main row lists the parts that
//! hold the chunks of an [`Index`], and the index lists one part per page of ranges. An update therefore rewrites only
//! the pages that changed.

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

/// The maximum size of a checkpoint that is stored in a single row. Stores require rows to be smaller than 64 KiB.
const MAX_ROW_BYTES: usize = 60 << 10;

/// The maximum size of one index chunk. Each chunk is stored as a JSON string, and escaping can double its size.
const MAX_INDEX_CHUNK_BYTES: usize = 30 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct PartId(u64);

impl PartId {
    pub(super) fn row_name(self) -> String {
        format!("{PREFIX}{:016x}", self.0)
    }
}

/// The extra field in a large checkpoint's main row, which lists the overflow rows that hold its [`Index`].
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

/// The data that was moved out of a large checkpoint's main row: its former filters, and references to its pages of
/// ranges.
#[derive(Serialize, Deserialize)]
struct Index {
    /// The former filters, without their ranges.
    former: Vec<FormerFilter>,
    /// For each range set, in the order of [`all_ranges`], the id of each page's overflow row and the positions that
    /// the page spans.
    pages: Vec<Vec<(PartId, Range<u64>)>>,
}

/// The overflow rows (*parts*) of large checkpoints, as cached by a [`CheckpointTable`](super::CheckpointTable).
///
/// Clones share the row contents.
#[derive(Debug, Clone, Default)]
pub struct CheckpointParts(pub(super) HashMap<PartId, Arc<str>>);

/// A checkpoint serialized into its main row and any new overflow rows.
pub(super) struct Split {
    pub(super) row: String,
    /// The parts that are not stored yet.
    pub(super) new: Vec<(PartId, Arc<str>)>,
}

impl CheckpointParts {
    /// Returns the ids of the overflow rows that a checkpoint's main row references. The ids of its pages are included
    /// only if all chunks of its index are already cached.
    pub(super) fn referenced_by(&self, row: Option<&str>) -> HashSet<PartId> {
        let root: Root = row.and_then(|row| serde_json::from_str(row).ok()).unwrap_or_default();
        let pages = self.index(&root).into_iter().flat_map(|index| index.pages).flatten();
        pages.map(|(id, _)| id).chain(root.index).collect()
    }

    /// Completes a checkpoint parsed from `row` with the data in its overflow rows. Returns `None` if an overflow row
    /// is missing or corrupt.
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

    /// Serializes a checkpoint into a main row and, if it is large, overflow rows.
    ///
    /// Only the overflow rows in `replaces`, which belong to the row being replaced, are reused. Those of any other
    /// checkpoint could be deleted concurrently.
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
        // The last page of `finished` changes about once a second, so keep it in the main row. Otherwise, every update
        // would have to write new overflow rows.
        let last = checkpoint.finished.pages.pop();
        let pages = all_ranges(&mut checkpoint).map(|ranges| {
            let pages = mem::take(&mut ranges.pages).into_iter();
            pages.map(|page| (part(page.deltas), page.span)).collect()
        });
        let pages = pages.collect();
        checkpoint.finished.pages.extend(last);
        let former = mem::take(&mut checkpoint.former);
        let text = to_json(&Index { former, pages })?;
        // The JSON is pure ASCII, so splitting at any byte offset cannot break a character.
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
