//! The command `inbox` for a file of redb: `inbox-redb --store shop.redb stats`.

use custom_store::Redb;
use inbox_key_value::KeyValueInbox;

fn main() -> std::process::ExitCode {
    inbox_cli::main_with(async |path| Redb::open(path).map(KeyValueInbox::new))
}
