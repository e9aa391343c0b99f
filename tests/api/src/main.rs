//! Reads the JSON that rustdoc has written for a library, and prints its public items. `scripts/api` runs this program.

use std::collections::BTreeSet;
use std::env;
use std::error::Error;

/// These modules only group items, most of which are also at the root.
const AUDIENCES: [&str; 3] = ["inbox_core::store", "inbox_core::operators", "inbox_consumer::broker"];

fn main() -> Result<(), Box<dyn Error>> {
    let json = env::args_os().nth(1).ok_or("to update the lists, run scripts/api")?;
    let api = public_api::Builder::from_rustdoc_json(json)
        .omit_blanket_impls(true)
        .omit_auto_trait_impls(true)
        .omit_auto_derived_impls(true)
        .build()?;
    let items: Vec<String> = api.items().map(ToString::to_string).collect();
    let modules = items.iter().filter_map(|item| item.strip_prefix("pub mod "));
    let modules: Vec<&str> = modules.filter(|module| !AUDIENCES.contains(module)).collect();
    let lines: BTreeSet<String> = items
        .iter()
        .map(|item| without_private_modules(item, &modules))
        .collect();
    for line in lines {
        println!("{line}");
    }
    Ok(())
}

/// Rustdoc names the file that defines a type, so moving the type would look like a change of the API.
fn without_private_modules(item: &str, public_modules: &[&str]) -> String {
    item.split_inclusive(|c: char| !c.is_alphanumeric() && c != '_' && c != ':')
        .map(|word| match word.split_once("::") {
            Some((library, rest)) if library.starts_with("inbox") => public_path(library, rest, public_modules),
            _ => word.to_owned(),
        })
        .collect()
}

fn public_path(library: &str, mut rest: &str, public_modules: &[&str]) -> String {
    let mut path = library.to_owned();
    while let Some((module, after)) = rest.split_once("::").filter(|_| rest.starts_with(char::is_lowercase)) {
        let longer = format!("{path}::{module}");
        if public_modules.contains(&longer.as_str()) {
            path = longer;
        }
        rest = after;
    }
    format!("{path}::{rest}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_private_modules_of_this_project_are_removed() {
        let item = "pub fn inbox_a::driver::Driver::run(&inbox_b::message::key::Key) -> core::fmt::Result";
        assert_eq!(
            without_private_modules(item, &["inbox_a::driver"]),
            "pub fn inbox_a::driver::Driver::run(&inbox_b::Key) -> core::fmt::Result"
        );
    }
}
