//! Migrates the pending table. DDL is not transactional, so each step is a single `ALTER TABLE`, which is atomic. An
//! interrupted migration resumes at the step that did not finish.

use inbox_core::SchemaVersion;

use super::{BY_TURN, IS_BEHIND, LANE_COLUMNS, Schema, VERSION_COMMENT, text};

impl Schema {
    /// Returns the statement that migrates the pending table from the version `from` to the next.
    ///
    /// The step to version 4 leaves the comment alone. A running consumer of version 3 reads the comment after every
    /// outage, and would exit if it found a newer version.
    pub(crate) fn migration(&self, from: SchemaVersion) -> String {
        let changes = if from < SchemaVersion::V3 {
            format!(
                "ADD {IS_BEHIND},
    ADD KEY by_turn (consumer_group, state, is_behind, available_at, position),
    COMMENT = '{VERSION_COMMENT}{}'",
                SchemaVersion::V3
            )
        } else {
            let columns = LANE_COLUMNS.join(",\n    ADD ");
            format!("ADD {columns},\n    DROP KEY by_turn,\n    ADD {BY_TURN}")
        };
        format!("ALTER TABLE {}\n    {changes}", self.pending)
    }

    /// Returns SQL that runs the [migrations](Self::migration) that the table still needs. It uses `PREPARE` because
    /// MySQL has no `ADD COLUMN IF NOT EXISTS`.
    pub(crate) fn migrate_once(&self) -> String {
        let step = |(from, new_column)| {
            format!(
                "SET @inbox_migration = IF({}, 'DO 0', {});\n\
                 PREPARE inbox_migration FROM @inbox_migration;\n\
                 EXECUTE inbox_migration;\n\
                 DEALLOCATE PREPARE inbox_migration;\n",
                self.has_column(new_column),
                text(&self.migration(from))
            )
        };
        [(SchemaVersion::V2, "is_behind"), (SchemaVersion::V3, "lane")]
            .map(step)
            .concat()
    }
}
