//! The storage format: key names, record values and the Lua prelude shared by all scripts.

mod keys;
pub(crate) mod record;
mod script;
mod v1;

pub(crate) use self::keys::{Keys, SLOTS, is_slot_in, split_at_tag};
pub(crate) use self::script::{Script, ScriptCall, lua};
pub(crate) use self::v1::OldKeys;
