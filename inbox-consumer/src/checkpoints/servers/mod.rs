//! The store and the log as a keeper uses them.

mod failure;
mod reader;
mod site;
mod store;

pub(super) use self::failure::Failure;
pub(super) use self::reader::{Reader, anchors};
pub(super) use self::site::Site;
