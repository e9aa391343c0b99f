//! Splits a checkpoint that is too large for one row across several rows. These types are part of the stored format.
//!
//! A large checkpoint is stored in three levels:
//!
//! 1. *Pages*. Its lists of position ranges are cut into pages, each with its own row. An update then rewrites only the
//!    pages that changed.
//! 2. An [`Index`] that lists the pages. The index can be large too, so it is cut into chunks, each with its own row.
//! 3. The *main row*, which holds the other fields and lists the index chunks.
//!
//! The rows of pages and chunks are called overflow rows, or *parts*. They are immutable and have random names. A part
//! is written before the main row references it, and deleted after the main row stops referencing it.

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

/// The field that links a large checkpoint's main row to the rest of its data. It lists the rows that hold the
/// [`Index`], the table of contents of that data.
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

/// The table of contents of a checkpoint that is too large for one row. It says which rows hold the checkpoint's
/// position ranges, and also stores the subscription's previous message filters.
#[derive(Serialize, Deserialize)]
struct Index {
    /// The former filters, without their ranges.
    former: Vec<FormerFilter>,
    /// One list for each [`Ranges`] value that [`all_ranges`] returns, in that order. Each entry describes one page of
    /// ranges: the id of the row that stores the page, and the positions that the page spans.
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
    /// Returns the ids of the overflow rows that hold the rest of a large checkpoint, given its main `row`.
    ///
    /// The main row points to index rows, which in turn point to data rows. The result includes the data rows only if
    /// all index rows are already cached.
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
    /// `replaces` lists the overflow rows of this checkpoint's previous version. We reuse those whose content is
    /// unchanged. We never reuse another checkpoint's rows, because they could be deleted concurrently.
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
        // Newly finished positions are appended about once a second, so the last page of `finished` changes all the
        // time. Keep that page in the main row. Otherwise, every update would have to write additional rows.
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
