//! `inbox pending`

mod cancel;
mod change;
mod choose;
mod discard;
mod list;
mod retry;
mod rows;
mod summaries;
mod undo;

pub(crate) use self::cancel::cancel;
pub(crate) use self::discard::discard;
pub(crate) use self::list::list;
pub(crate) use self::retry::retry;
pub(crate) use self::rows::{Json, blocks_key, is_due};
use crate::args::Pending;
use crate::failure::Result;
use crate::session::{Session, Store};

pub(crate) async fn run<S: Store>(session: &Session<S>, command: &Pending) -> Result<()> {
    match command {
        Pending::List(options) => list(session, options).await,
        Pending::Count(filter) => list::count(session, filter).await,
        Pending::Export(options) => list::export(session, options).await,
        Pending::Retry(options) => retry(session, options).await,
        Pending::Repair(options) => retry::repair(session, options).await,
        Pending::Discard(options) => discard(session, options).await,
        Pending::Restore(options) => discard::restore(session, options).await,
        Pending::Cancel(options) => cancel(session, options).await,
    }
}
