//! Migrates the pending table. DDL is not transactional, so each step is a single `ALTER TABLE`, which is atomic. An
//! interrupted migration resumes at the step that did not finish.

use inbox_core::SchemaVersion;

use super::{BY_TURN, IS_BEHIND, LANE_COLUMNS, Schema, VERSION_COMMENT, text};

impl Schema {
    /// Returns the statement that migrates the pending table from the version `from` to the next.
    pub(crate) fn migration(&self, from: SchemaVersion) -> String {
        let (changes, version) = if from < SchemaVersion::V3 {
            let by_turn = "KEY by_turn (consumer_group, state, is_behind, available_at, position)";
            (format!("ADD {IS_BEHIND},\n    ADD {by_turn}"), SchemaVersion::V3)
        } else {
            let columns = LANE_COLUMNS.join(",\n    ADD ");
            let changes = format!("ADD {columns},\n    DROP KEY by_turn,\n    ADD {BY_TURN}");
            (changes, SchemaVersion::CURRENT)
        };
        let pending = &self.pending;
        format!("ALTER TABLE {pending}\n    {changes},\n    COMMENT = '{VERSION_COMMENT}{version}'")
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
