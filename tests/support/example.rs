//! Finds the example programs.

use std::path::PathBuf;

/// Returns the path of an example. `cargo test` builds the examples, but `cargo test --test system` does not.
pub(crate) fn example(name: &str) -> PathBuf {
    let test = std::env::current_exe().unwrap();
    let program = test.ancestors().nth(2).unwrap().join("examples").join(name);
    assert!(
        program.is_file(),
        "run `cargo build --examples` with the features of this test first"
    );
    program
}
