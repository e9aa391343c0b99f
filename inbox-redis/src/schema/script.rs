//! Embeds the Lua scripts and builds calls to them. Each file in a `lua` directory documents its own arguments.

use std::sync::OnceLock;

use redis::{Cmd, ToRedisArgs, cmd};

pub(crate) struct Script {
    pub(crate) text: &'static str,
    pub(crate) hashed: OnceLock<redis::Script>,
}

/// Builds a static [`Script`] from `common.lua` followed by the named files in the calling module's `lua` directory.
/// A first name that is marked `shared` is a file next to `common.lua`.
macro_rules! lua {
    ($(shared $shared:literal,)? $($name:literal),+) => {{
        static SCRIPT: $crate::schema::Script = $crate::schema::Script {
            text: concat!(
                include_str!("../schema/lua/common.lua"),
                $(include_str!(concat!("../schema/lua/", $shared, ".lua")),)?
                $(include_str!(concat!("lua/", $name, ".lua"))),+
            ),
            hashed: std::sync::OnceLock::new(),
        };
        &SCRIPT
    }};
}
pub(crate) use lua;

/// A script with its arguments.
#[derive(Clone)]
#[must_use]
pub(crate) struct ScriptCall {
    script: &'static Script,
    /// The single key that the call declares (`KEYS[1]`), followed by the script arguments (`ARGV`).
    key_and_args: Vec<Vec<u8>>,
}

impl ScriptCall {
    pub(crate) fn new(script: &'static Script, key: &str) -> Self {
        let key_and_args = vec![key.into()];
        Self { script, key_and_args }
    }

    pub(crate) fn arg(mut self, argument: impl ToRedisArgs) -> Self {
        argument.write_redis_args(&mut self.key_and_args);
        self
    }

    pub(crate) fn args(self, arguments: impl IntoIterator<Item: ToRedisArgs>) -> Self {
        arguments.into_iter().fold(self, Self::arg)
    }

    /// Returns an `EVALSHA` command, which fails if the server has not cached the script.
    pub(crate) fn by_hash(&self) -> Cmd {
        let script = self.script.hashed.get_or_init(|| redis::Script::new(self.script.text));
        cmd("EVALSHA")
            .arg(script.get_hash())
            .arg(1)
            .arg(&self.key_and_args)
            .take()
    }

    /// Returns an `EVAL` command with the full script text. Commits must use this form: if `EVALSHA` failed with
    /// `NOSCRIPT` inside `MULTI`, the transaction's other commands would still run.
    pub(crate) fn with_text(&self) -> Cmd {
        cmd("EVAL").arg(self.script.text).arg(1).arg(&self.key_and_args).take()
    }
}
