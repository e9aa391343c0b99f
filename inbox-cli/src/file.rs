//! Reads files that are named on the command line.

use std::fs::File;
use std::io::{Read, stdin};
use std::path::Path;

use crate::failure::{Failure, Result};
use crate::text::echo_path;

/// Reads a file of at most `limit` bytes, or standard input if `path` is `-`. `what` describes the content in error
/// messages, such as `the payload`.
pub(crate) fn read(what: &str, path: &Path, limit: usize) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    // Bound the read instead of checking the file size, because a device or pipe has no size and may never end.
    let mut read = |source: &mut dyn Read| source.take(limit as u64 + 1).read_to_end(&mut bytes);
    let length = if path == Path::new("-") {
        read(&mut stdin())
    } else {
        File::open(path).and_then(|mut file| read(&mut file))
    };
    let path = echo_path(path);
    match length {
        Ok(length) if length <= limit => Ok(bytes),
        Ok(_) => Err(Failure::usage(format!(
            "{what} in {path} is too long; the limit is {limit} bytes"
        ))),
        Err(error) => Err(Failure::usage(format!("could not read {what} in {path}: {error}"))),
    }
}
