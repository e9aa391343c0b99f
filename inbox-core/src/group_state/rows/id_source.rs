//! [`IdSourceRow`]: where the consumers of one subscription read their message ids.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::table::{ID_SOURCES, StateRow};
use crate::message::MessageId;

/// The description of an id source. Its JSON representation is part of the stored format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdSourceRow {
    /// Where the source looks for an id, followed by its fallbacks, such as `header:event-id`.
    pub locations: Vec<String>,
}

impl StateRow for IdSourceRow {
    const NAME: &str = ID_SOURCES;
    const IF_CORRUPT: Option<&str> =
        Some("which id source the group uses; if the source has not changed, delete the row");
}

impl IdSourceRow {
    /// Returns the key of a subscription's row.
    pub fn key(subscription: &str) -> String {
        Uuid::new_v5(&MessageId::NAMESPACE, subscription.as_bytes()).to_string()
    }
}
