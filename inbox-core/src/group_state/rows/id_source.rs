//! [`IdSourceRow`]: where the consumers of one subscription read their message ids.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::table::{GroupState, ID_SOURCES, Rows};
use crate::checkpoints::json::to_json;
use crate::error::{Error, ErrorKind, Result};
use crate::message::MessageId;

/// The description of an id source. Its JSON representation is part of the stored format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdSourceRow {
    /// Where the source looks for an id, followed by its fallbacks, such as `header:event-id`.
    pub locations: Vec<String>,
}

impl GroupState<'_> {
    /// Reads the row that describes the id source of `subscription`.
    pub async fn id_source(self, subscription: &str) -> Result<Rows<IdSourceRow>> {
        self.read(&row_name(subscription)).await
    }

    /// Stores the id source of `subscription`. Returns `false` and writes nothing if the row has changed since `old`
    /// was read.
    pub async fn set_id_source(self, old: &Rows<IdSourceRow>, subscription: &str, new: &IdSourceRow) -> Result<bool> {
        self.swap(&old.read, &row_name(subscription), Some(&to_json(new)?))
            .await
    }
}

impl Rows<IdSourceRow> {
    /// Returns the description if one is stored, or an [`ErrorKind::Schema`] error if the row cannot be parsed.
    pub fn get(&self) -> Result<Option<IdSourceRow>> {
        let Some((name, text)) = self.read.rows.iter().next() else {
            return Ok(None);
        };
        serde_json::from_str(text).map(Some).map_err(|error| {
            let text = format!(
                "cannot read which id source the group uses; if the source has not changed, delete the row `{name}` \
                 among the checkpoints"
            );
            Error::new(ErrorKind::Schema, text).with_source(error)
        })
    }
}

fn row_name(subscription: &str) -> String {
    let hash = Uuid::new_v5(&MessageId::NAMESPACE, subscription.as_bytes());
    format!("{ID_SOURCES}{hash}")
}
