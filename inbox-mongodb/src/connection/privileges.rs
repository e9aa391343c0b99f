//! Finds the privileges that the user lacks.

use inbox_core::{Error, ErrorKind, Result};
use mongodb::Namespace;
use mongodb::bson::{Bson, Document, doc};

use super::Connection;
use crate::error::{During, OUTSIDE_STABLE_API, code_of};
use crate::schema::CollectionKind;

const ACTIONS: [&str; 5] = ["find", "insert", "update", "remove", "listIndexes"];

/// The current user's privileges. Holds `None` if we cannot list them, because the connection is unauthenticated or the
/// strict Stable API forbids `connectionStatus`.
pub(crate) struct Privileges(Option<Vec<Bson>>);

impl Privileges {
    pub(crate) fn require(&self, namespace: &Namespace) -> Result<()> {
        let Some(privileges) = &self.0 else { return Ok(()) };
        let granted: Vec<&str> = privileges
            .iter()
            .filter_map(Bson::as_document)
            .filter(|privilege| privilege.get_document("resource").is_ok_and(|on| covers(on, namespace)))
            .filter_map(|privilege| privilege.get_array("actions").ok())
            .flatten()
            .filter_map(Bson::as_str)
            .collect();
        let missing: Vec<&str> = ACTIONS.into_iter().filter(|action| !granted.contains(action)).collect();
        if missing.is_empty() || granted.contains(&"anyAction") {
            return Ok(());
        }
        let message = format!(
            "the user lacks {} on {namespace}; grant that, or the role readWrite on {}",
            missing.join(" and "),
            namespace.db
        );
        Err(Error::new(ErrorKind::Denied, message))
    }
}

/// Returns whether a privilege's `resource` covers `namespace`. An empty database or collection name is a wildcard.
fn covers(resource: &Document, namespace: &Namespace) -> bool {
    let names = |field, name: &str| resource.get_str(field).is_ok_and(|own| own.is_empty() || own == name);
    resource.contains_key("anyResource") || (names("db", &namespace.db) && names("collection", &namespace.coll))
}

impl Connection {
    pub(crate) async fn privileges(&self) -> Result<Privileges> {
        let command = doc! { "connectionStatus": 1, "showPrivileges": true };
        let status = match self.database.run_command(command).await {
            Err(error) if code_of(&error) == Some(OUTSIDE_STABLE_API) => return Ok(Privileges(None)),
            status => status.during("read the user's privileges")?,
        };
        let list = |name| status.get_document("authInfo").ok()?.get_array(name).ok();
        let is_logged_in = list("authenticatedUsers").is_some_and(|users| !users.is_empty());
        let privileges = list("authenticatedUserPrivileges").filter(|_| is_logged_in);
        Ok(Privileges(privileges.cloned()))
    }

    pub(crate) async fn require_privileges(&self) -> Result<()> {
        let privileges = self.privileges().await?;
        let mut kinds = CollectionKind::REQUIRED.into_iter();
        kinds.try_for_each(|kind| privileges.require(&self.collection(kind).namespace()))
    }
}
