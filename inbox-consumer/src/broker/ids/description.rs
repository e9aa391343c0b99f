//! Describes an [`IdSource`], so that a consumer can compare it with the one that its group has used.

use super::{IdSource, Method};

impl IdSource {
    /// Returns where this source looks for an id, followed by its fallbacks.
    ///
    /// **The strings are part of the stored format.** Spellings that read the same id have the same string. Whether ids
    /// are ordered is stored separately.
    pub(crate) fn locations(&self) -> Vec<String> {
        match &self.0 {
            Method::Header(name) => vec![format!("header:{}", name.to_ascii_lowercase())],
            Method::Field(field) => vec![format!("json_field:{}", field.pointer())],
            Method::CloudEvents => vec!["cloud_events".into()],
            Method::Position => vec!["position".into()],
            Method::Function(_) | Method::TextFunction(_) => vec!["function".into()],
            Method::Either { sources, .. } => sources.iter().flat_map(Self::locations).collect(),
            Method::Replacing { source, .. } => source.locations(),
            Method::Ordered { ids, .. } => ids.source.locations(),
        }
    }

    /// Returns the [locations](Self::locations) of each source that this one is declared to [replace](Self::replacing).
    pub(crate) fn replaced_locations(&self) -> Vec<Vec<String>> {
        match &self.0 {
            Method::Either { sources, .. } => sources.iter().flat_map(Self::replaced_locations).collect(),
            Method::Replacing { source, former, .. } => {
                [source.replaced_locations(), vec![former.locations()]].concat()
            }
            Method::Ordered { ids, .. } => ids.source.replaced_locations(),
            _ => Vec::new(),
        }
    }
}
