//! The Lua scripts, and calls of them. Each file in the folder `lua` describes its arguments.

use std::sync::OnceLock;

use redis::{Cmd, ToRedisArgs, cmd};

pub(crate) struct Script {
    text: &'static str,
    hashed: OnceLock<redis::Script>,
}

macro_rules! script {
    ($($file:literal),+) => {
        Script {
            text: concat!(include_str!("../schema/lua/common.lua"), $(include_str!($file)),+),
            hashed: OnceLock::new(),
        }
    };
}

pub(crate) static ACQUIRE: Script = script!("../pending/lua/acquire.lua");
pub(crate) static BLOCKED_KEYS: Script = script!("../pending/lua/blocked_keys.lua");
pub(crate) static BRING_FORWARD: Script = script!("../pending/lua/bring_forward.lua");
pub(crate) static CHANGE: Script = script!("../pending/lua/wake.lua", "../pending/lua/change.lua");
pub(crate) static CHECKPOINTS: Script = script!("../checkpoints/lua/checkpoints.lua");
pub(crate) static COUNT: Script = script!("../pending/lua/count.lua");
pub(crate) static EXTEND: Script = script!("../upkeep/lua/extend.lua");
pub(crate) static FAIL: Script = script!("../pending/lua/fail.lua");
pub(crate) static FIND: Script = script!("../pending/lua/find.lua");
pub(crate) static FIND_IDS: Script = script!("../pending/lua/find_ids.lua");
pub(crate) static FIND_LEASED: Script = script!("../pending/lua/find_leased.lua");
pub(crate) static FIND_TO_REPLACE: Script = script!("../pending/lua/find_to_replace.lua");
pub(crate) static FORGET: Script = script!("../upkeep/lua/forget.lua");
pub(crate) static IS_TAKEN: Script = script!("../pending/lua/is_taken.lua");
pub(crate) static MAY_WAKE: Script = script!("../pending/lua/wake.lua", "../pending/lua/may_wake.lua");
pub(crate) static MIGRATE: Script = script!("../upkeep/lua/migrate.lua");
pub(crate) static PARK: Script = script!("../pending/lua/wake.lua", "../pending/lua/park.lua");
pub(crate) static PERMISSIONS: Script = script!("../upkeep/lua/permissions.lua");
pub(crate) static RELEASE: Script = script!("../pending/lua/release.lua");
pub(crate) static RENEW: Script = script!("../pending/lua/renew.lua");
pub(crate) static REPAIR: Script = script!("../pending/lua/wake.lua", "../pending/lua/repair.lua");
pub(crate) static SCAN: Script = script!("../pending/lua/scan.lua");
pub(crate) static SETTLE: Script = script!("../pending/lua/settle.lua");
pub(crate) static TAKE: Script = script!("../pending/lua/take.lua");
pub(crate) static UNDO_CLAIM: Script = script!("../transaction/lua/undo_claim.lua");
pub(crate) static UNDO_SETTLE: Script = script!("../pending/lua/undo_settle.lua");

/// A script with its arguments.
#[derive(Clone)]
#[must_use]
pub(crate) struct Call {
    script: &'static Script,
    /// The one key that the call declares, and then the arguments.
    words: Vec<Vec<u8>>,
}

impl Call {
    pub(crate) fn new(script: &'static Script, key: &str) -> Self {
        let words = vec![key.into()];
        Self { script, words }
    }

    pub(crate) fn arg(mut self, argument: impl ToRedisArgs) -> Self {
        argument.write_redis_args(&mut self.words);
        self
    }

    pub(crate) fn args(self, arguments: impl IntoIterator<Item: ToRedisArgs>) -> Self {
        arguments.into_iter().fold(self, Self::arg)
    }

    /// Returns a command that fails if the server has not cached the script.
    pub(crate) fn by_hash(&self) -> Cmd {
        let script = self.script.hashed.get_or_init(|| redis::Script::new(self.script.text));
        cmd("EVALSHA").arg(script.get_hash()).arg(1).arg(&self.words).take()
    }

    /// Returns a command that contains the script. A commit needs this form, because its other commands would run even
    /// if the server did not know the hash.
    pub(crate) fn with_text(&self) -> Cmd {
        cmd("EVAL").arg(self.script.text).arg(1).arg(&self.words).take()
    }
}
