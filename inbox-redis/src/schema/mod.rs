//! The names of the keys, the value of a record, and what all scripts begin with.

mod keys;
pub(crate) mod record;
mod script;
mod v1;

pub(crate) use self::keys::{Keys, SLOTS, is_slot_in, split_at_tag};
pub(crate) use self::script::{Script, ScriptCall, lua};
pub(crate) use self::v1::OldKeys;
