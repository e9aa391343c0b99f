//! Reports missing or altered indexes, for example after a schema migration tool has synced the tables to its own
//! model.

use inbox_core::{Health, Result};

use super::catalog::{catalog_row, take_list};
use crate::driver::Row;
use crate::schema::Names;
use crate::upkeep::sql::indexes::Index;

pub(super) fn report_indexes(names: &Names, catalog: &mut Row, health: &mut Health) -> Result<()> {
    let suffixes = take_list(catalog, catalog_row::UNUSABLE_INDEXES)?;
    let mut unusable = Index::ALL.to_vec();
    unusable.retain(|index| suffixes.iter().any(|suffix| suffix == index.suffix()));
    // Older releases didn't create the index of running messages, and the store works well without it. If that is the
    // only problem, add a note instead of a warning.
    if unusable == [Index::Running] && catalog.take(catalog_row::LACKS_RUNNING_INDEX)? {
        health.note(format!(
            "{} lacks the index of running messages, so ordering keys slow down during a backup; call `setup` as the \
             table's owner, or run the output of `inbox setup --print-sql`",
            names.pending
        ));
    } else if !unusable.is_empty() {
        let schema: String = catalog.take(catalog_row::SCHEMA_OF_INDEXES)?;
        let listed: Vec<String> = unusable.iter().map(|index| names.index(index.suffix())).collect();
        let repairs: Vec<String> = unusable.iter().map(|index| index.repair(names, &schema)).collect();
        health.warning(
            format!(
                "indexes of {} are missing or changed, so consumers slow down as it grows: {}",
                names.pending,
                listed.join(", ")
            ),
            format!(
                "exclude the inbox's tables from your schema migration tools, and run this as their owner: {}",
                repairs.join(" ")
            ),
        );
    }
    Ok(())
}
