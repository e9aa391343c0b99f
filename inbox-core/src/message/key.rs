//! [`ConsumerGroup`] and [`Key`].

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use super::MessageId;
#[cfg(doc)]
use crate::ErrorKind;
use crate::error::{Error, Result};

const INTERNAL: &str = "inbox.internal";

/// The name of a logical consumer, such as `billing`. Each group processes every message once. Instances that share the
/// work use the same group.
///
/// A name is 1 to 255 bytes of UTF-8 without control characters, and is compared byte for byte. Cheap to clone.
///
/// ```
/// use inbox_core::ConsumerGroup;
///
/// let billing = ConsumerGroup::new("billing")?;
/// assert_eq!(billing.as_str(), "billing");
/// assert!(ConsumerGroup::new("").is_err());
/// # Ok::<_, inbox_core::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConsumerGroup(pub(crate) Arc<str>);

impl ConsumerGroup {
    /// The maximum length of a name in bytes.
    pub const MAX_BYTES: usize = 255;

    /// Creates a group with this name.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if the name is empty, too long, or contains a control character.
    pub fn new(name: impl AsRef<str>) -> Result<Self> {
        let name = name.as_ref();
        check_name("consumer group", name, Self::MAX_BYTES)?;
        Ok(Self(name.into()))
    }

    /// Returns `inbox.internal`, the group under which the library stores its own rows. For example, consumers elect a
    /// leader by competing for a lease in this group.
    pub fn internal() -> Self {
        Self(INTERNAL.into())
    }

    /// Returns `true` for the [internal](Self::internal) group, which operator tools hide.
    pub fn is_internal(&self) -> bool {
        self.as_str() == INTERNAL
    }

    /// Returns the name.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ConsumerGroup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for ConsumerGroup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ConsumerGroup({:?})", self.as_str())
    }
}

impl FromStr for ConsumerGroup {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self> {
        Self::new(name)
    }
}

impl TryFrom<&str> for ConsumerGroup {
    type Error = Error;

    fn try_from(name: &str) -> Result<Self> {
        Self::new(name)
    }
}

impl TryFrom<&String> for ConsumerGroup {
    type Error = Error;

    fn try_from(name: &String) -> Result<Self> {
        Self::new(name)
    }
}

impl TryFrom<String> for ConsumerGroup {
    type Error = Error;

    fn try_from(name: String) -> Result<Self> {
        Self::new(name)
    }
}

/// The primary key of a record: a message id and a consumer group.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    group: ConsumerGroup,
    id: MessageId,
}

impl Key {
    /// Creates the key of the message `id` in `group`.
    pub const fn new(group: ConsumerGroup, id: MessageId) -> Self {
        Self { group, id }
    }

    /// Returns the consumer group.
    pub const fn group(&self) -> &ConsumerGroup {
        &self.group
    }

    /// Returns the message id.
    pub const fn id(&self) -> MessageId {
        self.id
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "message {} in group {}", self.id, self.group)
    }
}

/// Validates a group name, table name or key prefix.
///
/// A valid name is not empty, has at most `max_bytes` bytes, and contains no control characters. `what` describes the
/// name in the error message, for example `table name`.
///
/// # Errors
///
/// Returns [`ErrorKind::InvalidInput`] if the name is not valid.
pub fn check_name(what: &str, name: &str, max_bytes: usize) -> Result<()> {
    let invalid = |why: String| Err(Error::invalid(what, name, why));
    if name.is_empty() {
        return invalid("it is empty".into());
    }
    if name.len() > max_bytes {
        return invalid(format!(
            "it has {} bytes, and at most {max_bytes} are allowed",
            name.len()
        ));
    }
    if let Some(control) = name.chars().find(|character| character.is_control()) {
        return invalid(format!("it contains the control character {control:?}"));
    }
    Ok(())
}
