//! Reads a file with one delivery per line.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::Path;

use inbox::BoxError;
use serde::Deserialize;
use serde::de::DeserializeOwned;

const SAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../data/order-deliveries.ndjson");

/// Some editors on Windows begin a file with this character.
const BYTE_ORDER_MARK: char = '\u{feff}';

#[derive(Deserialize)]
pub(crate) struct Line<P> {
    /// Counts from 1, and includes blank lines.
    #[serde(skip)]
    pub(crate) number: usize,
    pub(crate) subject: String,
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) payload: P,
}

impl<P> Line<P> {
    pub(crate) fn id(&self) -> Result<&str, BoxError> {
        let mut ids = self
            .headers
            .iter()
            .filter(|(name, _)| name.eq_ignore_ascii_case("Nats-Msg-Id"));
        let Some((_, id)) = ids.next() else {
            return Err("no Nats-Msg-Id header".into());
        };
        if ids.any(|(_, other)| other != id) {
            return Err("two different Nats-Msg-Id headers".into());
        }
        Ok(id)
    }
}

/// Converts each line of a file, of standard input (`-`) or of the sample. Skips blank lines, and adds the line number
/// to errors.
pub(crate) fn read<P: DeserializeOwned, T>(
    path: Option<&Path>,
    mut convert: impl FnMut(Line<P>) -> Result<T, BoxError>,
) -> Result<impl Iterator<Item = Result<T, BoxError>>, BoxError> {
    let lines = open(path.unwrap_or(Path::new(SAMPLE)))?.lines();
    let mut parse = move |number, text: io::Result<String>| -> Result<Option<T>, BoxError> {
        let text = text?;
        let text = text.trim_start_matches(BYTE_ORDER_MARK).trim();
        if text.is_empty() {
            return Ok(None);
        }
        let line = serde_json::from_str(text).map_err(|error| format!("not a delivery: {error}"))?;
        convert(Line { number, ..line }).map(Some)
    };
    Ok((1..).zip(lines).filter_map(move |(number, text)| {
        parse(number, text)
            .map_err(|error| format!("line {number}: {error}").into())
            .transpose()
    }))
}

fn open(path: &Path) -> Result<Box<dyn BufRead>, BoxError> {
    if path == Path::new("-") {
        return Ok(Box::new(io::stdin().lock()));
    }
    let file = File::open(path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    Ok(Box::new(BufReader::new(file)))
}
